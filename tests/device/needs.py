"""Which tests need the simulated device, and whether the installed torch can have it."""

from __future__ import annotations

import os
import re
import runpy
from functools import cache
from importlib.util import find_spec
from pathlib import Path

BUILDS = runpy.run_path(str(Path(__file__).parent / "fakecuda" / "builds.py"))
_TESTS = re.compile(
    r"device/|corpus/test_device\.py|e2e/\w+/test_device_|e2e/hangs/test_stuck\.py"
    r"|e2e/gpu/test_gpu_script\.py::test_parts_for_cuda"
)


def why_skipped(test: str) -> str:
    """Return why ``FILE::FUNCTION`` cannot run here; "" if it can."""
    return why_no_device() if _TESTS.match(test) and "REAL_GPUS" not in os.environ else ""


@cache
def why_no_device() -> str:
    torch = runpy.run_path(str(Path(find_spec("torch").origin).with_name("version.py")))  # an import takes seconds
    return BUILDS["why_unknown"](torch["__version__"], build=BUILDS["build_of"](torch))

"""Which tests need the simulated device, and whether the installed torch can have it."""

from __future__ import annotations

import os
import re
import runpy
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

BUILDS = runpy.run_path(str(Path(__file__).parent / "fakecuda" / "builds.py"))
_TESTS = re.compile(
    r"device/|corpus/test_device\.py|e2e/\w+/test_device_|e2e/hangs/test_stuck\.py"
    r"|e2e/gpu/test_gpu_script\.py::test_parts_for_cuda"
)


def why_skipped(test: str) -> str:
    """Return why ``FILE::FUNCTION`` cannot run here; "" if it can."""
    return why_no_device() if _TESTS.match(test) and "REAL_GPUS" not in os.environ else ""


def why_no_device() -> str:
    return BUILDS["why_unknown"](_torch_version()["__version__"], build=build())


def build() -> str:
    """Return the kind of the installed torch, such as ``CPU`` or ``CUDA``."""
    return BUILDS["build_of"](_torch_version())


@cache
def _torch_version() -> dict[str, Any]:
    return runpy.run_path(str(Path(find_spec("torch").origin).with_name("version.py")))  # an import takes seconds

"""The unit tests that need pandas and other libraries pass in the layer that has them."""

import subprocess
import sys
from pathlib import Path

from tests.check.parts import ROOT

FILES = [f"tests/unit/autoresume/test_{name}.py" for name in ("library_objects", "large_state", "variables")]


def test_none_of_them_is_skipped_or_fails(tmp_path):
    python = Path(sys.prefix, "libraries", "bin", "python")
    command = [python, "-m", "pytest", "-rs", "-p", "no:cacheprovider", f"--basetemp={tmp_path}/t", *FILES]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=550, check=False)
    assert done.returncode == 0 and "SKIPPED" not in done.stdout, done.stdout[-20_000:] + done.stderr[-2000:]

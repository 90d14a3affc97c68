"""A program that frees its DDP model after ``destroy_process_group`` ends. With torch alone it may hang there."""

import subprocess
import sys
from pathlib import Path


def test_freeing_the_model_does_not_wait_for_ever(tmp_path: Path) -> None:
    command = [sys.executable, Path(__file__).parents[1] / "programs" / "short_lives.py", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=170, check=False)
    assert done.returncode == 0, done.stderr[-2000:]

"""Files that are written within one tick of their clock are told apart."""

from pathlib import Path

import pytest

from lmres.system.linux import mtime_barrier

pytestmark = pytest.mark.default


def test_a_moment_divides_the_files(tmp_path: Path) -> None:
    before, after = tmp_path / "before", tmp_path / "after"
    for _ in range(20):
        before.write_text("x")
        moment = mtime_barrier()
        after.write_text("x")
        assert before.stat().st_mtime < moment <= after.stat().st_mtime

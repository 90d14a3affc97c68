from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lmres.system.oom_score import CRITICAL_SCORE, FORK_SERVER_SCORE, reset_oom_score, set_oom_score


@pytest.fixture
def child() -> Iterator[int]:
    process = subprocess.Popen(["sleep", "60"])
    yield process.pid
    process.kill()
    process.wait()


def score(pid: int) -> int:
    return int(Path(f"/proc/{pid}/oom_score_adj").read_text())


def test_a_raised_value_can_be_undone_without_privileges(child: int) -> None:
    set_oom_score(child, FORK_SERVER_SCORE)
    assert score(child) == FORK_SERVER_SCORE
    reset_oom_score(child)
    assert score(child) == score(os.getpid())


def test_the_value_stays_where_lowering_it_is_not_permitted(child: int, monkeypatch: pytest.MonkeyPatch) -> None:
    before = score(child)

    def refuse(*_: object, **__: object) -> int:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "write_text", refuse)
    set_oom_score(child, CRITICAL_SCORE)
    assert score(child) == before


def test_a_process_that_has_ended_is_no_error() -> None:
    process = subprocess.Popen(["true"])
    process.wait()
    set_oom_score(process.pid, FORK_SERVER_SCORE)

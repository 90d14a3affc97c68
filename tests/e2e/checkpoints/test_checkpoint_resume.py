"""A new job continues from the files under its id, waits for them, or refuses. It does not start at step 0."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from lmres.gemini.files.layout import scan
from lmres.gemini.protocol.inventory import complete_checkpoints
from tests.contract.gemini.files_kit import clone, rewrite, tree, unanswered
from tests.e2e.kit.files import assert_continues, assert_refuses, killed_run
from tests.e2e.kit.running import Run, running

RUN = "again"


def policy_of(files: Path, more: str = "") -> str:
    return f"checkpoint: {{{more}durable: {{directory: {files}, interval_steps: 100}}}}\n"


@pytest.fixture(scope="module")
def earlier(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files of a job that was killed."""
    folder = tmp_path_factory.mktemp("earlier")
    killed_run(folder, "cycle.py", interval_steps=5, steps=12, run_id=RUN)
    return folder / "files"


@pytest.fixture
def files(earlier: Path, tmp_path: Path) -> Path:
    return shutil.copytree(earlier, tmp_path / "files")


def newest(files: Path) -> tuple[int, Path]:
    """Return the newest complete step, and its folder."""
    step = max(complete_checkpoints(scan(files, RUN).copies)).step
    return step, next(files.glob(f"*/step-{step:012d}-*"))


@contextmanager
def next_job(files: Path, program: tuple[str, ...] = ("cycle.py",)) -> Iterator[Run]:
    with running(files.parent, *program, nnodes="2:2", policy=policy_of(files), run_id=RUN) as run:
        run.cluster.start("a")
        run.cluster.start("b")
        yield run


def test_a_directory_that_does_not_answer_ends_the_job_for_a_requeue(files: Path) -> None:
    _, folder = newest(files)
    clone(folder, step=1)
    before = tree(files)
    with unanswered(*files.rglob("*.json")), next_job(files) as run:
        assert_refuses(run, 75, str(files))
    assert tree(files) == before


def test_the_newest_of_thousands_of_snapshots_is_used(files: Path) -> None:
    step, folder = newest(files)
    for later in range(100, 2101):
        clone(folder, step=later, ranks="000000")
    with next_job(files) as run:
        assert_continues(run, step)


def test_a_manifest_from_the_future_is_refused(files: Path) -> None:
    _, folder = newest(files)
    rewrite(folder / "rank-000001.json", version=99)
    before = tree(files)
    with next_job(files) as run:
        assert_refuses(run, 64, str(folder), "version 99", "--rdzv-id")
    assert tree(files) == before


def test_a_state_that_does_not_fit_a_smaller_group_serves_a_later_job(tmp_path: Path) -> None:
    """The workers find that they can not reshard it, when the vaults have already entered the smaller group."""
    policy, program = "recovery: {on_no_standby: shrink}\n", ("resized.py", "zero", "--steps=20")
    with running(tmp_path / "first", *program, nnodes="2:2", policy=policy, run_id=RUN) as run:
        a, b = run.cluster.form("a", "b")
        run.wait_steps(6)
        b.kill_node()
        assert a.wait_exit() == 75 and "ZeroRedundancyOptimizer" in a.log, run.logs()
        (event,) = a.events("checkpoint_set_aside")
        assert (event["ranks"], event["problem"]) == ([0, 1], "")
        assert event["directory"] in a.log
    files = Path(event["directory"])
    assert files.parent == run.cluster.folder / "lmres-set-aside"
    with next_job(files, program) as run:
        assert_continues(run, event["step"])

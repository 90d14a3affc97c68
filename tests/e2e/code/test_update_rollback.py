"""A broken ``lmres update`` costs nothing, and a run with a bug can wait for its fix."""

import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from lmres.observer.client import Observer, RunAddress
from lmres.observer.updates import UpdateResult, update
from tests.e2e.kit.commands import lmres
from tests.e2e.kit.running import PROGRAMS, Run, running

SOURCE = (PROGRAMS / "state" / "editable.py").read_text()
THIRD_STEP = 'step == int(os.environ["LMRES_RESUME_STEP"]) + 3'
BUG = SOURCE.replace("# in a step", "assert step != 12, 'a bad sample'")


def in_step(line: str) -> str:
    return SOURCE.replace("# in a step", line)


def in_setup(line: str) -> str:
    return SOURCE.replace("# in the setup", line)


@contextmanager
def editable(folder: Path, source: str = SOURCE, **settings: Any) -> Iterator[Run]:
    script = folder / "code" / "train.py"
    script.parent.mkdir()
    script.write_text(source)
    with running(folder, str(script), str(folder), env={"STEP_S": "0.15"}, **settings) as run:
        run.reference = ("editable.py", str(folder))
        yield run


def edit(run: Run, source: str) -> None:
    (run.folder.parent / "code" / "train.py").write_text(source)


def update_to(run: Run, source: str, **options: Any) -> UpdateResult:
    edit(run, source)
    with Observer(RunAddress(run.cluster.endpoint, run.cluster.run_id)) as observer:
        return update(observer, "a test", 150, **options)


def assert_rolled_back(run: Run, result: UpdateResult, words: str) -> None:
    assert result.outcome == "rolled_back" and words in result.reason, f"{result}\n{run.logs()}"
    node = run.cluster.nodes["a"]
    recovery = node.wait_event("recovery_completed", generation=result.generation)
    plan = node.wait_event("plan_committed", generation=result.generation)
    assert (plan["recovery_step"], plan["charged"], plan["quarantined"]) == (result.step, [], [])
    assert recovery["level"] == "exact", run.logs()


def assert_equals_unedited_run(run: Run) -> None:
    (run.folder.parent / f"last-{run.steps() + 20}").touch()
    run.assert_bitwise()


def test_broken_updates_leave_the_run_as_it_was(tmp_path: Path) -> None:
    with editable(tmp_path, nnodes="2:2", max_restarts=0, policy="") as run:
        run.cluster.form("a", "b")
        run.wait_step(5)
        assert update_to(run, SOURCE).outcome == "unchanged"
        checked = update_to(run, in_setup("pass"), dry_run=True)
        assert (checked.outcome, [Path(name).name for name in checked.changed]) == ("checked", ["train.py"])
        declined = update_to(run, in_setup("def ("))
        assert (declined.outcome, run.generation()) == ("declined", 1) and "train.py" in declined.reason

        edit(run, in_setup("import no_such_module"))
        assert "import no_such_module" in lmres(run.cluster, "update", code=1)  # a line of the traceback
        assert_rolled_back(run, update_to(run, in_step(f"assert not {THIRD_STEP}, 'too late'")), "too late")
        assert_rolled_back(run, update_to(run, SOURCE.replace("WIDTH = 8", "WIDTH = 9")), "shape")
        assert_rolled_back(run, update_to(run, SOURCE.replace(".mean()", ".mean() * torch.nan")), "NaN")
        assert_rolled_back(run, update_to(run, SOURCE.replace(".square()", ".abs()"), same=True), "does not repeat")
        assert_equals_unedited_run(run)
        assert run.cluster.all_events("update_accepted") == run.cluster.all_events("resume_degraded") == []


def test_a_rehearsal_runs_the_pinned_code_unless_it_is_asked_not_to(tmp_path: Path) -> None:
    with editable(tmp_path, nnodes="2:2") as run:
        first, _ = run.cluster.form("a", "b")
        run.wait_step(5)
        edit(run, in_setup("print('edited', flush=True)"))
        lmres(run.cluster, "rehearse")
        assert "edited\n" not in first.log
        lmres(run.cluster, "rehearse", "--from-disk")
        assert "edited\n" in first.log


def test_a_run_that_ends_during_the_trial_has_not_passed_it(tmp_path: Path) -> None:
    with editable(tmp_path, nnodes="2:2") as run:
        run.cluster.form("a", "b")
        run.wait_step(5)
        result = update_to(run, in_step(f"if {THIRD_STEP}: raise SystemExit(0)"))
        assert (result.outcome, result.succeeded) == ("not_rolled_back", False) and "ended before" in result.message


def test_updates_that_hang_are_rolled_back(tmp_path: Path) -> None:
    with editable(tmp_path, nnodes="1:1", max_restarts=0, policy="") as run:
        run.cluster.form("a")
        run.wait_step(5)
        assert_rolled_back(run, update_to(run, in_setup("time.sleep(9999)"), step_timeout_s=3), "first step")
        assert_rolled_back(run, update_to(run, in_step(f"while {THIRD_STEP}: pass")), "step")
        assert_equals_unedited_run(run)


def test_a_host_that_is_lost_during_an_update_leaves_one_version(tmp_path: Path) -> None:
    with editable(tmp_path, nnodes="2:3", max_restarts=0, policy="") as run, ThreadPoolExecutor() as threads:
        run.cluster.form("a", "b", "s")
        run.wait_step(5)
        slow = in_step(f"time.sleep(9999 * ({THIRD_STEP}))").replace(".square()", ".abs()")
        first = threads.submit(update_to, run, slow, step_timeout_s=120)
        lost = next(node for node in run.active() if node is not run.cluster.nodes["a"])
        lost.wait_event("training_resumed", generation=2)
        assert "another update" in update_to(run, slow).reason
        lost.kill_node()
        assert_rolled_back(run, first.result(), "node")

        refactored = in_step("print(len(sys.argv[2]), 'letters', flush=True)")
        applied = update_to(run, refactored, same=True, arguments=[str(tmp_path), "s3cret"])
        assert (applied.outcome, applied.version) == ("applied", 3), f"{applied}\n{run.logs()}"
        assert all("6 letters" in node.log for node in run.active())
        assert not any("s3cret" in f"{node.log} {node.events()}" for node in run.active())
        assert_equals_unedited_run(run)


def test_a_run_with_a_bug_waits_for_its_fix(tmp_path: Path) -> None:
    policy = "recovery: {wait_for_update_s: 600, no_progress_limit: 2}\n"
    source = BUG.replace("# in the setup", "raise KeyError('a typo')")
    with editable(tmp_path, source, nnodes="1:1", max_restarts=9, policy=policy) as run:
        (node,) = run.cluster.form("a")
        assert "a typo" in node.wait_event("waiting_for_update")["reason"]
        first_fix = update_to(run, BUG)
        assert (first_fix.outcome, first_fix.step) == ("applied", 0), f"{first_fix}\n{run.logs()}"

        node.wait_event("waiting_for_update", generation=first_fix.generation + 1)
        assert "a bad sample" in lmres(run.cluster, "status", "-v", code=None)
        no_fix = update_to(run, BUG.replace("a bad sample", "still bad"))
        assert no_fix.outcome == "rolled_back" and "still bad" in no_fix.reason, f"{no_fix}\n{run.logs()}"
        node.wait_event("waiting_for_update", generation=no_fix.generation)

        fix = update_to(run, SOURCE)
        assert (fix.outcome, fix.step) == ("applied", no_fix.step) and fix.step >= 5, f"{fix}\n{run.logs()}"
        assert_equals_unedited_run(run)


def test_a_standby_continues_the_wait_of_a_lost_host(tmp_path: Path) -> None:
    policy = "recovery: {wait_for_update_s: 600, no_progress_limit: 1}\ncheckpoint: {interval_steps: 1}\n"
    source = in_step(f"assert not os.path.exists({str(tmp_path / 'bug')!r})")
    with editable(tmp_path, source, nnodes="1:2", policy=policy) as run:
        nodes = run.cluster.form("a", "s")
        run.wait_step(30)
        (active,) = run.active()
        (standby,) = (node for node in nodes if node is not active)
        (tmp_path / "bug").touch()
        active.wait_event("waiting_for_update")
        active.kill_node()
        standby.wait_event("waiting_for_update", generation=2)
        fix = update_to(run, SOURCE)
        assert fix.outcome == "applied" and fix.step > 0, f"{fix}\n{run.logs()}"
        assert_equals_unedited_run(run)


def test_a_run_without_restarts_waits_and_then_ends_with_exit_code_1(tmp_path: Path) -> None:
    with editable(tmp_path, BUG, nnodes="1:1", max_restarts=0, policy="recovery: {wait_for_update_s: 2}\n") as run:
        (node,) = run.cluster.form("a")
        assert "a bad sample" in node.wait_event("waiting_for_update")["reason"]
        assert node.wait_exit() == 1, run.logs()


@pytest.mark.parametrize(("wait_s", "exit_code"), [(2, 76), (600, 143)], ids=["timeout", "sigterm"])
def test_a_wait_without_an_update_ends_with_a_checkpoint(tmp_path: Path, wait_s: int, exit_code: int) -> None:
    policy = (
        f"recovery: {{wait_for_update_s: {wait_s}, no_progress_limit: 1}}\n"
        f"checkpoint: {{interval_steps: 1, durable: {{directory: {tmp_path / 'files'}}}}}\n"
    )
    with editable(tmp_path, BUG, nnodes="1:1", policy=policy) as run:
        (node,) = run.cluster.form("a")
        node.wait_event("waiting_for_update")
        if exit_code == 143:
            node.signal(signal.SIGTERM)
        assert node.wait_exit() == exit_code, run.logs()
        (saved,) = node.events("checkpoint_saved")
        assert saved["step"] > 0 and not saved["problem"]

"""Under the default policy, odd numbers and a program that recovers from NaN by itself are left alone."""

import random
from pathlib import Path

import pytest

from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import complete_checkpoints
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import Run, ends, running

QUORUM = "mode: quorum\nquorum: {min_replicas: 2}\n"
MODES = [pytest.param("", id="restart"), pytest.param(QUORUM, id="quorum")]
EVERY_STEP = "checkpoint: {interval_steps: 1}\n"
SETTINGS = {"nnodes": "2:2", "run_id": "job"}


def failure_classes(run: Run) -> list[str]:
    """Return the class of each plan after the first."""
    plans = {plan["to_generation"]: plan for plan in run.cluster.all_events("plan_committed")}
    return [plans[generation]["failure_class"] for generation in sorted(plans)[1:]]


def reported_steps(run: Run) -> set[int]:
    """Return the steps at which NaN was reported and training went on."""
    reports = run.cluster.all_events("fault_detected", trouble="nonfinite", reaction="report")
    return {report["evidence"][0]["step"] for report in reports}


def assert_trained_to_the_end(run: Run, *, is_quorum: bool) -> None:
    """In quorum mode, a step is made without the killed replica, so the weights are not those of a clean run."""
    if not is_quorum:
        run.assert_bitwise()
        return
    assert [node.wait_exit() for node in run.cluster.nodes.values()] == [0, 0], run.logs()
    assert len(ends(run.folder)) == 2, run.logs()


def steps_in_files(files: Path, name: str = "job") -> set[int]:
    found = layout.scan(files, name).copies if files.exists() else ()
    return {key.step for key, copy in complete_checkpoints(found).items() if copy.finite}


@pytest.mark.parametrize(
    ("variant", "policy"),
    [
        pytest.param(("--mask", "setup"), "", id="setup"),
        pytest.param(("--mask", "setup"), QUORUM, id="setup-quorum"),
        pytest.param(("--mask", "after-update"), "", id="after-update"),
        pytest.param(("--mask", "after-update"), QUORUM, id="after-update-quorum"),
        pytest.param(("--mask", "after-update", "--mask-from", "20", "--fsdp"), "", id="late-fsdp2"),
        pytest.param(
            ("--mask", "before-forward", "--mask-from", "20"), "recovery: {on_nonfinite: retry}\n", id="retry"
        ),
        pytest.param(("--mask", "after-update"), "recovery: {on_nonfinite: report}\n", id="report"),
    ],
)
def test_values_that_are_not_finite_with_a_finite_loss_are_protected(
    tmp_path: Path, variant: tuple[str, ...], policy: str
) -> None:
    env = {"STEP_S": "0.05"}
    with running(tmp_path, "odd_numbers.py", *variant, policy=policy + EVERY_STEP, env=env, **SETTINGS) as run:
        run.cluster.form("a", "b")
        run.wait_step(35)
        run.kill_worker(random.Random(1))
        assert_trained_to_the_end(run, is_quorum=policy == QUORUM)
        assert failure_classes(run) == ["process_crash"], run.logs()
        assert policy == QUORUM or run.plan(2)["recovery_step"] > 25, run.logs()
        faults = {fault["failure_class"] for fault in run.cluster.all_events("fault_detected")}
        assert faults <= {"process_crash", "unknown"}, run.logs()
        assert not run.cluster.all_events("protection_off", adapter="agent"), run.logs()
        assert not run.cluster.all_events("resume_degraded")


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("killed_at", [pytest.param(115, id="damaged"), pytest.param(150, id="recovered")])
def test_a_program_that_recovers_in_each_epoch_trains_to_its_end(tmp_path: Path, mode: str, killed_at: int) -> None:
    """Three of its epochs of 35 steps are ruined. Only the first NaN costs a restart, and no limit is reached."""
    program = ("bad_batch.py", "--steps", "180", "--nan", "40", "75", "110", "--mends", "reload")
    limits = "recovery: {bad_numbers_limit: 1, no_progress_limit: 2}\n"
    env = {"STEP_S": "0.03"}
    policy = mode + limits + EVERY_STEP
    with running(tmp_path, *program, "--reloads-every", "35", policy=policy, env=env, **SETTINGS) as run:
        run.cluster.form("a", "b")
        run.wait_step(killed_at)
        run.kill_worker(random.Random(1))
        assert_trained_to_the_end(run, is_quorum=bool(mode))
        assert failure_classes(run)[-1] == "process_crash", run.logs()
        assert {40, 75} <= reported_steps(run), run.logs()
        if not mode:
            assert failure_classes(run) == ["bad_numbers", "process_crash"], run.logs()
            restored = run.plan(3)["recovery_step"]
            assert restored >= 105 and restored not in range(110, 140), run.logs()


@pytest.mark.parametrize("mode", MODES)
def test_a_model_that_stays_damaged_ends_the_run_after_the_timeout(tmp_path: Path, mode: str) -> None:
    files = tmp_path / "files"
    policy = f"{mode}recovery: {{nonfinite_timeout_s: 4}}\n"
    policy += f"checkpoint: {{interval_steps: 1, durable: {{directory: {files}}}}}\n"
    program = ("bad_batch.py", "--nan", "17", "--steps", "100000")
    with running(tmp_path, *program, policy=policy, env={"STEP_S": "0.02"}, **SETTINGS) as run:
        nodes = run.cluster.form("a", "b")
        assert [node.wait_exit() for node in nodes] == [76, 76], run.logs()
        assert reported_steps(run) == {17}
        (reason,) = {plan["reason"] for plan in run.cluster.all_events("plan_committed", action="stop")}
        assert all(word in reason for word in ("step 17", "nonfinite_timeout_s", "skip", "report")), reason
        assert 10 < max(steps_in_files(files, "job.0" if mode else "job")) < 17, run.logs()


@pytest.mark.parametrize(
    ("variant", "mode", "when"),
    [
        pytest.param((), "", "at the end of the program", id="restart"),
        pytest.param((), QUORUM, "at the end of the program", id="quorum"),
        pytest.param(("--raises",), "", "raises an exception", id="exception"),
    ],
)
def test_a_program_that_ends_with_a_damaged_model_ends_with_76(
    tmp_path: Path, variant: tuple[str, ...], mode: str, when: str
) -> None:
    program = ("bad_batch.py", "--nan", "17", *variant)
    with running(tmp_path, *program, policy=mode, env={"STEP_S": "0.02"}, **SETTINGS) as run:
        nodes = run.cluster.form("a", "b")
        assert [node.wait_exit() for node in nodes] == [76, 76], run.logs()
        assert when in run.cluster.all_events("plan_committed", action="stop")[0]["reason"], run.logs()


def test_the_last_finite_state_goes_to_files_and_a_later_nan_of_a_host_is_still_undone(tmp_path: Path) -> None:
    files = tmp_path / "files"
    policy = f"checkpoint: {{interval_steps: 1, durable: {{directory: {files}}}}}\n"
    program = ("bad_batch.py", "--steps", "100", "--nan", "40", "--mends", "reload", "--reloads-every", "35")
    env = {"STEP_S": "0.02"}
    with running(tmp_path, *program, "--nan-once", "90", "FOLDER", policy=policy, env=env, **SETTINGS) as run:
        run.reference = program
        run.cluster.form("a", "b")
        wait_until("the last finite state in files", lambda: steps_in_files(files) & set(range(35, 40)))
        run.assert_bitwise()
        assert failure_classes(run) == ["bad_numbers"] * 2, run.logs()

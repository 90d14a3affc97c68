"""A run gets through NaN and spikes of the loss by itself, or ends with its last good state."""

import json
import random
from pathlib import Path

import pytest
import torch

from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import complete_checkpoints
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.commands import lmres
from tests.e2e.kit.running import clean_end, ends, running

PROGRAM = "bad_batch.py"
QUICK = {"nnodes": "2:2", "max_restarts": 0, "run_id": "job", "env": {"STEP_S": "0.02"}}
RETRY = "recovery: {on_nonfinite: retry}\n"


def with_files(files: Path, more: str = "") -> str:
    return f"checkpoint: {{durable: {{directory: {files}}}}}\n{more}"


def plans(run) -> list[dict]:
    found = {plan["to_generation"]: plan for plan in run.cluster.all_events("plan_committed")}
    return [found[generation] for generation in sorted(found)][1:]


@pytest.mark.parametrize(
    ("variant", "policy"),
    [
        pytest.param(("--saves", "FOLDER/last.pt"), "", id="ddp"),
        pytest.param(("--fsdp",), "", id="fsdp2"),
        pytest.param(("--gradient", "inf"), "", id="gradient"),
        pytest.param((), "mode: quorum\n", id="quorum"),
    ],
)
def test_one_nan_is_undone(tmp_path: Path, variant: tuple[str, ...], policy: str) -> None:
    """The second one comes in the last step. Neither spends a restart of torch."""
    program = (PROGRAM, *variant, "--nan", "17", "60", "--once")
    with running(tmp_path, *program, "FOLDER", policy=policy, **QUICK) as run:
        for step in (17, 60):
            (tmp_path / f"bad-{step}").unlink(missing_ok=True)
        run.reference = (PROGRAM, *variant)
        run.cluster.form("a", "b")
        run.assert_bitwise()
        faults = run.cluster.all_events("fault_detected", failure_class="bad_numbers")
        named = {suspect["rank"] for fault in faults for suspect in fault["suspects"]}
        assert faults and named == (set() if "--gradient" in variant else {1}), run.logs()
        assert policy or [plan["failure_class"] for plan in plans(run)] == ["bad_numbers"] * 2
        assert not run.cluster.all_events("resume_degraded"), run.logs()


def test_a_node_on_which_nan_begins_twice_is_replaced(tmp_path: Path) -> None:
    with running(tmp_path, PROGRAM, "--nan", "7", "40", "--once", "FOLDER", **{**QUICK, "nnodes": "2:3"}) as run:
        run.reference = (PROGRAM,)
        run.cluster.form("a", "b", "s")
        run.assert_bitwise()
        assert [plan["quarantined"] for plan in plans(run)] == [[], [run.first_node_of(1).name]]


def test_a_batch_that_always_gives_nan_ends_the_run_and_a_job_with_skip_goes_on(tmp_path: Path) -> None:
    files, program = tmp_path / "files", (PROGRAM, "--nan", "17", "18")
    with running(tmp_path / "first", *program, policy=with_files(files, RETRY), **QUICK) as run:
        nodes = run.cluster.form("a", "b")
        assert [node.wait_exit() for node in nodes] == [76, 76], run.logs()
        _, stop = plans(run)
        assert all(word in stop["reason"] for word in ("step 17", "rank 1", "0.weight")), stop["reason"]
        assert all(f"{value} (" in stop["reason"] for value in ("auto", "skip", "report")), stop["reason"]
        assert (stop["failure_class"], stop["quarantined"]) == ("bad_numbers", [])
        (key, copy), *_ = complete_checkpoints(layout.scan(files, "job").copies).items()
        assert copy.finite and 0 < key.step < 17

    settings = {**QUICK, "max_restarts": 1, "env": {"STEP_S": "0.05"}}
    policy = with_files(files, "recovery: {on_nonfinite: skip}\n")
    with running(tmp_path / "second", *program, policy=policy, **settings) as run:
        a, _ = run.cluster.form("a", "b")
        a.wait_event("plan_committed", skipped=[[17, 18]])
        wait_until("the files of the skipped steps", lambda: (17, 18) in layout.scan(files, "job").skipped)
        run.kill_job()

    with running(tmp_path / "third", *program, policy=with_files(files), **settings) as run:
        run.reference = (*program, "--leave-out", "17", "18")
        run.cluster.form("a", "b")
        run.wait_step(19)
        run.kill_worker(random.Random(0))
        run.assert_bitwise()
        assert run.plan(1)["recovery_step"] < 17 and [plan["skipped"] for plan in plans(run)] == [[[17, 18]]]


@pytest.mark.parametrize(
    ("variant", "policy"),
    [
        pytest.param(("--fsdp",), "", id="fsdp2"),
        pytest.param((), "mode: quorum\n", id="quorum"),
        pytest.param(("--mask", "--raises"), "", id="a mask, and an exception"),
        pytest.param(("--mends", "skip", "--rank", "0"), "", id="running variance"),
        pytest.param(("--gradient", "1e25"), "", id="infinite moment"),
        pytest.param(("--gradient", "nan", "--rare"), "checkpoint: {interval_steps: 15}\n", id="rare value"),
    ],
)
def test_skip_leaves_out_the_update(tmp_path: Path, variant: tuple[str, ...], policy: str) -> None:
    program = (PROGRAM, *variant, "--nan", "17", "--steps", "30")
    with running(tmp_path, *program, policy=policy + "recovery: {on_nonfinite: skip}\n", **QUICK) as run:
        run.reference = (*program, "--leave-out", "17")
        run.cluster.form("a", "b")
        run.assert_bitwise()


def test_nan_that_has_not_reached_the_loss_is_not_saved(tmp_path: Path) -> None:
    program = (PROGRAM, "--gradient", "nan", "--rare", "--nan", "17", "--saves", str(tmp_path / "last.pt"))
    with running(tmp_path, *program, policy=RETRY + "checkpoint: {interval_steps: 15}\n", **QUICK) as run:
        assert [node.wait_exit() for node in run.cluster.form("a", "b")] == [76, 76], run.logs()
        assert "in step 17 the parameter rare" in plans(run)[-1]["reason"]
        assert torch.load(tmp_path / "last.pt")[0] == 10


def test_skipping_is_bounded(tmp_path: Path) -> None:
    policy = "recovery: {on_nonfinite: skip, bad_numbers_limit: 2}\n"
    with running(tmp_path, PROGRAM, "--nan", *map(str, range(1, 61)), policy=policy, **QUICK) as run:
        nodes = run.cluster.form("a", "b")
        assert [node.wait_exit() for node in nodes] == [76, 76], run.logs()
        assert plans(run)[-1]["skipped"] == [[1, 2]] and "bad_numbers_limit" in plans(run)[-1]["reason"]


@pytest.mark.parametrize("how", ["skip", "reload", "scaler"])
def test_a_program_that_deals_with_nan_is_left_alone(tmp_path: Path, how: str) -> None:
    with running(tmp_path, PROGRAM, "--nan", "12", "33", "--mends", how, **QUICK) as run:
        run.cluster.form("a", "b")
        run.assert_bitwise()
        assert not plans(run) and not run.cluster.all_events("fault_detected"), run.logs()


def test_a_scaler_that_skips_every_step_is_reported(tmp_path: Path) -> None:
    program = (PROGRAM, "--nan", *map(str, range(10, 131)), "--steps", "130", "--mends", "scaler", "--in-loss")
    with running(tmp_path, *program, **{**QUICK, "env": {"STEP_S": "0.01"}}) as run:
        nodes = run.cluster.form("a", "b")
        assert [node.wait_exit() for node in nodes] == [0, 0] and not plans(run), run.logs()
        (fault,) = nodes[1].events("fault_detected")
        assert "has been NaN or infinite since step 10" in fault["detail"]


def test_a_rollback_by_hand_leaves_out_updates(tmp_path: Path) -> None:
    files = tmp_path / "files"
    policy = f"checkpoint: {{interval_steps: 1, durable: {{directory: {files}, keep_every: 10}}}}\n"
    with running(tmp_path, PROGRAM, policy=policy, **{**QUICK, "env": {"STEP_S": "0.02", "HOLD_AT": "25"}}) as run:
        run.reference = (PROGRAM, "--leave-out", "11", "12", "13")
        run.cluster.form("a", "b")
        run.wait_held()
        wait_until("step 10 in files", lambda: (10, 1) in complete_checkpoints(layout.scan(files, "job").copies))
        result = json.loads(lmres(run.cluster, "rollback", "10", "--skip", "3", "--json"))
        assert result["rolled_back"] and "11 to 13" in result["message"]
        run.assert_bitwise()


POISONED = ("poisoned_text.py", "--poison", "100", "111")


def test_a_spike_is_undone_although_a_worker_dies_in_it_and_the_program_has_saved_it(tmp_path: Path) -> None:
    settings = {**QUICK, "max_restarts": 1, "env": {"STEP_S": "0", "HOLD_AT": "125"}}
    policy = "recovery: {on_spike: skip}\ncheckpoint: {interval_steps: 5}\n"
    with running(tmp_path, *POISONED, "--saves", "FOLDER/last.pt", policy=policy, **settings) as run:
        nodes = run.kill_when_held("a", "b")
        assert [node.wait_exit() for node in nodes] == [0, 0], run.logs()
        _, back = plans(run)
        ((first, last),) = back["skipped"]
        assert back["failure_class"] == "bad_numbers" and 50 < back["recovery_step"] < first <= 100, run.logs()
        assert 111 <= last < 130
        assert float(ends(run.folder)[0]) < 1.02 * float(clean_end(POISONED[:1], 2)[0]), run.logs()


@pytest.mark.parametrize(
    ("program", "advice"),
    [
        pytest.param((*POISONED, "--steps", "200"), "lmres rollback STEP --checkpoints DIR", id="spike"),
        pytest.param((PROGRAM, "--nan", "17"), "fix the cause, then restart the job", id="nan"),
    ],
)
def test_quorum_mode_advises_no_rollback_of_the_running_job(
    tmp_path: Path, program: tuple[str, ...], advice: str
) -> None:
    policy = "mode: quorum\nrecovery: {on_nonfinite: report}\n"
    with running(tmp_path, *program, policy=policy, **{**QUICK, "env": {"STEP_S": "0"}}) as run:
        for node in run.cluster.form("a", "b"):
            node.wait_exit()
        assert advice in run.logs() and "lmres rollback" not in run.logs().replace(advice, ""), run.logs()


def test_by_default_a_spike_is_reported_once(tmp_path: Path) -> None:
    with running(tmp_path, *POISONED, "--steps", "200", **{**QUICK, "env": {"STEP_S": "0"}}) as run:
        run.cluster.form("a", "b")
        run.assert_bitwise()
        (fault,) = run.cluster.nodes["b"].events("fault_detected")
        assert fault["failure_class"] == "bad_numbers" and "step 100" in fault["detail"] and not plans(run)
        assert float(ends(run.folder)[0]) > 4
        assert "observed in the run" in run.cluster.nodes["b"].log and "fault in" not in run.logs()

"""Steps that are CUDA graphs are protected, and each detector works or says that it does not."""

import random
from pathlib import Path

import pytest

from tests.device import kit
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import PROGRAMS, ends
from tests.e2e.kit.self_killing import assert_resumes_exactly

FORMS = PROGRAMS / "device" / "graph_forms.py"
REPLAY_OFTEN = "detection: {corruption: {interval_steps: 2}}"


@pytest.mark.parametrize("words", ["forward_and_backward.py 1", "forward_and_backward.py 2", "whole_step.py"])
def test_resumes_exactly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: str) -> None:
    node = assert_resumes_exactly(tmp_path, monkeypatch, words, 1)
    for generation in (1, 2):
        assert node.events("protection_armed", generation=generation, parts=["replay: 3 of 3 modules"]), node.log


@pytest.mark.parametrize("form", ["late", "closure", "epochs", "layers"])
def test_two_ranks_resume_twice(tmp_path: Path, form: str) -> None:
    env = {"HOLD_AT": "17", "HOLD_AGAIN_AT": "29", "FAKECUDA_LAG_S": "0.001"}
    with kit.running(tmp_path, FORMS, form, nnodes="2:2", env=env, policy=REPLAY_OFTEN) as run:
        chance = random.Random(form)
        node, _ = run.cluster.form("a", "b")
        run.wait_step(17)
        wait_until("a safe step", lambda: "the run is protected" in node.log)
        run.kill_worker(chance)
        run.wait_step(29)
        run.kill_worker(chance)
        run.assert_bitwise()

        assert [event["exact"] for event in node.events("recovery_completed")] == [True, True], run.logs()
        assert run.generation() == 3 and not run.cluster.all_events("resume_degraded")
        assert run.plan(2)["recovery_step"] > 7 and run.plan(3)["recovery_step"] > 17
        assert "REPLAYS 0" not in node.log
        assert bool(node.events("protection_off", parts=["GPU localization"])) == (form != "layers")


def test_a_nan_in_a_graph_is_undone(tmp_path: Path) -> None:
    with kit.running(tmp_path, FORMS, "epochs", nnodes="1:1", env={"NAN_AT": "8"}) as run:
        node = run.cluster.start("a")
        run.assert_bitwise()
        assert "in step 8 the loss was not finite" in node.events("fault_detected")[0]["detail"]


def test_a_nan_that_trips_an_assertion_again_ends_the_run(tmp_path: Path) -> None:
    env = {"NAN_AT": "6", "IN_EVERY_START": "1", "ASSERTS": "1"}
    with kit.running(tmp_path, FORMS, "layers", nnodes="1:1", env=env) as run:
        node = run.cluster.start("a")
        assert node.wait_exit() == 76, node.log
        # NCCL's watchdog may abort a worker before it has reported its loss, which takes another attempt.
        assert "stop: the non-finite values recurred" in node.log


def test_a_graph_with_the_optimizer_skips_a_bad_batch(tmp_path: Path) -> None:
    """The bad batch is the one with which a graph is recorded. That graph must still update in later steps."""
    env = {"NAN_AT": "13", "IN_EVERY_START": "1"}
    with kit.running(tmp_path, FORMS, "epochs", nnodes="1:1", env=env, policy="recovery: {on_nonfinite: skip}") as run:
        node = run.cluster.start("a")
        assert node.wait_exit() == 0, node.log
        assert ends(run.folder)[0].endswith("True"), node.log
        assert "the update of step 13 is skipped" in node.log


def test_a_host_that_never_starts_its_replay_is_named(tmp_path: Path) -> None:
    policy = "detection: {hang_timeout_s: 3}"
    with kit.running(tmp_path, FORMS, "late", nnodes="2:2", env={"STUCK_AT": "15"}, policy=policy) as run:
        run.cluster.form("a", "b")
        run.assert_bitwise()
        faults = run.cluster.all_events("fault_detected", failure_class="hang")
        assert {suspect["rank"] for fault in faults for suspect in fault["suspects"]} == {1}, run.logs()


def test_quorum_mode_says_that_a_reduction_cannot_be_in_a_graph(tmp_path: Path) -> None:
    with kit.running(tmp_path, FORMS, "late", nnodes="2:2", policy="mode: quorum") as run:
        nodes = run.cluster.form("a", "b")
        error = "RuntimeError: in quorum mode, a reduction across replicas cannot be part of a CUDA graph"
        wait_until("the program's error", lambda: any(error in node.log for node in nodes))
        before_training, _, _ = run.first_node_of(0).log.partition("rank 0 step 2")
        assert "training.disable_cuda_graphs" in before_training

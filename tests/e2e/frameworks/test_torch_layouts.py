"""What agents report about FSDP1 and ``ZeroRedundancyOptimizer``. The corpus has the variants of their resume."""

import random
from pathlib import Path

from tests.corpus.row import PROGRAMS
from tests.device.kit import ON_DEVICE, PORTING
from tests.e2e.kit.corruption import corruptions
from tests.e2e.kit.running import running
from tests.support.messages import mentions


def test_fsdp1_loses_a_worker_and_a_node_and_only_its_replicas_are_compared(tmp_path: Path) -> None:
    policy = "detection: {corruption: {interval_steps: 2}}\n"
    holds = {"HOLD_AT": "7", "HOLD_AGAIN_AT": "14"}
    with running(tmp_path, "flat_shards.py", nproc=2, env=holds, policy=policy) as run:
        run.lose_both_before_the_holds(random.Random(1))
        assert not corruptions(run)
        armed = [event["reason"] for event in run.cluster.all_events("protection_armed", adapter="vault")]
        assert any(mentions(reason, "the state is", "ranks 0, 1, 2 and 3") for reason in armed), armed
        assert run.cluster.all_events("protection_armed", adapter="fsdp1")
        not_replayed = run.cluster.all_events("protection_off", parts=["replay"])
        assert {event["rank"] for event in not_replayed if "sharded" in event["reason"]} == {0, 1, 2, 3}, not_replayed


def test_zero_that_overlaps_with_ddp_is_not_protected_and_names_the_setting(tmp_path: Path) -> None:
    """A snapshot would lack its moments. Torch refuses this setting with gloo, so it runs on the simulated GPU."""
    program = (PORTING, str(PROGRAMS / "parallelisms.py"), "zero_overlap")
    with running(tmp_path, *program, nnodes="1:1", nproc=2, env={**ON_DEVICE, "STEP_S": "0"}) as run:
        node = run.cluster.start("a")
        assert node.wait_exit() == 0 and "overlap_with_ddp=False" in node.log, node.log
        assert not node.events("checkpoint_captured")

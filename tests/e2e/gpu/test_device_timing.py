"""A healthy run stays protected although its host runs ahead of the device, and protection returns after a failure."""

import json
import random

import pytest

from tests.device import kit
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import PROGRAMS, clean_end, ends

PROGRAM = PROGRAMS / "device" / "gpu_timing.py"
SETTINGS = {"nnodes": "1:1", "nproc": 2}


def lost_snapshots(node):
    return [event for event in node.events("protection_off") if "checkpoint" in event["parts"]]


@pytest.mark.parametrize("trait", ["slow_rank", "noisy_inputs", "rank_0_saves", "graph_outputs", "compiler_cache"])
def test_the_resume_is_exact_and_protection_stays_on(tmp_path, trait):
    policy = "checkpoint: {interval_steps: 20}"
    with kit.running(tmp_path, PROGRAM, trait, policy=policy, env={"HOLD_AT": "38"}, **SETTINGS) as run:
        (node,) = run.kill_when_held("a")
        assert node.wait_exit() == 0, node.log
        assert [event["level"] for event in node.events("recovery_completed")] == ["exact"], node.log
        assert run.generation() == 2, node.log
        assert node.events("resume_degraded") == lost_snapshots(node) == [], node.log
        assert run.plan(2)["recovery_step"] >= (23 if trait == "rank_0_saves" else 20)
        warm_up_step = 24 if trait == "rank_0_saves" else 1
        assert (run.folder / "kernel-0-2").read_text() == f"compiled in step {warm_up_step}"
        if trait == "compiler_cache":
            assert (run.folder / "index").read_text() == "2"


def test_steps_between_snapshots_add_no_synchronization_and_no_device_memory(tmp_path):
    program = PROGRAMS / "device" / "counted_steps.py"
    policy = "checkpoint: {interval_steps: 20}\ndetection: {corruption: {interval_steps: 20}}"
    with kit.running(tmp_path, program, policy=policy, **SETTINGS) as run:
        node = run.cluster.start("a")
        assert node.wait_exit() == 0, node.log
        assert node.events("checkpoint_captured", step=20), node.log
        plain = json.loads(clean_end(run.reference, run.ranks)[0])
        ours = json.loads(ends(run.folder)[0])
        assert ours[22:] == plain[22:]


def test_protection_returns_after_three_failed_captures(tmp_path):
    with kit.running(tmp_path, PROGRAM, "flaky", policy="checkpoint: {interval_steps: 40}", **SETTINGS) as run:
        node = run.cluster.start("a")
        run.wait_step(20)
        for number in range(3):
            (run.folder / f"fail-{number}").touch()
        wait_until("the return of protection", lambda: "is protected again" in node.log)
        assert not list(run.folder.glob("fail-*"))
        assert node.log.count("not protected") == node.log.count("is protected again") == 1, node.log
        (lost,) = lost_snapshots(node)
        assert "out of memory" in lost["reason"]

        run.kill_worker(random.Random(0))
        assert node.wait_event("recovery_completed")["level"] == "exact", node.log
        assert run.plan(2)["recovery_step"] > 40

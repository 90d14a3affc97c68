"""A program for GPUs comes back bit for bit while its side streams run late, and its protection costs the device
nothing: no memory, no wait of the host, and each buffer is pinned only once."""

import json
import os
import random
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from tests.device import kit
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import PROGRAMS, Run, clean_end, ends

PROGRAM = PROGRAMS / "device" / "language_model.py"
STEPS, HOLD_AT, HOLD_AGAIN_AT = 38, 12, 16
SETTLED = 10
"""After so many steps of a worker, its first captures are over."""
MAX_PEAK = 1.02
LATER_PINS = 6
"""A buffer's two parts are pinned when it is first granted, and up to three buffers may come late."""
ENV = {"FAKECUDA_LAG_S": "0.002", "HOLD_AT": str(HOLD_AT), "HOLD_AGAIN_AT": str(HOLD_AGAIN_AT)}
REPLAY_OFTEN = "detection: {corruption: {interval_steps: 3}}"


def costs(run: Run) -> dict[tuple[int, int], list[dict[str, Any]]]:
    """Return what each worker has printed after its steps, by its start and rank."""
    found = defaultdict(list)
    for node in run.cluster.nodes.values():
        for line in node.log_lines():
            if line.startswith("costs "):
                note = json.loads(line.removeprefix("costs "))
                found[note["start"], note["rank"]].append(note)
    return found


@pytest.mark.parametrize(
    ("kind", "nproc"),
    [
        pytest.param("ddp", 1, id="ddp", marks=pytest.mark.gpus(2)),
        pytest.param("fsdp2", 1, id="fsdp2", marks=pytest.mark.gpus(2)),
        pytest.param("hsdp", 2, id="hsdp", marks=pytest.mark.gpus(4)),
    ],
)
def test_exact_after_a_worker_and_a_node_are_killed(tmp_path: Path, kind: str, nproc: int) -> None:
    chance = random.Random(kind)
    with kit.running(
        tmp_path, PROGRAM, kind, str(STEPS), nnodes="2:3", nproc=nproc, env=ENV, policy=REPLAY_OFTEN
    ) as run:
        run.cluster.form("a", "b", "s")
        run.wait_step(HOLD_AT)
        # On a busy machine the first captures are skipped, and the digests come late.
        wait_until("a safe step", lambda: "the run is protected" in run.cluster.nodes["a"].log)
        run.kill_worker(chance)
        run.wait_generation(2)
        run.wait_step(HOLD_AGAIN_AT)
        chance.choice(run.active()).kill_node()
        assert sorted(node.wait_exit() for node in run.cluster.nodes.values()) == [-9, 0, 0], run.logs()

        clean, ours = clean_end(run.reference, run.ranks), ends(run.folder)
        assert {r: end.split()[0] for r, end in ours.items()} == {r: end.split()[0] for r, end in clean.items()}
        recoveries = run.cluster.all_events("recovery_completed")
        assert {event["generation"] for event in recoveries if event["exact"]} == {2, 3}, run.logs()
        assert all(e["recovery_step"] for e in run.cluster.all_events("plan_committed") if e["to_generation"] > 1)
        assert run.cluster.all_events("resume_degraded") == []

        for (start, rank), notes in costs(run).items():
            assert notes[-1]["peak"] <= MAX_PEAK * int(clean[rank].split()[1]), (start, rank)
        for rank in range(run.ranks) if "REAL_GPUS" not in os.environ else ():  # only the simulated device counts these
            settled, last = costs(run)[3, rank][SETTLED], costs(run)[3, rank][-1]
            logged = last["step"] - settled["step"] if rank == 0 else 0
            assert last["syncs"] - settled["syncs"] == logged, rank
            assert last["registered"] - settled["registered"] <= LATER_PINS, rank


@pytest.mark.gpus(2)
def test_one_nan_is_undone_and_its_rank_is_named(tmp_path: Path) -> None:
    env = {"FAKECUDA_LAG_S": "0.002", "NAN_AT": "12"}
    with kit.running(tmp_path, PROGRAM, "fsdp2", "16", nnodes="2:2", env=env) as run:
        nodes = run.cluster.form("a", "b")
        assert [node.wait_exit() for node in nodes] == [0, 0], run.logs()
        clean, ours = clean_end(run.reference, run.ranks), ends(run.folder)
        assert {r: end.split()[0] for r, end in ours.items()} == {r: end.split()[0] for r, end in clean.items()}
        fault = nodes[0].wait_event("fault_detected", failure_class="bad_numbers")
        assert [each["rank"] for each in fault["suspects"]] == [1] and "step 12" in fault["detail"]

"""``workers.resume: hop`` with many styles of loop, with odd programs, and under real agents."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.hop_kit import Hops, said
from tests.contract.resume_kit import Nursery
from tests.e2e.running import running

pytestmark = pytest.mark.e2e
AGE = 1100
LEAST = 32 + AGE - 896
PROGRAMS = "../../contract/programs/hops"
POLICY = "workers: {resume: hop}\ncheckpoint: {interval_steps: 50}\n"


@pytest.fixture(scope="module")
def nursery() -> Iterator[Nursery]:
    found = Nursery()
    yield found
    found.close()


@pytest.mark.parametrize(
    ("command", "changes"),
    [
        *((name, 0) for name in ("nano", "cycle", "trainer", "stream", "workers", "workers --persistent")),
        *((name, 0) for name in ("odd_count", "odd_environment", "odd_library", "odd_pending", "odd_clock")),
        ("shards", 0),
        ("odd_rows", 0),
        ("odd_arrays", 1),
        ("odd_once", 1),
        ("odd_setting", 1),
    ],
)
def test_a_loop_hops_exactly(nursery: Nursery, tmp_path: Path, command: str, changes: int) -> None:
    hops = Hops(nursery, tmp_path, command, AGE)
    hops.record()
    assert hops.first.last_words == hops.trial.clean().last_words
    assert hops.repeated(hops.resumed()) == LEAST + 128 * changes


@pytest.mark.parametrize(("command", "why"), [("odd_file", "file"), ("odd_thread", "batches")])
def test_a_loop_that_cannot_be_noted_repeats_all_steps(
    nursery: Nursery, tmp_path: Path, command: str, why: str
) -> None:
    hops = Hops(nursery, tmp_path, command, 400)
    hops.record()
    life = hops.resumed()
    assert hops.repeated(life) == 400
    assert said(life)[0].startswith("could not hop") and why in said(life)[0]


def test_no_rank_hops_if_one_cannot(nursery: Nursery, tmp_path: Path) -> None:
    hops = Hops(nursery, tmp_path, "odd_rank", 400, ranks=2)
    hops.record()
    life = hops.resumed()
    assert hops.repeated(life) == 400
    assert "another rank" in said(life)[0] and "lock" in said(life)[1]


def test_the_hole_is_as_the_manual_says(nursery: Nursery, tmp_path: Path) -> None:
    hops = Hops(nursery, tmp_path, "odd_hole", AGE)
    hops.record()
    life = hops.resumed()
    assert life.level == ("exact", "") and life.last_words != hops.first.last_words


def hops_in(log: str) -> list[tuple[str, str]]:
    return re.findall(r"hopped from step (\d+) to step (\d+)", log)


@pytest.mark.parametrize("name", ["shards", "workers"])
def test_agents_lose_a_worker_and_then_a_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv("STEPS", "1300")
    env = {"STEPS": "1300", "HOLD_AT": "720", "HOLD_AGAIN_AT": "1220"}
    with running(tmp_path, f"{PROGRAMS}/{name}.py", nnodes="2:3", env=env, policy=POLICY) as run:
        run.cluster.form("a", "b", "s")
        run.wait_step(720)
        run.kill_worker(random.Random(1))
        run.wait_step(1220)
        run.active()[0].kill_node()
        run.assert_bitwise()
        assert run.cluster.all_events("resume_degraded") == []
        assert run.generation() == 3
        assert all(hops_in(node.log) for node in run.cluster.nodes.values())


def test_a_wrong_hop_costs_no_level_and_no_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STEPS", "750")
    env = {"STEPS": "750", "HOLD_AT": "720"}
    with running(tmp_path, f"{PROGRAMS}/odd_shown.py", nnodes="2:2", max_restarts=1, env=env, policy=POLICY) as run:
        run.cluster.form("a", "b")
        run.wait_held()
        run.kill_worker(random.Random(1))
        run.assert_bitwise()
        _, first, second = run.cluster.nodes["a"].events("plan_committed")
        assert second["recovery_step"] == first["recovery_step"] > 0 and second["charged"] == []
        assert "hop" in second["reason"] and run.cluster.all_events("resume_degraded") == []

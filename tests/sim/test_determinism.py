"""A seed is the whole truth: the log of a run depends on nothing else, least of all on the order of hashes."""

import dataclasses
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from lmres.rendezvous.protocol.agent import Agent
from tests.sim.cluster import Cluster
from tests.sim.findings import Findings
from tests.sim.hangs import Hangs
from tests.sim.quorum import run as quorum
from tests.sim.run import run_seed
from tests.sim.world import World

ROOT = Path(__file__).parents[2]
PROGRAM = """
from tests.sim import run
from tests.sim.quorum import run as quorum
for seed in (3, 19, 27, 40): print(run.run_seed(seed).digest())
for seed in (2, 43): print(quorum.run_seed(seed).digest())
"""


def digests(hash_seed: str) -> list[str]:
    env = {**os.environ, "PYTHONHASHSEED": hash_seed}
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], env=env, cwd=ROOT, capture_output=True, text=True, timeout=120, check=True
    )
    return done.stdout.split()


def test_same_log_under_two_hash_seeds() -> None:
    first = digests("1")
    assert len(set(first)) == 6
    assert first == digests("2")


@pytest.mark.parametrize("part", [Hangs, Findings, Cluster])
def test_a_part_that_is_off_changes_nothing(part: type) -> None:
    """Each has a source of chance of its own, so that a seed without it means what it meant before there was one."""
    seed = next(s for s in range(50) if not _drawn(part, World(s)).on)
    before = run_seed(seed).digest()
    absent = dataclasses.replace(_drawn(part, World(seed)), chance=None)
    with mock.patch.object(part, "of", lambda world: dataclasses.replace(absent, world=world)):
        assert run_seed(seed).digest() == before


def test_reusing_the_outcome_of_idle_cycles_changes_nothing() -> None:
    def play() -> tuple[list[str], int]:
        with mock.patch.object(Agent, "_run_protocol", autospec=True, side_effect=Agent._run_protocol) as full_cycle:
            logs = [run(seed).digest() for run in (run_seed, quorum.run_seed) for seed in range(2)]
        return logs, full_cycle.call_count

    logs, full_cycles = play()
    with mock.patch.object(Agent, "_would_repeat", lambda *_: False):
        expected_logs, all_cycles = play()
    assert logs == expected_logs
    assert full_cycles < all_cycles


def _drawn(part: type, world: World) -> Any:
    return getattr(world, part.__name__.lower())

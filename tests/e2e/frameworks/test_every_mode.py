"""Frameworks lose a worker at a random step, and then a node. Each must end bitwise like a run without failures.

The corpus resumes every mode of each framework. These cases add the restore on a standby, for each layout of the state.

LMRES_MODES_SEED chooses other steps and victims. With LMRES_MODES_IMPORT=1 the workers import their framework
themselves. To try another version, install it with ``pip install --no-deps --target FOLDER/site-packages``, and set
PYTHONPATH to that folder.
"""

import os
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest

from tests.contract.resume_kit import Nursery
from tests.e2e.kit.corruption import REPLAY_POLICY, corruptions
from tests.e2e.kit.frameworks import IMPORTED, assert_b_is_replaced, nursery_with, with_agents
from tests.e2e.kit.running import Run

HOLDS = {"HOLD_AT": "6", "HOLD_AGAIN_AT": "11"}
FRAMEWORKS = [
    "with_deepspeed.py FOLDER --stage=2",
    "with_fabric.py FOLDER",
    "with_transformers.py FOLDER",
    "with_torchtitan.py --folder=FOLDER/outputs --replicas=2",
    "with_megatron.py --pipeline=2",
    "with_megatron.py --distributed-optimizer --overlap",
]


@pytest.fixture(scope="module")
def nurseries() -> Iterator[Callable[[tuple[str, ...]], Nursery]]:
    """One for each framework, because an older version of one may not fit the others."""
    with ExitStack() as started:
        yield cache(lambda modules: started.enter_context(nursery_with(modules)))


@pytest.mark.parametrize("program", FRAMEWORKS)
def test_framework(nurseries: Callable[[tuple[str, ...]], Nursery], tmp_path: Path, program: str) -> None:
    words, nproc = tuple(program.split()), 2 if "--replicas" in program else 1
    nursery, is_forked = nurseries(IMPORTED[words[0]]), not os.environ.get("LMRES_MODES_IMPORT")
    with with_agents(nursery, tmp_path, words, is_forked=is_forked, nproc=nproc, env=HOLDS) as run:
        # TorchTitan saves after step 4. Right after that, its own checkpoint is newer than the captured state.
        lose_both(run, program, early=0 if "torchtitan" in program else 2)


def test_deepspeed_loads_its_own_checkpoints(nurseries: Callable[[tuple[str, ...]], Nursery], tmp_path: Path) -> None:
    """The kills come two steps after a save. Right after one, the checkpoint is newer than the captured state. Then
    the program resumes by itself, and this one loses its place in the epoch."""
    words, holds = ("with_deepspeed.py", "FOLDER", "--load"), {"HOLD_AT": "5", "HOLD_AGAIN_AT": "11"}
    with with_agents(nurseries(IMPORTED[words[0]]), tmp_path, words, is_forked=True, env=holds) as run:
        lose_both(run, words[0], early=0)


@pytest.mark.parametrize(
    ("layout", "nodes"),
    [
        ("--tensor=1", "ab"),
        ("--tensor=2", "abcd"),
        ("--pipeline=2 --distributed-optimizer", "abcd"),
        ("--half=bf16 --distributed-optimizer --experts=4", "abcd"),
    ],
)
def test_replay_finds_a_wrong_node_of_megatron(
    nurseries: Callable[[tuple[str, ...]], Nursery], tmp_path: Path, layout: str, nodes: str
) -> None:
    """Where only two ranks have the same layers, the standby decides."""
    words = ("with_megatron.py", *layout.split(), "--steps=70", "--wrong=b")  # a layer must pass twice
    nursery, nnodes = nurseries(IMPORTED[words[0]]), f"{len(nodes)}:{len(nodes) + 1}"
    with with_agents(nursery, tmp_path, words, is_forked=True, nnodes=nnodes, policy=REPLAY_POLICY) as run:
        run.cluster.form(*nodes, "s")
        run.assert_bitwise()
        faults = sorted(corruptions(run), key=lambda fault: fault["time"])
        assert "LinearProduct" in faults[0]["detail"], faults
        assert_b_is_replaced(run)


def lose_both(run: Run, program: str, early: int = 2) -> None:
    run.lose_both_before_the_holds(random.Random(program + os.environ.get("LMRES_MODES_SEED", "")), early=early)
    assert corruptions(run) == []
    assert {event["generation"] for event in run.cluster.all_events("checkpoint_restored")} == {2, 3}

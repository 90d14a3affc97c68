"""The numbers of a node: from torchrun's own parser, and from the scheduler. And how long a start waits for them."""

from argparse import Namespace
from dataclasses import replace

import pytest
from torch.distributed.run import parse_args

from lmres.rendezvous.torch_agent import explicit_node_rank, host_index, node_rank_from_args
from lmres.store.tcp.engine import StoreEngine
from tests.unit.rendezvous.kit import Node, let


@pytest.mark.parametrize(
    ("command", "rank"),
    [
        ("train.py", None),
        ("train.py --node-rank=0", None),
        ("--node-rank=0 train.py", 0),
        ("--node_rank 0 -m train --steps 3", 0),
        ("--node-rank=12 train.py", 12),
        ("--node-rank=-1 train.py", None),
    ],
)
def test_torchruns_default_is_no_node_rank(command: str, rank: int | None) -> None:
    assert node_rank_from_args(parse_args(command.split()), command.split(), {}) == rank


def test_a_zero_counts_if_it_is_from_the_variable_or_from_a_launcher() -> None:
    args = parse_args(["train.py"])
    assert (
        node_rank_from_args(args, ["train.py"], {"PET_NODE_RANK": "0"})
        == node_rank_from_args(args, ["launch"], {})
        == 0
    )


def test_the_index_of_the_scheduler(caplog: pytest.LogCaptureFixture) -> None:
    assert host_index({"SLURM_NODEID": "0", "JOB_COMPLETION_INDEX": "4"}) == 0
    assert host_index({"SLURM_NODEID": "", "JOB_COMPLETION_INDEX": "4"}) == 4
    assert host_index({}) is host_index({"SLURM_NODEID": "gpu3"}) is None
    assert "SLURM_NODEID" in caplog.text


@pytest.mark.parametrize(("alone_ms", "generation"), [(0, 0), (19_000, 1)])
def test_the_wait_for_earlier_nodes_is_short_and_ends_no_agent(
    engine: StoreEngine, alone_ms: int, generation: int
) -> None:
    b, c = Node(engine, "b"), Node(engine, "c")
    for node in (b, c):
        node.agent.decider.timing(None).settings = replace(node.agent.settings, order_wait_ms=3000)
    let(b, ms=alone_ms)
    let(b, c, ms=2500)
    assert b.agent.view.generation == generation
    let(b, c, ms=1500)
    assert b.agent.view.generation == 1
    assert b.agent.pending_exit is c.agent.pending_exit is None


def test_the_arguments_of_a_launcher_need_not_be_those_of_torchrun() -> None:
    def run(args: Namespace) -> int | None:
        return explicit_node_rank()

    assert [run(Namespace(node_rank=0)), run(Namespace(node_rank=3)), run(Namespace())] == [0, 3, None]

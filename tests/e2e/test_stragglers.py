"""Ranks that are slower than their peers are reported with their cause; similar ranks are never reported."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.cluster import cluster, wait_until
from tests.e2e.endless import tell_to_stop, until_told
from tests.e2e.hosts import hosts
from tests.e2e.running import Run, running
from tests.support.messages import mentions

ENV = {"STEP_S": "0"}


@contextmanager
def slow(tmp_path: Path, *arguments: str, nnodes: str = "3:3", **settings: Any) -> Iterator[Run]:
    with running(tmp_path, "scout/slow.py", *arguments, nnodes=nnodes, env=ENV, **settings) as run:
        run.reference = ("scout/slow.py",)
        yield run


def verdicts(run: Run) -> list[dict[str, Any]]:
    """Return each verdict once, although several agents may report it."""
    found = {(str(e["suspects"]), e["detail"]): e for e in run.cluster.all_events("fault_detected")}
    return sorted(found.values(), key=lambda e: e["time"])


@pytest.mark.parametrize(("kind", "words"), [("--compute", "computing"), ("--load", "waiting for its data")])
def test_a_slow_rank_is_reported_with_its_cause_and_training_continues(tmp_path: Path, kind: str, words: str) -> None:
    with slow(tmp_path, kind, "1") as run:
        run.cluster.form("a", "b", "c")
        run.assert_bitwise()
        (found,) = verdicts(run)
        assert (found["failure_class"], found["verdict"]) == ("straggler", "attributed")
        assert found["suspects"] == [{"node_id": run.first_node_of(1).name, "rank": 1}]
        assert words in found["detail"] and "3 windows" in found["detail"], found["detail"]
        assert run.generation() == 1
        began = min(e["time"] for e in run.cluster.all_events("training_resumed"))
        print(f"\n{kind}: told {found['time'] - began:.1f} s after the first step")


@pytest.mark.parametrize(
    "arguments",
    [("--compute", "0,1,2", "--since", "30"), ("--load", "0,1,2"), ("--uneven", "0.4")],
    ids=["all compute slowly", "all load slowly", "uneven"],
)
def test_similar_ranks_are_not_reported(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    with slow(tmp_path, *arguments) as run:
        run.cluster.form("a", "b", "c")
        run.assert_bitwise()
        assert verdicts(run) == []


def test_a_slow_rank_is_replaced_if_the_policy_says_so(tmp_path: Path) -> None:
    policy = "detection: {straggler: {action: replace}}\n"
    with slow(tmp_path, "--compute", "2", nnodes="3:4", policy=policy) as run:
        run.cluster.form("a", "b", "c", "s")
        plan = wait_until("a plan", lambda: run.cluster.all_events("plan_committed", to_generation=2))[0]
        assert (plan["action"], plan["failure_class"]) == ("replace", "straggler"), plan["reason"]
        assert plan["active"] == {"0": "a", "1": "b", "2": "s"}
        run.assert_bitwise()


def test_a_slow_host_is_named_instead_of_its_ranks(tmp_path: Path) -> None:
    # The four ranks share the cores: only a large difference is the same in each window.
    with slow(tmp_path, "--compute", "2,3", "--times", "7", nnodes="2:2", nproc=2) as run:
        run.cluster.form("a", "b")
        run.assert_bitwise()
        found = verdicts(run)
        assert {suspect["node_id"] for fault in found for suspect in fault["suspects"]} == {"b"}, found
        assert mentions(found[-1]["detail"], "2 ranks", "node b"), found


@pytest.mark.parametrize("rank", [None, 1], ids=["heavy stage", "slow rank in the light stage"])
def test_ranks_of_a_pipeline_are_compared_within_their_stage(tmp_path: Path, rank: int | None) -> None:
    arguments = () if rank is None else ("--slow", str(rank))
    with running(tmp_path, "scout/pipeline.py", *arguments, nnodes="2:2", nproc=2, env=ENV) as run:
        assert [node.wait_exit() for node in run.cluster.form("a", "b")] == [0, 0], run.logs()
        expected = [] if rank is None else [[{"node_id": run.first_node_of(rank).name, "rank": rank}]]
        assert [found["suspects"] for found in verdicts(run)] == expected


def test_the_host_with_a_delayed_link_is_named_and_stays(tmp_path: Path) -> None:
    names, policy = ("h1", "h2", "h3"), "detection: {straggler: {action: replace}}\n"
    env = {**until_told(tmp_path), "GLOO_SOCKET_IFNAME": "eth0"}
    with (
        hosts(*names) as net,
        cluster(tmp_path, endpoint=f"{net.address('h1')}:29411", nnodes="3:3", policy=policy, env=env) as c,
    ):
        net.delay("h2", 5, tmp_path)
        nodes = [c.start(name, prefix=net.prefix(name)) for name in names]
        wait_until("a report", lambda: c.all_events("fault_detected"))
        tell_to_stop(c, once_resumed=1)
        assert [node.wait_exit() for node in nodes] == [0, 0, 0]
        for found in c.all_events("fault_detected"):
            assert (found["failure_class"], found["suspects"]) == ("straggler", [{"node_id": "h2", "rank": None}])
            assert mentions(found["detail"], "link", *names)
        assert c.all_events("plan_committed", to_generation=2) == []

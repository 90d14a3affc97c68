"""Ranks that are slower than their peers are reported with their cause; similar ranks are never reported."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.kit.cluster import cluster, wait_until
from tests.e2e.kit.endless import tell_to_stop, until_told
from tests.e2e.kit.hosts import hosts
from tests.e2e.kit.running import Run, running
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


def test_a_slow_rank_is_replaced_if_the_policy_says_so(tmp_path: Path) -> None:
    policy = "detection: {straggler: {action: replace}}\n"
    with slow(tmp_path, "--compute", "2", nnodes="3:4", policy=policy) as run:
        run.cluster.form("a", "b", "c", "s")
        plan = wait_until("a plan", lambda: run.cluster.all_events("plan_committed", to_generation=2))[0]
        assert (plan["action"], plan["failure_class"]) == ("replace", "straggler"), plan["reason"]
        assert plan["active"] == {"0": "a", "1": "b", "2": "s"}
        run.assert_bitwise()


@pytest.mark.parametrize("average_every", ["0", "5"], ids=["ddp", "local_sgd"])
def test_a_rank_that_becomes_slow_in_a_healthy_run_is_named(tmp_path: Path, average_every: str) -> None:
    """By then no rank is timed any more. The longer steps make all of them begin again."""
    arguments = ("--compute", "2", "--since", "250", "--steps", "100000", "--average-every", average_every)
    with slow(tmp_path, *arguments, policy="detection: {straggler: {windows: 2}}\n") as run:
        run.cluster.form("a", "b", "c")
        run.wait_step(240)
        assert verdicts(run) == []
        (found,) = wait_until("a verdict", lambda: verdicts(run))
        assert (found["failure_class"], found["suspects"]) == ("straggler", [{"node_id": "c", "rank": 2}])


def test_ranks_of_a_pipeline_are_compared_within_their_stage(tmp_path: Path) -> None:
    """Only the slow rank of the light stage is reported, and no rank of the heavy stage."""
    with running(tmp_path, "scout/pipeline.py", "--slow", "1", nnodes="2:2", nproc=2, env=ENV) as run:
        assert [node.wait_exit() for node in run.cluster.form("a", "b")] == [0, 0], run.logs()
        expected = [[{"node_id": run.first_node_of(1).name, "rank": 1}]]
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

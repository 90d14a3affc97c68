"""Unhealthy hosts, as reported by the site's own command: replaced without losing a step, or not chosen at all."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.e2e.kit.cluster import Node, printed_steps, wait_until
from tests.e2e.kit.health_command import HealthCommand
from tests.e2e.kit.running import Run, running


@contextmanager
def ward(tmp_path: Path, *program: str, more: str = "", **settings: Any) -> Iterator[tuple[Run, HealthCommand]]:
    health_command = HealthCommand(tmp_path / "health_command")
    with running(tmp_path, *program, policy=health_command.policy(more), **settings) as run:
        yield run, health_command


def is_unfit(node: Node) -> bool:
    return "this host is unhealthy" in node.log


def test_an_active_node_is_replaced_between_two_steps(tmp_path: Path) -> None:
    policy = "checkpoint: {interval_steps: 7}\n"
    with ward(tmp_path, "epochs.py", more=policy, env={"CRAWL_AT": "6"}) as (run, health_command):
        a, b, s = run.cluster.form("a", "b", "s")
        run.wait_step(6)
        health_command.set_unhealthy("b")
        fault = a.wait_event("fault_detected", failure_class="node_unhealthy")
        assert fault["suspects"] == [{"node_id": "b", "rank": None}] and "fan 3 stands still" in fault["detail"]
        plan = a.wait_event("plan_committed", to_generation=2)
        assert (plan["action"], plan["failure_class"]) == ("replace", "node_unhealthy")
        assert plan["active"] == {"0": "a", "1": "s"} and plan["quarantined"] == ["b"]
        run.wait_generation(2)
        run.assert_bitwise()
        last = printed_steps(b)[-1]
        assert plan["recovery_step"] == last, "the last step that was completed"
        assert printed_steps(s)[0] == last + 1, "and the next one follows it"
        assert printed_steps(a) == sorted(set(printed_steps(a))), "none was made twice"
        run.cluster.assert_nothing_left()


def test_a_drained_node_is_replaced_without_losing_a_step(tmp_path: Path) -> None:
    from lmres.cli.main import main

    with running(tmp_path, "epochs.py", "--epochs", "6", nproc=2, env={"CRAWL_AT": "5"}) as run:
        a, b, s = run.cluster.form("a", "b", "s")
        run.wait_step(5)
        run_options = ["--rdzv-endpoint", run.cluster.endpoint, "--rdzv-id", run.cluster.run_id]
        wait_until("the drain is accepted, after a first snapshot", lambda: main(["drain", "a", *run_options]) == 0)
        plan = b.wait_event("plan_committed", to_generation=2)
        run.wait_generation(2)
        run.assert_bitwise()
        assert plan["recovery_step"] == max(printed_steps(a))
        steps = printed_steps(b)
        assert len(steps) == len(set(steps)) * 2, "each step once by each of its two ranks"
        assert min(printed_steps(s)) == plan["recovery_step"] + 1


def test_an_unfit_standby_is_not_chosen_until_it_is_fit_again(tmp_path: Path) -> None:
    with ward(tmp_path, "cycle.py", nnodes="2:4", env={"STEP_S": "0.3"}) as (run, health_command):
        a, b, s, t = run.cluster.form("a", "b", "s", "t")
        run.wait_steps(3)
        health_command.set_unhealthy("s")
        wait_until("s is unfit", lambda: is_unfit(s))
        run.wait_steps(2)
        b.kill_node()
        plan = a.wait_event("plan_committed", to_generation=2)
        assert plan["active"] == {"0": "a", "1": "t"}
        run.wait_generation(2)
        health_command.set_healthy("s")
        wait_until("s is fit", lambda: "this host is healthy again" in s.log)
        run.wait_steps(2)
        t.kill_node()
        assert a.wait_event("plan_committed", to_generation=3)["active"] == {"0": "a", "1": "s"}
        run.assert_bitwise()


def test_a_node_that_is_unfit_before_it_joins_is_not_chosen(tmp_path: Path) -> None:
    with ward(tmp_path, "cycle.py") as (run, health_command):
        health_command.set_unhealthy("a", "link 2 is down")
        nodes = [run.cluster.start("a")]
        nodes[0].wait_event("agent_joined")
        nodes += [run.cluster.start("b"), run.cluster.start("c")]
        plan = nodes[1].wait_event("plan_committed", to_generation=1)
        assert set(plan["active"].values()) == {"b", "c"}
        run.assert_bitwise()

"""A planned run: its faults, who holds the slots, and the lost time."""

import math
from collections import Counter
from random import Random

import pytest

from lmres.drill.outages import TRACE_DAYS, TRACE_SERVERS
from lmres.drill.trace import read_trace
from lmres.fleet.faults import DAY_S, RATES, Fault, drawn, replay_trace
from lmres.fleet.losses import Times, quorum_mode_losses, restarting
from lmres.fleet.sizing import REPLAY_STEPS, PlannedRun, advise
from lmres.fleet.slots import Interruption, interruptions, planner_reaction
from lmres.policy.schema import Policy, Recovery
from lmres.rendezvous.protocol.planner.decisions import Commit
from tests.golden.story import started

DEFAULT = Recovery()


def fault(at_days: float, node: int, kind: str = "node_lost", repair_days: float = 1.0) -> Fault:
    return Fault(at_s=at_days * DAY_S, node=node, kind=kind, repair_s=repair_days * DAY_S)


# -- faults -----------------------------------------------------------------------------------------------------------


def test_llama3_is_interrupted_as_often_as_published() -> None:
    runs = [drawn(RATES["llama3"], hosts=2048, days=54, random=Random(seed)) for seed in range(30)]
    mean = sum(f.kind != "run_lost" for run in runs for f in run) / len(runs)
    assert abs(mean - 419) < 4 * math.sqrt(419 / len(runs))


def test_the_trace_is_repeated_whole_and_faults_of_one_moment_stay_together() -> None:
    trace = read_trace()
    once = replay_trace(trace, hosts=TRACE_SERVERS, days=TRACE_DAYS, random=Random(1))
    assert len(once) == 584 and len({f.node for f in once}) == 231
    assert len(replay_trace(trace, hosts=2 * TRACE_SERVERS, days=TRACE_DAYS, random=Random(1))) == 2 * 584
    assert 0 < len(replay_trace(trace, hosts=100, days=TRACE_DAYS, random=Random(1))) < 584 / 2
    together = max(sum(abs(f.at_s - g.at_s) < 1 for g in once) for f in once)
    assert together == max(Counter(outage.start_days for outage in trace).values())


# -- slots ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("standbys", ["", "y", "yz"])
@pytest.mark.parametrize("kind", ["node_lost", "node_unhealthy", "process_crash"])
def test_the_answer_does_not_depend_on_the_size_of_the_run(kind: str, standbys: str) -> None:
    story = started(nodes="abcdefgh", standbys=standbys)
    if kind == "process_crash":
        story.exits("f", -9)
    elif kind == "node_lost":
        story.goes("f")
    else:
        story.health("f", "gpu: lost")
    decision = story.decides()
    seen = planner_reaction(DEFAULT, kind, has_standby=bool(standbys)).slot
    if isinstance(decision, Commit):
        assert {"restart": "restarts", "replace": "taken"}[decision.plan.action] == seen
    else:
        assert ("empty" if decision.for_standby else "trains") == seen


def test_strikes_and_an_empty_slot_follow_the_policy() -> None:
    once = planner_reaction(DEFAULT, "process_crash", has_standby=True)
    assert (once.slot, once.strike_ages_s) == ("restarts", (0,))
    assert planner_reaction(DEFAULT, "hang", has_standby=True, strike_ages_s=(60,)).slot == "taken"
    assert planner_reaction(DEFAULT, "hang", has_standby=False, strike_ages_s=(60,)).slot == "restarts"
    assert planner_reaction(DEFAULT, "hang", has_standby=True, strike_ages_s=(3601,)).strike_ages_s == (0,)
    assert planner_reaction(DEFAULT, "node_lost", has_standby=False, wait_over=True).slot == "ends"
    assert planner_reaction(Recovery(on_no_standby="fail"), "node_lost", has_standby=False).slot == "ends"


def test_a_repaired_host_takes_an_empty_slot_and_then_that_of_an_unhealthy_node() -> None:
    faults = [
        fault(0.5, 3, repair_days=4.5),  # the only standby
        fault(1, 0, repair_days=2),
        fault(2, 2, "node_unhealthy"),
        fault(9, 4),  # a host that this run does not have
    ]
    lost, unhealthy = interruptions(faults, nodes=3, standbys=1, policy=DEFAULT)
    assert lost == Interruption(at_s=DAY_S, kind="node_lost", filled_s=3 * DAY_S, ends_job=True)
    assert unhealthy == Interruption(at_s=5 * DAY_S, kind="node_unhealthy", filled_s=5 * DAY_S)


def test_a_standby_that_is_lost_can_not_take_over() -> None:
    (stop,) = interruptions([fault(1, 2, repair_days=5), fault(2, 0)], nodes=2, standbys=1, policy=DEFAULT)
    assert stop.filled_s == 3 * DAY_S  # the lost node itself is back before the standby


# -- losses -----------------------------------------------------------------------------------------------------------

TIMES = Times(restart_s=50, interval_s=90, capture_s=10, durable_s=1000, detect_s={"node_lost": 5})


def test_replay_costs_time_even_if_snapshots_are_rare() -> None:
    policy = Policy()
    run = PlannedRun(
        nodes=2, days=30, step_s=9, state_gib=0.1, restart_s=1, run_loss_interval_s=math.inf, policy=policy
    )
    advice = advise(run, lambda hosts: [[], []])
    replay_share = advice.cost - advice.snapshot_s / advice.interval_s
    assert replay_share == pytest.approx(REPLAY_STEPS / policy.detection.corruption.interval_steps, rel=0.01)


def test_without_a_fault_only_captures_cost_time() -> None:
    lost = restarting([], TIMES, end_s=1000)
    assert lost.pop("captures") == pytest.approx(100) and not any(lost.values())


def test_one_lost_node_without_a_standby_by_hand() -> None:
    """At 1,030 s: 30 s since the last capture, 5 s to notice, 195 s until the host is back, 50 s to restart."""
    stops = [Interruption(at_s=1030, kind="node_lost", filled_s=1230)]
    lost = restarting(stops, TIMES, end_s=3280)
    wanted = {"repeated steps": 30, "detection": 5, "no standby": 195, "restarts": 50, "captures": 300}
    assert {source: seconds for source, seconds in lost.items() if seconds} == pytest.approx(wanted)
    # With 10 replicas in quorum mode, one of them is missing for 255 s.
    assert quorum_mode_losses(stops, TIMES, end_s=3280, replicas=10)["missing replicas"] == pytest.approx(25.5)


def test_a_fault_during_a_recovery_is_not_counted_twice() -> None:
    stops = [Interruption(at_s=at, kind="node_lost", filled_s=at) for at in (1000, 1002, 1020)]
    lost = restarting(stops, TIMES, end_s=1075)
    assert lost["detection"] + lost["restarts"] == pytest.approx(75) and lost["repeated steps"] == 0


def test_young_and_daly() -> None:
    """Exponential failures, no restart time: Daly's complete model gives the expected goodput, Young's interval the
    best one."""
    between_s, cost_s, end_s = 1000.0, 5.0, 10 * DAY_S
    rates, found = {"process_crash": DAY_S / between_s}, {}
    for interval_s in (50.0, math.sqrt(2 * cost_s * between_s), 200.0):
        times = Times(detect_s={}, restart_s=0, interval_s=interval_s, capture_s=cost_s, durable_s=math.inf)
        lost = 0.0
        for seed in range(10):
            faults = drawn(rates, hosts=1, days=10, random=Random(seed))
            stops = [Interruption(at_s=f.at_s, kind=f.kind, filled_s=f.at_s) for f in faults]
            lost += sum(restarting(stops, times, end_s=end_s).values()) / 10
        found[interval_s] = 1 - lost / end_s
        expected = interval_s / between_s / math.expm1((interval_s + cost_s) / between_s)
        assert found[interval_s] == pytest.approx(expected, abs=0.004)
    assert max(found, key=lambda interval_s: found[interval_s]) == 100.0

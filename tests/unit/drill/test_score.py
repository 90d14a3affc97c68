"""What a drill says about a fault, given what was caused and what the agents wrote."""

from dataclasses import replace
from typing import Any

import pytest

from lmres.drill.score import (
    BurstScore,
    InjectedFault,
    ObservedStep,
    ScoringRules,
    estimate_effectiveness,
    score_bursts,
    step_problems,
)
from tests.support.messages import mentions

THREE = ScoringRules(ranks=3)
Event = dict[str, Any]


def planted(kind: str, at_s: float = 100, node: str = "b", rank: int | None = 1, burst: int = 0) -> InjectedFault:
    return InjectedFault(kind=kind, node=node, rank=rank, at_s=at_s, burst=burst)


def reported(
    time: float, failure_class: str, *suspects: tuple[str, int | None], weight: str = "primary", generation: int = 1
) -> Event:
    return {
        "time": time,
        "event": "fault_detected",
        "generation": generation,
        "failure_class": failure_class,
        "suspects": [{"node_id": node, "rank": rank} for node, rank in suspects],
        "evidence": [{"weight": weight}],
        "detail": f"{failure_class} of {', '.join(map(str, suspects))}",
    }


def restart(time: float, generation: int, step: int) -> list[Event]:
    """A plan, its workers half a second later, and their first step another half later."""
    return [
        {"time": time, "event": "plan_committed", "generation": generation, "action": "restart"},
        {"time": time + 0.5, "event": "generation_started", "generation": generation},
        {"time": time + 1, "event": "training_resumed", "generation": generation, "step": step},
    ]


def steps(first: int, since_s: float, until_s: float, every_s: float = 0.5) -> list[ObservedStep]:
    count = int((until_s - since_s) / every_s)
    return [ObservedStep(at_s=since_s + n * every_s, number=first + n) for n in range(count)]


BEGIN = restart(0, 1, 1)


def one(fault: InjectedFault, events: list[Event], seen: list[ObservedStep], rules: ScoringRules = THREE) -> BurstScore:
    (found,) = score_bursts([fault], [*events, *BEGIN], seen, rules)
    return found


def test_a_killed_worker() -> None:
    before = steps(1, 1, 100)  # the last one is step 198, at 99.5 s
    events = [reported(100.2, "process_crash", ("b", 1)), reported(100.3, "unknown"), *restart(101, 2, 197)]
    found = one(planted("kill_worker"), events, [*before, *steps(197, 102, 110)])
    assert found.problems == () and found.recovered
    assert (found.step_s, found.pause_s, found.steps_lost) == (2, 2.5, 2)
    (fault,) = found.faults
    assert fault.reported_s == pytest.approx(0.2) and fault.class_right and fault.place_right


@pytest.mark.parametrize(
    ("report", "problem"),
    [
        ([], "not reported; expected: process_crash"),
        ([reported(101, "hang", ("b", 1))], "wrong failure class; expected: process_crash"),
        ([reported(101, "process_crash")], "not name b"),
        (
            [reported(101, "process_crash", ("b", 1)), reported(101, "hang", ("a", 0))],
            "false verdict: hang of ('a', 0)",
        ),
        (
            [reported(101, "hang", ("b", 0)), reported(101, "process_crash", ("b", 1))],
            "false verdict: hang of ('b', 0)",
        ),
    ],
)
def test_a_wrong_report(report: list[Event], problem: str) -> None:
    found = one(planted("kill_worker"), [*report, *restart(101, 2, 1)], steps(1, 1, 100))
    assert len(found.problems) == 1 and problem in found.problems[0]


def test_training_that_does_not_continue() -> None:
    crash = reported(100.2, "process_crash", ("b", 1))
    plan, started, _ = restart(101, 2, 190)
    for events in ([crash], [crash, plan, started]):
        found = one(planted("kill_worker"), events, steps(1, 1, 100))
        assert len(found.problems) == 1 and "not continue" in found.problems[0] and found.step_s is None


def test_a_second_restart_must_end_too() -> None:
    """Until then, the recovery is not over."""
    crash, second = reported(100.2, "process_crash", ("b", 1)), restart(105, 3, 190)
    events = [crash, *restart(101, 2, 190), second[0]]
    assert not one(planted("kill_worker"), events, []).recovered
    assert one(planted("kill_worker"), [*events, *second], []).recovered


def test_a_killed_vault_disturbs_nothing() -> None:
    vault = planted("kill_vault", rank=None)
    assert not one(vault, [], steps(1, 1, 101)).recovered, "no step since then"
    quiet = one(vault, [], steps(1, 1, 110))
    assert quiet.problems == () and quiet.step_s is None and quiet.steps_lost == 0
    assert quiet.faults[0].class_right is None
    restarted = one(vault, restart(101, 2, 190), steps(1, 1, 110))
    assert len(restarted.problems) == 1 and "restarted" in restarted.problems[0]


def test_a_drained_node_is_no_fault_but_replaced() -> None:
    drained = planted("drain", rank=None)
    assert one(drained, restart(101, 2, 199), []).problems == ()
    (problem,) = one(drained, [], steps(1, 1, 110)).problems
    assert "not continue" in problem


def test_a_straggler_that_is_only_reported() -> None:
    rules = ScoringRules(ranks=3, report_only_classes=frozenset({"straggler"}))
    assert not one(planted("slow"), [], steps(1, 1, 110), rules).recovered
    assert one(planted("slow"), [reported(104, "straggler", ("b", 1))], steps(1, 1, 110), rules).problems == ()


def test_two_ranks_can_not_tell_which_one_is_corrupt() -> None:
    events = [reported(101, "silent_corruption"), *restart(101, 2, 190)]
    assert one(planted("flip_bit"), events, [], ScoringRules(ranks=2)).problems == ()
    (problem,) = one(planted("flip_bit"), events, []).problems
    assert mentions(problem, "not name", "b")


def test_two_at_once_are_one_burst() -> None:
    """The killed node hides the killed worker, so only the recovery counts, and that no other node is blamed."""
    both = [planted("kill_worker"), planted("kill_node", 100.1, "a", None)]
    events = [*BEGIN, reported(101, "node_lost", ("a", None)), *restart(101, 2, 190)]
    (found,) = score_bursts(both, events, [], THREE)
    assert found.problems == ()
    assert [fault.reported_s is None for fault in found.faults] == [True, False]


def test_each_report_belongs_to_the_fault_before_it() -> None:
    faults = [planted("kill_worker"), planted("kill_node", 120, "a", None, burst=1)]
    events = [*BEGIN, reported(100.2, "process_crash", ("b", 1)), *restart(101, 2, 190)]
    events += [reported(121, "node_lost", ("a", None), generation=2), *restart(121, 3, 230)]
    first, second = score_bursts(faults, events, [], THREE)
    assert first.problems == second.problems == ()
    assert second.faults[0].reported_s == 1


def test_an_abort_accuses_no_rank() -> None:
    """The backend may abort a rank because of another one."""
    abort = reported(100.1, "process_crash", ("a", 0), weight="ambiguous")
    events = [abort, reported(100.2, "collective_desync", ("b", 1)), *restart(101, 2, 190)]
    assert one(planted("skip_collective"), events, []).problems == ()


def test_an_agent_that_joins_later_repeats_old_reports() -> None:
    crash = reported(50, "process_crash", ("a", 0))
    old = [crash, *restart(51, 2, 100)]
    again = [{**event, "time": 103} for event in old if event["event"] in ("fault_detected", "plan_committed")]
    late = reported(103, "process_crash", ("c", 2))  # in the first generation
    assert one(planted("kill_standby", rank=None), [*old, *again, late], steps(1, 1, 110)).problems == ()


def test_effective_training_time() -> None:
    seen = [*steps(1, 1, 100), *steps(197, 102, 110)]
    events = [*BEGIN, reported(100.2, "process_crash", ("b", 1)), *restart(101, 2, 197)]
    found = estimate_effectiveness(score_bursts([planted("kill_worker")], events, seen, THREE), seen, faults_per_day=24)
    assert found is not None and found.lost_s_per_fault == 2.5 + 2 * 0.5
    assert found.fraction == pytest.approx(1 - 24 * 3.5 / 86_400)
    assert estimate_effectiveness([], seen, 1) is None


# -- mode: quorum -----------------------------------------------------------------------------------------------------

REPLICAS = ScoringRules(ranks=3, replica_nodes=1)
KILLED = replace(planted("kill_worker"), slot=1)
CRASH = {**reported(100.2, "process_crash", ("b", 1)), "replica": 1}


def comeback(time: float, generation: int, step: int, replica: int) -> list[Event]:
    plan, *others = ({**event, "replica": replica} for event in restart(time, generation, step))
    return [{**plan, "replicas": [{"replica": replica}]}, *others]


def test_a_replica_comes_back_while_the_others_go_on() -> None:
    """The report is of generation 1, although another replica has had a plan since."""
    events = [*comeback(50, 2, 101, replica=0), CRASH, *comeback(101, 3, 202, replica=1)]
    found = one(KILLED, events, [*steps(1, 1, 100), *steps(199, 100.25, 110)], REPLICAS)
    assert (found.problems, found.step_s, found.pause_s, found.steps_lost) == ((), 2, 0.75, 0)


def test_a_healthy_replica_must_not_restart() -> None:
    events = [CRASH, *comeback(101, 2, 202, replica=0)]
    assert not one(KILLED, events, steps(1, 1, 120), REPLICAS).recovered
    (problem,) = one(KILLED, [*events, *comeback(103, 3, 206, replica=1)], steps(1, 1, 120), REPLICAS).problems
    assert mentions(problem, "replica 0", "restarted")


def test_a_nan_restarts_all_replicas() -> None:
    events = [{**CRASH, "failure_class": "bad_numbers"}, *comeback(101, 2, 190, 0), *comeback(101.1, 3, 190, 1)]
    assert one(replace(KILLED, kind="nan"), events, steps(1, 1, 120), REPLICAS).problems == ()


def test_each_replica_that_was_hit_must_come_back() -> None:
    both = [KILLED, replace(planted("stop_agent", 100.1, "a", None), slot=0)]
    first, second = [*BEGIN, CRASH, *comeback(101, 2, 202, replica=1)], comeback(105, 3, 210, replica=0)
    assert not score_bursts(both, first, steps(1, 1, 104), REPLICAS)[0].recovered
    assert not score_bursts(both, [*first, second[0]], steps(1, 1, 130), REPLICAS)[0].recovered
    assert score_bursts(both, [*first, *second], steps(1, 1, 108), REPLICAS)[0].problems == ()


def worker(pid: int, first: int, digests: str, late_s: float = 0) -> list[ObservedStep]:
    """A step each second, with one letter as its digest."""
    return [ObservedStep(at_s=n + late_s, number=n, pid=pid, digest=each) for n, each in enumerate(digests, first)]


@pytest.mark.parametrize(
    ("seen", "problem"),
    [
        (worker(1, 1, "abcdef") + worker(2, 1, "abX") + worker(3, 5, "ef"), None),  # lost within its last step
        (worker(1, 1, "abcd") + worker(2, 1, "abcd") + worker(3, 2, "wxyz", 9) + worker(4, 2, "wxyz", 9), None),
        (worker(1, 1, "abcdef") + worker(9, 1, "abXY") + worker(3, 6, "f"), None),  # after the flip
        (worker(1, 1, "abcdef") + worker(9, 1, "aXYZ") + worker(3, 6, "f"), "different states after step 2"),
        (worker(1, 1, "abcdef") + worker(2, 1, "ab") + worker(3, 5, "eX"), "different states after step 6"),
        (worker(1, 1, "abcdef") + worker(2, 1, "ab") + worker(2, 4, "def"), "from step 2 to step 4"),
        (worker(1, 1, "ab") + worker(2, 4, "def") + worker(3, 4, "def"), "step 3"),
        (worker(1, 1, "abcdef") + worker(2, 1, "ab"), "1 of 2 ranks"),
    ],
)
def test_the_steps_of_replicas(seen: list[ObservedStep], problem: str | None) -> None:
    found = list(step_problems(seen, [replace(planted("flip_bit", 2.5), pid=9)], ranks=2))
    assert len(found) == (problem is not None) and (problem or "") in "".join(found)

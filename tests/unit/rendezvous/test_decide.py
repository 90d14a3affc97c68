"""Single rules of ``decide``. Complete recoveries with their reasons are under ``tests/golden``."""

from dataclasses import replace

from lmres.rendezvous.protocol.plan import Cause
from lmres.rendezvous.protocol.planner.decide import decide
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Wait
from lmres.rendezvous.protocol.records import Finished
from tests.golden.story import Story, started
from tests.support.messages import mentions


def unhealthy(story: Story, node: str) -> Cause:
    """Return a failure of the whole node."""
    return replace(story.cause(node, "node_unhealthy", "disk is full"), rank=None, local_rank=None)


def test_there_is_no_decision_without_a_configuration() -> None:
    story = Story()
    story.view.stored.clear()
    assert isinstance(story.decides(), Wait)


def test_on_one_host_the_first_to_register_are_active() -> None:
    story = Story(min_nodes=2).joins("c", "a", "b", host="one")
    plan = story.commits()
    assert plan.active_map() == {"0": "c", "1": "a"}
    assert plan.standby == ("b",)


def test_a_finished_run_decides_nothing() -> None:
    story = started(standbys="c").goes("a").ends("succeeded")
    assert isinstance(story.decides(), Wait)


def test_success_needs_the_incarnations_of_the_plan() -> None:
    story = started()
    story.succeeds("a", "b")
    assert isinstance(story.decides(), Finished)
    other = started()
    other.joins("b")  # the agent was started anew: what the new one says is not about the plan's node
    other.succeeds("a", "b")
    assert not isinstance(other.decides(), Finished)


def test_only_the_first_cause_is_charged() -> None:
    story = started()
    story.exits("a", -9, step=3).exits("b", -9, step=3)
    assert story.commits().charged == ("a",)


def test_old_strikes_are_forgotten_on_the_clock_of_the_run() -> None:
    story = started(standbys="c", strikes_window_s=60.0)
    story.exits("b", -9, step=3).commits(generation_ms=1_000)
    plan = story.forms().exits("b", -9, step=9).commits(generation_ms=61_001)
    assert plan.run_ms == 62_001
    assert len(plan.strikes) == 1
    assert plan.action == "restart"


def test_a_drained_node_must_send_a_heartbeat_too() -> None:
    story = started(nodes="abc", standbys="d").operator("drain", "c").exits("a", 1)
    story.waits(unconfirmed=frozenset("c"))


def test_a_primary_witness_need_not_wait() -> None:
    story = started(nodes="abc").exits("a", -9)
    assert story.commits(unconfirmed=frozenset("bc")).charged == ("a",)


def test_ambiguous_exits_on_two_nodes_are_not_clear() -> None:
    story = started(standbys="c", node_strikes=1).exits("a", 1, step=3).exits("b", 1, step=3)
    plan = story.commits()
    assert plan.verdict == "inconclusive"
    assert plan.strikes == ()
    assert plan.quarantined == ()


def test_an_unfit_node_is_replaced_at_once_and_quarantined() -> None:
    story = started(standbys="c")
    story.sees("a", unhealthy(story, "a"), weight="primary", fit=False)
    plan = story.commits()
    assert plan.active_map() == {"0": "c", "1": "b"}
    assert [q.node_id for q in plan.quarantined] == ["a"]
    assert plan.charged == ()


def test_a_kill_after_an_exit_on_the_same_host_is_not_the_cause() -> None:
    story = started(standbys="c", node_strikes=1)
    story.exits("a", 3, step=4, at_ms=1000, boot="same").exits("b", -9, step=4, at_ms=1010, boot="same")
    plan = story.commits()
    assert plan.cause is not None and (plan.cause.node_id, plan.cause.exit_status) == ("a", 3)
    assert "b" not in {q.node_id for q in plan.quarantined}


def test_an_exit_after_a_kill_on_the_same_host_is_not_the_cause() -> None:
    story = started().exits("a", 1, step=4, at_ms=1010, boot="same").exits("b", -9, step=4, at_ms=1000, boot="same")
    cause = story.commits().cause
    assert cause is not None and cause.node_id == "b"


def test_a_node_that_reports_itself_unfit_and_leaves_is_quarantined() -> None:
    """A node leaves if its old workers can not be killed. They may still use its GPUs."""
    story = started(standbys="c").exits("a", -9, step=4)
    story.commits()
    story.sees("b", unhealthy(story, "b"), weight="primary", fit=False)
    plan = story.goes("b", how="left").commits()
    assert plan.active_map() == {"0": "a", "1": "c"}
    assert [q.node_id for q in plan.quarantined] == ["b"]


def test_the_quarantine_of_a_preempted_node_names_its_strikes() -> None:
    story = started(standbys="c", node_strikes=1).told_to_end("a").exits("a", -9, step=4)
    (quarantined,) = story.commits(leaving="pause").quarantined
    assert mentions(quarantined.reason, "SIGTERM", "recovery.node_strikes")


def test_hard_vacancies_are_filled_before_soft_ones() -> None:
    story = started(nodes="abc", standbys="d").operator("drain", "a").goes("c")
    plan = story.commits()
    assert plan.active_map() == {"0": "a", "1": "b", "2": "d"}
    assert mentions(plan.reason, "a keeps its place", "no standby")


def test_a_node_never_holds_two_slots() -> None:
    story = started(nodes="ab")
    story.goes("a").joins("a")
    assert story.commits().active_map() == {"0": "a", "1": "b"}


def test_a_dismissed_node_is_no_standby_until_it_registers_again() -> None:
    story = Story(min_nodes=2).joins("a", "b", "c")
    story.commits()
    story.forms(restarts_left={"b": 0}).exits("b", -9, step=1)
    assert story.commits().dismissed.keys() == {"b"}
    story.forms().goes("a")
    story.waits()
    story.joins("b")
    assert story.commits().active_map() == {"0": "b", "1": "c"}


def test_a_streak_is_broken_by_another_failure() -> None:
    story = started(no_progress_limit=2)
    story.raises("a", "ValueError", "x", step=5).commits()
    story.forms().raises("a", "KeyError", "y", step=5).commits()
    plan = story.forms().raises("a", "ValueError", "x", step=5).commits()
    assert plan.action == "restart"
    assert plan.streak.count == 1


def test_a_replica_that_begins_again_with_the_others_is_not_charged_unless_that_repeats() -> None:
    story, lost = started(), "lmres.quorum.epoch.StateLost"
    first = story.raises("a", "ValueError", "x", step=5).commits()
    plan = story.forms().raises("a", lost, "no replica is left").commits()
    assert (plan.streak, plan.charged) == (first.streak, ())
    assert story.forms().raises("a", lost, "no replica is left").commits().charged == ("a",)


def test_failures_that_differ_only_in_numbers_are_the_same() -> None:
    story = started(no_progress_limit=2)
    story.raises("a", "RuntimeError", "DataLoader worker (pid 4711) died", step=5).commits()
    plan = story.forms().raises("a", "RuntimeError", "DataLoader worker (pid 4712) died", step=5).commits()
    assert (plan.action, plan.exit_code) == ("stop", 76)


def test_a_kill_signal_at_an_unknown_step_is_no_repetition() -> None:
    story = started(no_progress_limit=2, node_strikes=9)
    for _ in range(4):
        assert story.exits("a", -9).commits().action == "restart"
        story.forms()


def test_readmission_older_than_the_quarantine_does_not_count() -> None:
    story = started(standbys="c", node_strikes=1)
    story.operator("readmit", "b")
    story.exits("b", -9, step=1).commits()
    assert story.view.quarantine_reason("b") is not None


def test_stop_request_wins_over_a_failure() -> None:
    story = started(standbys="c").goes("a").operator_stops()
    plan = story.commits()
    assert (plan.action, plan.exit_code) == ("stop", 77)


def test_the_same_records_give_the_same_plan_id() -> None:
    first = started(standbys="c").goes("a").commits()
    again = started(standbys="c").goes("a").commits()
    assert first == again
    assert first.plan_id.startswith("g2-")


def test_observed_nodes_that_are_not_members_are_ignored() -> None:
    story = started()
    observed = ClockObservations(unconfirmed=frozenset({"x"}), silent=frozenset({"y"}), late=frozenset({"z"}))
    assert isinstance(decide(story.view, story.policy, observed), Wait)


def test_a_node_that_is_late_freezes_nothing_while_it_may_still_become_ready() -> None:
    story = started(checkpointing=True)
    story.exits("a", -9, step=7).holds("a", "0@7/1").holds("b", "1@7/1").commits()
    assert not story.waits(late=frozenset("b")).freeze
    story.joins("c")
    assert story.waits(late=frozenset("b")).freeze


def test_a_lost_node_freezes_the_others_even_if_no_standby_is_there() -> None:
    story = started(checkpointing=True).goes("a")
    assert story.waits().unreported == ("b",)
    story.holds("b", "0@7/1", "1@7/1")
    wait = story.waits()
    assert wait.for_standby and wait.freeze


def test_without_kept_states_the_decision_waits_for_no_report() -> None:
    plan = started().exits("a", -9, step=7).commits()
    assert (plan.recovery_step, plan.recovery_source, plan.trust) == (0, {"0": "none", "1": "none"}, "none")


def test_origins_are_higher_than_those_of_an_earlier_run() -> None:
    story = Story(min_nodes=2, checkpointing=True).joins("a", "b")
    story.holds("a", files="0@100/9 1@100/9").holds("b")
    assert story.commits().origin == 10
    story.forms().exits("a", -9, step=101).holds("a", "0@101/10").holds("b", "1@101/10")
    plan = story.commits()
    assert (plan.generation, plan.origin, plan.recovery_origin) == (2, 11, 10)


def test_a_silent_standby_must_report_if_the_plan_uses_it() -> None:
    story = started(standbys="c", checkpointing=True).goes("b")
    story.holds("a", "0@7/1", "1@7/1")
    assert story.waits(silent=frozenset("c")).unreported == ("c",)


def test_no_run_ends_while_a_silent_standby_may_have_the_state() -> None:
    story = started(standbys="cd", checkpointing=True).goes("b")
    story.holds("a", "0@7/1").holds("c")
    assert story.waits(silent=frozenset("d")).unreported == ("d",)
    story.holds("d", "1@7/1")
    assert story.commits().recovery_step == 7


def test_the_start_waits_for_silent_nodes() -> None:
    story = Story(min_nodes=2, checkpointing=True).joins("a", "b").holds("a")
    assert story.waits(silent=frozenset("b")).unreported == ("b",)

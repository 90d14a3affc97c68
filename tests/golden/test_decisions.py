"""Transcripts of decisions: the records, the plan, the reason. Reviewed as text, under ``decisions/``."""

from lmres.rendezvous.protocol.plan import Plan
from tests.golden.story import Golden, Story, started

LOST = ("torch.distributed.DistBackendError", "Connection closed by peer [10.0.0.98]:41234")


def _raises_thrice(story: Story, node: str, *exception: str, step: int, **observed: int) -> None:
    """The same failure ends three generations."""
    story.raises(node, *exception, step=step).commits(**observed)
    for _ in range(2):
        story.forms().raises(node, *exception, step=step).commits(**observed)


ECC_ERROR = "CUDA error: uncorrectable ECC error encountered"


def test_start(golden: Golden) -> None:
    story = golden(Story(min_nodes=3))
    story.joins("a", "b").waits()
    story.joins("c", "d").commits()
    story.waits()


def test_killed_worker_restarts_in_place(golden: Golden) -> None:
    golden(started(standbys="c")).exits("b", -9, step=7).commits()


def test_second_strike_moves_the_slot(golden: Golden) -> None:
    story = golden(started(standbys="c"))
    story.exits("b", -9, step=7).commits()
    story.forms().exits("b", -11, step=9).commits()


def test_second_strike_without_standby_keeps_the_slot(golden: Golden) -> None:
    story = golden(started())
    story.exits("b", -9, step=7).commits()
    story.forms().exits("b", -11, step=9).commits()


def test_lost_node_is_replaced(golden: Golden) -> None:
    golden(started(standbys="c")).goes("a").commits()


def test_two_lost_nodes_one_plan(golden: Golden) -> None:
    golden(started(nodes="abc", standbys="de")).goes("a").goes("c").commits()


def test_lost_node_waits_for_a_standby(golden: Golden) -> None:
    story = golden(started())
    story.goes("a").waits()
    story.joins("c").commits()


def test_lost_node_waited_too_long(golden: Golden) -> None:
    story = golden(started())
    story.goes("a").waits()
    story.commits(wait_over=True)


def test_lost_node_and_no_standby_fails(golden: Golden) -> None:
    golden(started(on_no_standby="fail")).goes("a").commits()


def test_lost_node_and_no_standby_shrinks(golden: Golden) -> None:
    story = golden(started(nodes="abd", checkpointing=True, on_no_standby="shrink"))
    story.goes("a").holds("b", "0@7/1", "1@7/1").holds("d", "1@7/1", "2@7/1").commits()
    story.forms().exits("d", -9)
    story.holds("b", "0@7/1", "1@7/1").holds(
        "d", "1@7/1", "2@7/1"
    ).commits()  # the old group's state is still the newest
    story.forms().exits("d", -9, step=9)
    story.holds("b", "0@8/3", nodes=2).holds("d", "1@8/3", nodes=2).commits()


def test_told_to_leave(golden: Golden) -> None:
    golden(started(standbys="c")).goes("a", how="left", planned=True).commits()


def test_drained_by_the_operator(golden: Golden) -> None:
    story = golden(started(standbys="c"))
    story.operator("drain", "b").commits()
    story.forms().waits()
    story.operator("readmit", "b").waits()


def test_drained_without_standby_trains_on(golden: Golden) -> None:
    story = golden(started())
    story.operator("drain", "b").waits()
    story.joins("c").commits()


def test_standby_lost_is_no_reason(golden: Golden) -> None:
    story = golden(started(standbys="cd"))
    story.goes("c").waits()
    story.joins("e").waits()


def test_first_cause_before_its_consequence(golden: Golden) -> None:
    story = golden(started(standbys="c"))
    story.raises("a", *LOST, step=12, at_ms=10)
    story.raises("b", "ValueError", "loss is nan", step=12, at_ms=0)
    story.commits()


def test_on_one_host_its_clock_decides(golden: Golden) -> None:
    story = golden(started())
    story.exits("a", -9, step=4, at_ms=1010, boot="same")
    story.exits("b", -9, step=4, at_ms=1000, boot="same")
    story.commits()


def test_only_broken_connections(golden: Golden) -> None:
    story = golden(started(nodes="abc", standbys="d"))
    story.raises("a", *LOST, step=5)
    story.waits(unconfirmed=frozenset("bc"))
    story.raises("b", *LOST, step=5)
    story.waits(unconfirmed=frozenset("c"))
    story.commits()


def test_broken_connections_and_then_the_loss(golden: Golden) -> None:
    story = golden(started(nodes="abc", standbys="d"))
    story.raises("a", *LOST, step=5)
    story.waits(unconfirmed=frozenset("c"))
    story.goes("c").commits(unconfirmed=frozenset("c"))


def test_broken_connections_again_and_again(golden: Golden) -> None:
    story = golden(started())
    for port in (41234, 50001):
        story.raises("a", LOST[0], f"Connection closed by peer [10.0.0.98]:{port}", step=5).commits()
        story.forms()
    story.raises("b", "RuntimeError", "Broken pipe", step=5).commits()


def test_errors_of_the_network_again_and_again(golden: Golden) -> None:
    story = golden(started())
    for message in ("ncclSystemError", "Application timeout caused pair closure", "connectFullMesh failed"):
        story.raises("a", "RuntimeError", message, step=5).commits()
        story.forms()
    story.raises("b", "RuntimeError", "ncclRemoteError").commits(generation_ms=600_000)


def test_a_server_of_the_program_refuses_again_and_again(golden: Golden) -> None:
    _raises_thrice(golden(started()), "a", "ConnectionRefusedError", "[Errno 111] Connection refused", step=5)


def test_errors_of_the_network_at_one_late_step_without_a_state(golden: Golden) -> None:
    _raises_thrice(golden(started()), "a", "RuntimeError", "ncclSystemError", step=5000, generation_ms=400_000)


def test_exit_code_one_is_ambiguous(golden: Golden) -> None:
    story = golden(started(standbys="c"))
    story.exits("b", 1, step=3)
    story.waits(unconfirmed=frozenset("a"))
    story.commits()


def test_no_restarts_left_is_dismissed(golden: Golden) -> None:
    story = golden(Story(min_nodes=2))
    story.joins("a", "b", "c").commits()
    story.forms(restarts_left={"a": 0, "b": 0}).exits("b", -9, step=7).commits()
    story.forms(restarts_left={"a": 0, "c": 0}).waits()


def test_no_restarts_left_and_no_standby_stops(golden: Golden) -> None:
    story = golden(Story(min_nodes=2))
    story.joins("a", "b").commits()
    story.forms(restarts_left={"a": 0, "b": 0}).raises("b", "ValueError", "loss is nan", step=7).commits()
    story.waits()


def test_same_exception_at_the_same_step(golden: Golden) -> None:
    _raises_thrice(golden(started(standbys="c")), "b", "ValueError", "bad sample 17", step=41)


def test_same_exception_after_progress_goes_on(golden: Golden) -> None:
    story = golden(started())
    for step in (41, 42, 43, 44):
        story.raises("b", "ValueError", "bad sample", step=step).commits()
        story.forms()


def test_a_run_that_gains_one_step_with_each_restart_ends(golden: Golden) -> None:
    story = golden(started(no_progress_limit=2))
    for step in range(41, 45):
        story.raises("b", "ValueError", f"bad sample {step}", step=step).commits()
        story.forms()
    assert story.raises("b", "KeyError", "label", step=45).commits().exit_code == 76


def test_quick_attempts_take_as_long_as_cold_ones(golden: Golden) -> None:
    story, failure = golden(started()), {"step": 5, "cold_start_ms": 20_000}
    story.raises("b", "FileNotFoundError", "shard 7", **failure).commits(generation_ms=90_000)
    story.forms().raises("b", "FileNotFoundError", "shard 7", **failure).commits(generation_ms=500)
    story.forms().raises("b", "FileNotFoundError", "shard 7", **failure).commits(generation_ms=500)


def test_returning_node_keeps_its_slot(golden: Golden) -> None:
    story = golden(started())
    story.goes("b").waits()
    story.joins("c").decides()
    story.joins("b").commits()


def test_restarted_agent_takes_its_slot_back(golden: Golden) -> None:
    golden(started(standbys="c")).joins("b").commits()


def test_quarantined_until_readmitted(golden: Golden) -> None:
    story = golden(started(standbys="c", node_strikes=1))
    story.raises("b", "RuntimeError", ECC_ERROR, step=7).commits()
    story.forms().goes("a").waits()
    story.operator("readmit", "b").commits()


def test_quarantined_node_comes_back_new_and_stays_aside(golden: Golden) -> None:
    story = golden(started(standbys="c", node_strikes=1))
    story.raises("b", "RuntimeError", ECC_ERROR, step=7).commits()
    story.forms().goes("b").joins("b").goes("a").waits()


def test_one_node_two_detectors(golden: Golden) -> None:
    story = golden(started(standbys="cd"))
    story.exits("b", -9, step=7)
    story.goes("b").commits()
    story.forms().waits()


def test_late_crash_after_others_have_ended(golden: Golden) -> None:
    story = golden(started())
    story.succeeds("a").waits()
    story.exits("b", -9, step=7).commits()
    story.forms().succeeds("a", "b").decides()


def test_ended_node_may_leave(golden: Golden) -> None:
    story = golden(started())
    story.succeeds("a").goes("a", how="left", planned=True).waits()
    story.succeeds("b").decides()


def test_ended_node_left_and_the_other_is_drained(golden: Golden) -> None:
    story = golden(started())
    story.succeeds("a").goes("a", how="left", planned=True)
    story.operator("drain", "b").waits()


def test_operator_stops_the_run(golden: Golden) -> None:
    story = golden(started())
    story.operator_stops().commits()
    story.waits()


def test_operator_stops_before_the_start(golden: Golden) -> None:
    golden(Story(min_nodes=2)).joins("a").operator_stops().decides()


def test_late_node_is_unfit(golden: Golden) -> None:
    story = golden(started(standbys="c"))
    story.exits("a", -9, step=7).commits()
    story.decides(late=frozenset("b"))


def test_late_node_becomes_ready_after_all(golden: Golden) -> None:
    story = golden(started())
    story.exits("a", -9, step=7).commits()
    story.waits(late=frozenset("b"))
    story.forms().waits()


def test_silent_standby_comes_last(golden: Golden) -> None:
    golden(started(standbys="cd")).goes("a").commits(silent=frozenset("c"))


def test_garbage_instead_of_the_next_plan(golden: Golden) -> None:
    story = golden(started(standbys="c"))
    story.garbage(story.keys.key(Plan, 2), '{"record":"Plan","generation":2').waits()
    story.goes("b").commits()


def test_plan_of_another_generation_under_the_next_key(golden: Golden) -> None:
    story = golden(started(standbys="c"))
    other = story.view.stored[story.keys.key(Plan, 1)]
    story.put(story.keys.key(Plan, 2), other.record)
    story.lines.append("the plan of generation 1 stands under the key of generation 2")
    story.waits()


# -- which state the next generation goes on from ---------------------------------------------------------------------


def test_state_begins_at_the_start(golden: Golden) -> None:
    story = golden(Story(min_nodes=2, checkpointing=True))
    story.joins("a", "b").waits()
    story.holds("a").waits()
    story.holds("b", problem="too little memory: 8.0 GB are needed, 4.1 GB may be used").commits()


def test_state_restored_in_place(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    story.exits("b", -9, step=7).waits()
    story.holds("a", "0@6/1", "0@7/1").waits()
    story.holds("b", "1@6/1", "1@7/1").commits()


def test_state_from_a_peer_after_the_loss_of_a_node(golden: Golden) -> None:
    story = golden(started(standbys="c", checkpointing=True))
    story.goes("b").waits()
    story.holds("a", "0@7/1", "1@7/1").holds("c").commits()


def test_state_from_live_replicas(golden: Golden) -> None:
    story = golden(started(standbys="c", checkpointing=True))
    story.goes("b")
    story.holds("a", "0@7/1", "1@7/1+own", ddp=True).holds("c").commits()


def test_state_of_an_older_common_step(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    story.exits("b", -9, step=7)
    story.holds("a", "0@6/1", "0@7/1").holds("b", "1@6/1").commits()


def test_state_never_mixes_origins(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    story.exits("b", -9, step=7).holds("a", "0@6/1", "0@7/1").holds("b", "1@6/1", "1@7/1").commits()
    story.forms().exits("b", -9, step=8)
    story.holds("a", "0@7/1", "0@8/1").holds("b", "1@7/1", "1@8/2").commits()


def test_state_only_in_files(golden: Golden) -> None:
    story = golden(started(nodes="ab", standbys="cd", checkpointing=True))
    story.goes("a").goes("b")
    story.holds("c", files="0@100/1 1@100/1").holds("d", files="0@100/1 1@100/1").commits()


def test_state_found_in_files_by_a_new_run(golden: Golden) -> None:
    story = golden(Story(min_nodes=2, checkpointing=True))
    story.joins("a", "b").holds("a", files="0@100/3 1@100/3").holds("b", files="0@100/3 1@100/3").commits()


def test_state_of_an_earlier_run_in_pieces(golden: Golden) -> None:
    golden(Story(min_nodes=2, checkpointing=True)).joins("a", "b").holds("a", "0@100/3").holds("b").commits()


def test_state_lost(golden: Golden) -> None:
    story = golden(started(standbys="c", checkpointing=True))
    story.goes("b")
    story.holds("a", "0@6/1", "0@7/1").holds("c").commits()


def test_state_lost_in_all_vaults(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    story.exits("b", -9, step=7).holds("a", "0@7/1").holds("b", "1@7/1").commits()
    story.forms().exits("b", -9, step=9).holds("a").holds("b").commits()


def test_state_never_captured(golden: Golden) -> None:
    golden(started(checkpointing=True)).exits("b", -9, step=1).holds("a", "0@1/1", ever=False).holds("b").commits()


def test_state_banned(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    story.exits("b", -9, step=7).holds("a", "0@6/1", "0@7/1").holds("b", "1@6/1", "1@7/1").commits()
    story.forms().raises("b", "ValueError", "loss is nan", step=8).bans(7, 1)
    story.holds("a", "0@6/1", "0@7/1").holds("b", "1@6/1", "1@7/1").commits()


def test_state_not_finite(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    story.raises("b", "ValueError", "loss is nan", step=7)
    story.holds("a", "0@6/1", "0@7/1").holds("b", "1@6/1", "1@7/1", spoilt="1@7/1").commits()


def test_state_of_another_topology(golden: Golden) -> None:
    story = golden(Story(min_nodes=2, checkpointing=True, exact=True))
    files = "0@100/1 1@100/1 2@100/1 3@100/1"
    story.joins("a", "b").holds("a", files=files, nodes=4).holds("b", files=files, nodes=4).decides()


def test_state_told_too_late(golden: Golden) -> None:
    story = golden(started(standbys="c", checkpointing=True))
    story.exits("b", -9, step=7).holds("b", "0@6/1", "1@6/1").waits()
    story.waits(silent=frozenset("c"))
    story.commits(silent=frozenset("c"), holdings_overdue=frozenset("a"))


def test_state_told_by_an_earlier_incarnation(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    story.joins("b").holds("a", "0@7/1")
    story.holds("b", "1@7/1", incarnation="b.1").waits()
    story.holds("b", "1@7/1").commits()


def test_state_told_in_an_earlier_generation(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    story.exits("b", -9, step=7).holds("a", "0@7/1").holds("b", "1@7/1").commits()
    story.forms().exits("b", -9, step=9).waits()


def test_state_told_before_the_group_formed(golden: Golden) -> None:
    story = golden(started(standbys="c", checkpointing=True))
    story.exits("a", -9, step=7)
    story.holds("a", "0@7/1").holds("b", "1@7/1").holds("c").commits()
    story.holds("a", "0@7/1").holds("b", "1@7/1").holds("c")
    story.forms().exits("a", -9, step=12).waits()


def test_state_of_a_drained_node(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    story.operator("drain", "b").waits()
    story.joins("c").waits()
    story.stands("a", reach=7).stands("b", reach=6).waits()
    story.stands("b", 7).stands("a", 7).waits()
    story.holds("a", "0@7/1").holds("b", "1@7/1").holds("c").commits()


def test_state_of_a_drained_node_whose_workers_do_not_stand_still(golden: Golden) -> None:
    story = golden(started(standbys="c", checkpointing=True))
    story.operator("drain", "b").stands("a", reach=7).waits()
    story.waits(pause_overdue=True)
    story.holds("a", "0@6/1").holds("b", "1@6/1").holds("c").commits(pause_overdue=True)


def test_state_of_a_drained_node_whose_worker_is_not_protected(golden: Golden) -> None:
    story = golden(started(standbys="c", checkpointing=True))
    story.operator("drain", "b").stands("a", reach=7, problem="rank 0 is not protected").waits()
    story.holds("a", "0@6/1").holds("b", "1@6/1").holds("c").commits()


def test_state_of_a_drained_node_that_fails_meanwhile(golden: Golden) -> None:
    story = golden(started(standbys="c", checkpointing=True))
    story.operator("drain", "b").stands("a", 7).stands("b", reach=7).waits()
    story.exits("a", -9, step=7).waits()
    story.holds("a", "0@7/1").holds("b", "1@6/1").holds("a", "0@7/1", "0@6/1").holds("c").commits()


def test_state_of_a_drained_node_that_is_readmitted_meanwhile(golden: Golden) -> None:
    story = golden(started(standbys="c", checkpointing=True))
    story.operator("drain", "b").stands("a", reach=7).waits()
    story.operator("readmit", "b").waits()


def test_state_advances_and_the_failure_is_another(golden: Golden) -> None:
    story = golden(started(checkpointing=True, no_progress_limit=2))
    story.raises("b", "ValueError", "bad luck").holds("a", "0@7/1").holds("b", "1@7/1").commits(generation_ms=9000)
    story.forms().raises("b", "ValueError", "bad luck").holds("a", "0@9/2").holds("b", "1@9/2").commits()
    story.forms().raises("b", "ValueError", "bad luck").holds("a", "0@9/2").holds("b", "1@9/2").commits()


def test_state_is_restored_and_the_step_stays_too_large(golden: Golden) -> None:
    oom = ("torch.OutOfMemoryError", "CUDA out of memory")
    story = golden(started(checkpointing=True))
    story.raises("b", *oom, step=7).holds("a", "0@7/1").holds("b", "1@7/1").commits()
    story.forms().raises("b", *oom, step=7).holds("a", "0@7/1").holds("b", "1@7/1").commits()
    story.forms().raises("b", *oom, step=7).holds("a", "0@7/1").holds("b", "1@7/1").commits()


def test_kills_for_memory_are_the_same_failure_whatever_lmres_held(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    for held in (330, 170):
        cause = story.cause(
            "b", "out_of_memory", f"killed by the kernel (lmres held {held} MB)", exit_status=-9, step=7
        )
        plan = story.sees("b", cause, weight="primary").holds("a", "0@6/1").holds("b", "1@6/1").commits()
        story.forms()
    assert plan.streak.count == 2

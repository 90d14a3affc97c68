"""Transcripts of decisions after alarms, sick hosts and what detectors have found: as in ``test_decisions``."""

from dataclasses import replace

import pytest

from tests.golden import story as stories
from tests.golden.story import Golden, Story, watched

LOST = ("torch.distributed.DistBackendError", "Connection closed by peer [10.0.0.98]:41234")


def test_hang_of_a_stopped_worker(golden: Golden) -> None:
    story = golden(watched(nodes="abc", standbys="d"))
    story.looks("a", alarm=True).waits()
    story.looks("b", entered=9, phase="user", state="T").waits()
    story.looks("c").commits()


def test_hang_is_named_in_the_plan_of_a_stop(golden: Golden) -> None:
    story = golden(watched(nodes="abc", standbys="d"))
    assert story.looks("a", alarm=True).operator_stops().waits().uninspected == ("b", "c")
    plan = story.looks("b", entered=9, phase="loader").looks("c").commits()
    assert (plan.action, plan.exit_code, plan.failure_class, plan.cause and plan.cause.rank) == ("stop", 77, "hang", 1)


def test_hang_again_moves_the_slot(golden: Golden) -> None:
    story = golden(watched(nodes="abc", standbys="d"))
    story.looks("a", alarm=True).looks("b", entered=9, phase="loader").looks("c").commits()
    story.forms()
    story.looks("a", alarm=True, step=12).looks("b", entered=9, phase="loader", step=12).looks("c", step=12).commits()


def test_hang_of_a_gpu_while_another_rank_logs(golden: Golden) -> None:
    story = golden(watched(standbys="d"))
    for step in (7, 12):
        story.looks("a", alarm=True, phase="user", step=step, gpu=("waits", 10))
        story.looks("b", entered=30, step=step, gpu=("works", 9)).commits()
        story.forms()


def test_hang_of_a_gpu_ends_with_the_watchdog_of_another_rank(golden: Golden) -> None:
    story = golden(watched(standbys="d"))
    story.exits("a", -6, step=7).waits()
    story.looks("a", state="Z", quiet_ms=2500, gpu=("waits", 10))
    story.looks("b", entered=30, quiet_ms=2400, gpu=("works", 9)).commits()


def test_hang_of_the_network_ends_with_a_watchdog(golden: Golden) -> None:
    story = golden(watched(standbys="d"))
    story.exits("a", -6, step=7)
    story.looks("a", state="Z", quiet_ms=2500, gpu=("waits", 10))
    story.looks("b", entered=30, quiet_ms=2400, gpu=("waits", 10)).commits()


def test_exit_while_a_gpu_waits_is_no_hang(golden: Golden) -> None:
    story = golden(watched(standbys="d"))
    story.exits("a", 1, step=7)
    story.looks("a", state="Z", quiet_ms=2500, gpu=("waits", 10))
    story.looks("b", entered=9, phase="checkpoint_io", quiet_ms=2400, gpu=("idle", 9)).commits()


def test_hang_of_everybody_blames_nobody(golden: Golden) -> None:
    golden(watched(nodes="abc", standbys="d")).looks("a", alarm=True).looks("b", alarm=True).looks("c").commits()


def test_hang_and_one_does_not_tell(golden: Golden) -> None:
    story = golden(watched(nodes="abc", standbys="d"))
    story.looks("a", alarm=True).looks("b").waits()
    story.commits(inspections_overdue=frozenset("c"))


def test_hang_alarm_is_withdrawn(golden: Golden) -> None:
    story = golden(watched(nodes="abc"))
    story.looks("a", alarm=True).waits()
    story.looks("b").looks("a", quiet_ms=10).waits()
    story.looks("c", quiet_ms=20).waits()


def test_hang_second_alarm_is_not_judged_by_what_was_seen_before(golden: Golden) -> None:
    story = golden(watched(nodes="abc", standbys="d"))
    story.looks("a", alarm=True).looks("b", entered=9, phase="user").looks("c").looks("a", quiet_ms=10).waits()
    story.looks("a", alarm=True, entered=30, step=17).waits()
    story.looks("c", entered=30, step=17).commits(inspections_overdue=frozenset("b"))


def test_hang_alarm_of_one_that_ended_well(golden: Golden) -> None:
    story = golden(watched(nodes="abc"))
    story.looks("a", alarm=True, entered=9, phase="user").waits()
    story.succeeds("a").looks("b").looks("c").waits()


def test_desync_is_asked_for_anew_after_an_old_look(golden: Golden) -> None:
    story = golden(watched(nodes="abc"))
    story.looks("a", alarm=True).looks("b").looks("c").looks("a", quiet_ms=10).waits()
    story.raises("a", *LOST, step=17).waits()


def test_hang_and_then_the_crash_that_caused_it(golden: Golden) -> None:
    story = golden(watched(nodes="abc"))
    story.looks("a", alarm=True).waits()
    story.exits("b", -9, step=7).commits()


def test_hang_of_one_that_may_be_slow(golden: Golden) -> None:
    story = golden(watched(nodes="abc"))
    story.looks("a", alarm=True).looks("b", entered=9, phase="checkpoint_io", quiet_ms=500).looks("c").waits()


def test_hang_with_state(golden: Golden) -> None:
    story = golden(watched(nodes="abc", standbys="d", checkpointing=True))
    story.looks("a", alarm=True).looks("b", entered=9, phase="user", state="T").looks("c").waits()
    story.holds("a", "0@7/1").holds("b", "1@7/1").holds("c", "2@7/1").holds("d").commits()


def test_desync_behind_a_broken_connection(golden: Golden) -> None:
    story = golden(watched(nodes="abc", standbys="d"))
    story.raises("a", *LOST, step=7).waits()
    story.looks("a").looks("b", shape="float32[9]").looks("c").commits()


def test_desync_of_two_is_inconclusive(golden: Golden) -> None:
    golden(watched()).exits("a", -6, step=7).looks("a").looks("b", shape="float32[9]").commits()


def test_broken_connection_without_desync(golden: Golden) -> None:
    golden(watched()).exits("b", 1, step=7).looks("a").looks("b").commits()


def test_unhealthy_node_is_replaced(golden: Golden) -> None:
    golden(watched(standbys="c")).health("b", "the command said: NVLink down").commits()


def test_unhealthy_node_without_standby_trains_on(golden: Golden) -> None:
    story = golden(watched())
    story.health("b", "disk: 40 MB free").waits()
    story.health("b").waits()


def test_unhealthy_standby_is_not_chosen(golden: Golden) -> None:
    golden(watched(standbys="cd")).health("c", "ECC errors").goes("b").commits()


def test_unhealthy_before_the_start(golden: Golden) -> None:
    story = golden(Story())
    story.joins("a", "b").health("a", "no link").waits()
    story.joins("c").commits()


def test_unhealthy_nodes_are_better_than_none(golden: Golden) -> None:
    story = golden(Story())
    story.joins("a", "b").health("a", "no link").waits()
    story.commits(healthy_overdue=True)


def test_straggler_is_reported(golden: Golden) -> None:
    story = golden(watched(nodes="abc", standbys="d"))
    story.finds("a", "straggler", "b", "2.1 times slower in its loader", reaction="report").waits()


def test_straggler_is_replaced(golden: Golden) -> None:
    story = golden(watched(nodes="abc", standbys="d"))
    story.finds("a", "straggler", "b", "2.1 times slower in compute", reaction="replace").commits()


def test_corruption_is_evicted_and_rolled_back(golden: Golden) -> None:
    story = golden(watched(nodes="abc", standbys="d", checkpointing=True))
    story.finds("a", "silent_corruption", "b", "its parameters differ at step 9", evict=True, trusted=(8, 1))
    for slot, node in enumerate("abc"):
        story.holds(node, f"{slot}@8/1", f"{slot}@9/1", ddp=True)
    story.holds("d", "1@8/1", "1@9/1", ddp=True).commits()


def test_corruption_of_one_of_two_evicts_nobody(golden: Golden) -> None:
    story = golden(watched(standbys="c", checkpointing=True))
    story.finds("a", "silent_corruption", None, "ranks 0 and 1 differ at step 9", attributed=False, trusted=(8, 1))
    story.holds("a", "0@8/1", "0@9/1").holds("b", "1@8/1", "1@9/1").holds("c").commits()


def test_corruption_and_nothing_is_trusted(golden: Golden) -> None:
    story = golden(watched(nodes="abc", checkpointing=True))
    story.finds("a", "silent_corruption", "b", "its computation differs", evict=True)
    for slot, node in enumerate("abc"):
        story.holds(node, f"{slot}@8/1")
    story.commits()


def test_corruption_and_the_trusted_state_is_gone(golden: Golden) -> None:
    story = golden(watched(nodes="ab", checkpointing=True))
    story.finds("a", "silent_corruption", "b", "its computation differs", trusted=(4, 1))
    story.holds("a", "0@4/1", "0@9/1").holds("b", "1@9/1").commits()


def test_corruption_of_a_long_training_without_a_trusted_state_ends_the_run(golden: Golden) -> None:
    story = golden(watched(nodes="ab", checkpointing=True))
    story.finds("a", "silent_corruption", "b", "its computation differs")
    plan = story.holds("a", "0@9/1").holds("b", "1@9/1").commits(generation_ms=7_200_000)
    assert (plan.action, plan.set_aside) == ("stop", (9, 1))


def test_corruption_without_a_trusted_state_returns_to_the_programs_checkpoint(golden: Golden) -> None:
    story = golden(watched(nodes="ab", checkpointing=True)).has_own_checkpoint("saved")
    story.finds("a", "silent_corruption", "b", "its computation differs")
    plan = story.holds("a", "0@9/1").holds("b", "1@9/1").commits(generation_ms=7_200_000)
    assert (plan.action, plan.recovery_step, plan.set_aside) == ("restart", 0, (9, 1))


def corrupts_without_a_standby(story: Story, node: str = "b") -> Story:
    """Let a node compute wrong results once, and keep its slot."""
    story.finds("a", "silent_corruption", node, "its parameters differ", evict=True, trusted=(8, 1))
    for slot, name in enumerate("abc"):
        story.holds(name, f"{slot}@8/1", f"{slot}@9/1", ddp=True)
    story.commits()
    return story.forms()


def corrupts_again(story: Story, node: str = "b", **evidence: object) -> Story:
    story.finds("a", "silent_corruption", node, "its parameters differ", **evidence)
    for slot, name in enumerate("abc"):
        story.holds(name, f"{slot}@20/2", f"{slot}@21/2", ddp=True)
    return story


def test_a_second_corruption_waits_for_a_standby(golden: Golden) -> None:
    story = corrupts_without_a_standby(golden(watched(nodes="abc", checkpointing=True)))
    corrupts_again(story, evict=True, trusted=(20, 2)).waits()
    plan = story.joins("d").holds("d").commits()
    assert (plan.action, plan.recovery_step, plan.corrupt_nodes) == ("replace", 20, None)


@pytest.mark.parametrize(
    ("evidence", "step", "code"),
    [({"evict": True, "trusted": (20, 2)}, 20, 75), ({"reaction": "replace"}, 21, 75), ({"evict": True}, 21, 1)],
    ids=["outvoted", "blamed after a repetition", "nothing is trusted"],
)
def test_a_second_corruption_ends_the_run_if_no_standby_joins(evidence: dict, step: int, code: int) -> None:
    story = corrupts_without_a_standby(watched(nodes="abc", checkpointing=True, directory="/files"))
    corrupts_again(story, **evidence).waits()
    plan = story.commits(wait_over=True)
    assert (plan.action, plan.recovery_step, plan.exit_code) == ("stop", step, code)
    assert ("may be corrupt" in plan.reason) == (code == 1)


def test_corruptions_count_for_each_node_and_across_other_failures() -> None:
    story = corrupts_without_a_standby(watched(nodes="abc", checkpointing=True))
    plan = corrupts_again(story, "c", evict=True, trusted=(20, 2)).commits()
    assert (plan.action, plan.corrupt_nodes) == ("restart", ("b", "c"))
    story.forms().exits("a", -9, step=30)
    for slot, name in enumerate("abc"):
        story.holds(name, f"{slot}@29/3", ddp=True)
    assert story.commits(generation_ms=7_200_000).corrupt_nodes == ("b", "c")


def test_corruption_in_files_is_not_taken_later(golden: Golden) -> None:
    story = golden(watched(nodes="ab", checkpointing=True))
    story.finds("a", "silent_corruption", "b", "its parameters differ", evict=True, trusted=(8, 1))
    story.holds("a", "0@8/1", "0@9/1", files="0@9/1 1@9/1").holds("b", "1@8/1", "1@9/1").commits()
    story.forms()
    story.exits("b", -9, step=8)
    story.holds("a", "0@8/1", files="0@9/1 1@9/1").holds("b", "1@8/1", files="0@9/1 1@9/1").commits()


def test_corruption_from_the_start_and_then_a_crash(golden: Golden) -> None:
    story = golden(watched(nodes="ab", checkpointing=True))
    story.finds("a", "silent_corruption", "b", "its computation differs")
    story.holds("a", files="0@9/1 1@9/1").holds("b", files="0@9/1 1@9/1").commits()
    story.forms()
    story.exits("b", -9, step=2)
    story.holds("a", files="0@9/1 1@9/1").holds("b", files="0@9/1 1@9/1").commits()


def test_unhealthy_node_and_no_state_is_left(golden: Golden) -> None:
    story = golden(watched(standbys="c", checkpointing=True))
    story.health("b", "ECC errors").stands("a", problem="rank 0 is not protected")
    story.holds("a", ever=True).holds("b", ever=True).holds("c").waits()


def test_unhealthy_node_and_no_state_is_kept(golden: Golden) -> None:
    story = golden(watched(standbys="c"))
    story.health("b", "gpu: lost").waits(step=40)
    story.exits("a", -9, step=41).commits(step=41)


def test_unhealthy_node_that_has_no_restarts_left(golden: Golden) -> None:
    story = golden(watched(nodes="abc", standbys="de", node_strikes=1))
    story.forms(restarts_left={"b": 0}).health("b", "gpu: lost").exits("b", -9, step=9).commits()


@pytest.mark.parametrize(("trusted", "restored"), [((9, 1), (9, "verified")), (None, (0, "none"))])
def test_equal_replicas_certify_nothing_after_a_replay_mismatch(
    monkeypatch: pytest.MonkeyPatch, trusted: tuple[int, int] | None, restored: tuple[int, str]
) -> None:
    real = stories._copy
    monkeypatch.setattr(stories, "_copy", lambda *args, **more: replace(real(*args, **more), trust="verified"))
    story = watched(nodes="ab", checkpointing=True)
    story.finds("a", "silent_corruption", "b", "its computation differs", trusted=trusted)
    story.holds("a", "0@9/1").holds("b", "1@9/1").commits()
    plan = story.view.newest_plan()
    assert plan is not None
    assert (plan.recovery_step, plan.trust) == restored


def test_unhealthy_node_starts_at_once_if_no_other_can_join(golden: Golden) -> None:
    golden(Story(min_nodes=1, max_nodes=1)).joins("a").health("a", "disk: 10 MiB free").commits()

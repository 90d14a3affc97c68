"""Transcripts of decisions about the resume: the fallbacks, a new job that finds files, rehearsals."""

from typing import Any

from lmres.rendezvous.protocol.planner.fallback import (
    NOT_EXACT,
    OTHER_DATA,
    RESUME_ERROR,
    STATE_DAMAGED,
    STATE_MISMATCH,
)
from lmres.rendezvous.protocol.records import ResumeWarning
from tests.golden.story import Golden, Story, started

WAY_BACK = (RESUME_ERROR, "step 7 was reached, but the program does not stand where it stood")
WIDER = (STATE_MISMATCH, "0.weight has the shape (32, 16) in the state and (64, 16) in the program")
FILES = "0@100/3 1@100/3"
NO_DATA = ("OSError", "Transport endpoint is not connected: /data")
IN_SET_UP: dict[str, Any] = {"on_way_back": True, "in_set_up": True}


def _held(story: Story, key: str = "7/1") -> Story:
    return story.holds("a", f"0@{key}").holds("b", f"1@{key}")


def _restored(**rules: Any) -> Story:
    """Generation 2 goes on from step 7."""
    story = started(checkpointing=True, **rules)
    _held(story.exits("b", -9, step=7)).commits()
    return story.forms()


def _fails(story: Story, times: int, *exception: str, step: int = 7, key: str = "7/1", **more: Any) -> Story:
    for _ in range(times):
        if _held(story.raises("b", *exception, step=step, **more), key).commits().action != "stop":
            story.forms()
    return story


def _new_job() -> Story:
    return Story(checkpointing=True, directory="/files").joins("a", "b")


def _from_files(times: int, *exception: str, **more: Any) -> Story:
    story = _new_job()
    story.holds("a", files=FILES).holds("b", files=FILES).commits()
    for _ in range(times):
        story.forms().raises("b", *exception, step=100, **more).holds("a", files=FILES).holds("b", files=FILES)
        story.commits()
    return story


# -- the fallbacks ----------------------------------------------------------------------------------------------------


def test_resume_fails_and_the_program_starts_by_itself(golden: Golden) -> None:
    story = _fails(_restored().has_own_checkpoint(), 3, *WAY_BACK)
    # What is captured from now on is used again, with all attempts; what was captured before is not.
    story.exits("a", -9, step=4).holds("a", "0@7/1", "0@4/5").holds("b", "1@7/1", "1@4/5").commits()
    golden(_fails(story.forms(), 1, *WAY_BACK, step=4, key="4/5"))


def test_resume_fails_and_the_program_would_begin_at_step_0(golden: Golden) -> None:
    golden(_fails(_restored().has_own_checkpoint("saved"), 3, *WAY_BACK))


def test_an_error_of_lmres_repeats_the_attempt_and_never_gives_up_the_snapshot(golden: Golden) -> None:
    story = _fails(_restored().has_own_checkpoint(), 1, *WAY_BACK, hint="user_checkpoint")
    golden(_fails(story, 3, RESUME_ERROR, "the state of step 7 could not be restored: KeyError", hint="internal"))


def test_a_check_that_fails_after_a_repeated_step_is_no_progress(golden: Golden) -> None:
    golden(_fails(_restored(), 2, RESUME_ERROR, "the resume could not be checked", step=9, hint="internal"))


def test_failure_after_the_loop_is_tried_again_from_the_last_step(golden: Golden) -> None:
    story, failure = _restored(directory="/files"), ("OSError", "the upload has failed")
    _fails(story, 1, *failure, step=40, key="40/2", after_loop=True)
    golden(_fails(story, 2, *failure, step=40, key="40/2", after_loop=True, on_way_back=True))


def test_resume_has_failed_twice_and_the_group_shrinks(golden: Golden) -> None:
    golden(_fails(_restored(on_no_standby="shrink"), 2, *WAY_BACK)).goes("a").holds("b", "0@7/1", "1@7/1").commits()


def test_resume_fails_in_the_code_of_the_program(golden: Golden) -> None:
    golden(_fails(_restored(), 3, "AttributeError", "'NoneType' object has no attribute 'data'", on_way_back=True))


def test_resume_is_retried_after_a_kill(golden: Golden) -> None:
    story = golden(_restored(node_strikes=9))
    for _ in range(3):
        _held(story.exits("b", -9, step=7, on_way_back=True)).commits()
        story.forms()


def test_resume_fails_and_only_exact_is_allowed(golden: Golden) -> None:
    golden(_fails(_restored(exact=True, directory="/files"), 3, *WAY_BACK))


def test_resume_is_not_exact_and_only_exact_is_allowed(golden: Golden) -> None:
    golden(_fails(_restored(exact=True), 1, NOT_EXACT, "the order of the data differs"))


def test_resume_finds_a_different_model(golden: Golden) -> None:
    golden(_fails(_restored(), 1, *WIDER))


def test_failure_after_the_state_was_set_aside(golden: Golden) -> None:
    story = golden(_fails(_restored().has_own_checkpoint(), 1, *WIDER).exits("a", -9, step=2))
    story.holds("a", ever=True).holds("b", ever=True).commits()


def test_resume_finds_a_damaged_state(golden: Golden) -> None:
    story = golden(_restored())
    story.bans(7, 1).raises("b", STATE_DAMAGED, "a digest is wrong", step=7, on_way_back=True)
    story.holds("a", "0@7/1", "0@6/1").holds("b", "1@7/1", "1@6/1").commits()


def test_failure_of_the_program_is_seen_without_us_before_the_run_ends(golden: Golden) -> None:
    golden(_fails(started(checkpointing=True, directory="/files"), 3, "ValueError", "bad sample"))


def test_a_poison_batch_gets_three_attempts_although_the_snapshots_come_nearer(golden: Golden) -> None:
    story = golden(started(checkpointing=True, directory="/files"))
    for key in ("30/1", "36/2", "39/3"):
        _fails(story, 1, "ValueError", "bad sample", step=40, key=key)
    assert story.newest_plan().exit_code == 76


def test_failure_first_seen_after_a_restore_is_not_taken_for_the_program(golden: Golden) -> None:
    golden(_fails(_restored().has_own_checkpoint(), 4, "ValueError", "bad sample"))


def test_failure_at_the_end_follows_each_restore(golden: Golden) -> None:
    story, missing = _restored(), ("FileNotFoundError", "best.pt")
    _fails(story, 1, *missing, step=40, key="38/2")
    golden(_fails(story, 1, *missing, step=40, key="39/3"))


def test_failure_at_the_end_follows_each_restore_of_the_last_step(golden: Golden) -> None:
    story, missing = _restored().has_own_checkpoint(), ("FileNotFoundError", "best.pt")
    _fails(story, 1, *missing, step=40, key="40/2")
    golden(_fails(story, 2, *missing, step=40, key="40/2", on_way_back=True))


def test_failure_long_after_a_restore_is_the_programs_own(golden: Golden) -> None:
    golden(_fails(_restored(directory="/files"), 3, "ValueError", "bad sample", step=50_003, key="50000/2"))


def test_failure_in_the_setup_never_causes_a_fallback(golden: Golden) -> None:
    golden(_fails(_restored(), 3, *NO_DATA, **IN_SET_UP))


def test_failure_of_the_program_and_of_the_resume_take_turns(golden: Golden) -> None:
    story = started(checkpointing=True).has_own_checkpoint()
    for origin in (1, 5):
        _fails(story, 1, "ValueError", "bad sample", step=503, key=f"500/{origin}")
        _fails(story, 3, *WAY_BACK, step=500, key=f"500/{origin}", on_way_back=True)
    golden(_fails(story, 1, "ValueError", "bad sample", step=503, key="502/9"))


def test_last_finite_state_is_banned_and_set_aside(golden: Golden) -> None:
    golden(_fails(_restored().bans(7, 1), 1, "ValueError", "loss is nan", step=9))


# -- a new job --------------------------------------------------------------------------------------------------------


def test_new_job_has_another_model(golden: Golden) -> None:
    golden(_from_files(1, *WIDER, **IN_SET_UP))


def test_new_job_fails_in_its_setup(golden: Golden) -> None:
    golden(_from_files(3, *NO_DATA, **IN_SET_UP))


def test_new_job_fails_in_the_code_of_the_program_during_its_resume(golden: Golden) -> None:
    golden(_from_files(3, "ValueError", "bad sample", on_way_back=True))


def test_new_job_fits_only_an_earlier_history(golden: Golden) -> None:
    story = golden(Story(checkpointing=True, directory="/files", exact=True).joins("a", "b"))
    story.holds("a", files="0@100/3^1 1@100/3^1").holds("b", files="0@60/4^4", nodes=1).decides()


def test_new_job_follows_two_that_were_killed_in_their_first_writes(golden: Golden) -> None:
    golden(_new_job()).holds("a", files="0@100/1 0@100/2").holds("b", files="0@100/1 0@100/2").commits()


def test_new_job_follows_one_whose_rescue_is_incomplete(golden: Golden) -> None:
    story, files = golden(_new_job()), "1@100/1 1@101/1"
    story.holds("a", files=files, is_rescued=True).holds("b", files=files, is_rescued=True).commits()


def test_new_job_cannot_resume(golden: Golden) -> None:
    golden(_from_files(3, *WAY_BACK))


def test_new_job_fails_in_its_first_step(golden: Golden) -> None:
    golden(_from_files(3, "ValueError", "bad sample"))


def test_new_job_waits_for_the_directory(golden: Golden) -> None:
    story = golden(_new_job())
    story.holds("a", unlisted="no answer for 2 s").waits(holdings_overdue=frozenset("b"))
    story.holds("a", files=FILES).waits(holdings_overdue=frozenset("b"))
    story.holds("b", files=FILES).commits()


def test_new_job_gets_no_answer_from_the_directory(golden: Golden) -> None:
    golden(_new_job()).holds("a", unlisted="no answer").holds("b", unlisted="no answer").decides(state_overdue=True)


def test_new_job_finds_a_file_from_the_future(golden: Golden) -> None:
    story = golden(_new_job())
    story.holds("a", files=FILES, unreadable="rank-000000.json has version 99").holds("b", files=FILES).decides()


def test_new_job_finds_only_incomplete_steps(golden: Golden) -> None:
    golden(_new_job()).holds("a", files="0@100/3 0@200/3").holds("b", files="0@100/3 0@200/3").decides()


def test_new_job_follows_one_that_was_killed_in_its_first_write(golden: Golden) -> None:
    golden(_new_job()).holds("a", files="0@100/1").holds("b", files="0@100/1").commits()


def test_only_a_node_that_does_not_report_may_have_the_state(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    story.exits("b", -9, step=7).holds("b").waits(holdings_overdue=frozenset("a"))
    story.commits(holdings_overdue=frozenset("a"), state_overdue=True)


def test_a_node_that_does_not_report_may_have_the_rest_of_the_state(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    story.exits("b", -9, step=7).holds("b", "1@7/1").commits(holdings_overdue=frozenset("a"), state_overdue=True)


# -- rehearsals -------------------------------------------------------------------------------------------------------


def test_rehearsal_by_the_operator(golden: Golden) -> None:
    story = golden(started(checkpointing=True, standbys="c"))
    story.operator_rehearses().waits()
    story.waits(step=6)
    _held(story.stands("a", 7).stands("b", 7)).holds("c").commits(step=7)
    story.forms().waits(step=9)


def test_rehearsal_by_the_policy_comes_once(golden: Golden) -> None:
    story = golden(started(checkpointing=True, rehearse_at_step=7))
    story.waits(step=3)
    story.stands("a", 7).waits(step=3)
    _held(story.stands("b", 7)).commits(step=7)
    _fails(story.forms().has_own_checkpoint(), 3, *WAY_BACK).waits(step=7)


def test_rehearsal_by_the_policy_is_past_for_a_new_job(golden: Golden) -> None:
    story = golden(Story(checkpointing=True, directory="/files", rehearse_at_step=7).joins("a", "b"))
    story.holds("a", files=FILES).holds("b", files=FILES).commits()
    story.forms().waits(step=101)


def test_rehearsal_is_declined(golden: Golden) -> None:
    story = golden(started(checkpointing=True))
    story.operator_rehearses(1).stands("a", 7).waits(step=7, pause_overdue=True)
    story.waits(step=7)
    _held(story.operator_rehearses(2).stands("b", 7), "6/1").waits(step=7)
    story.operator_rehearses(3).stands("b", reach=8, problem="rank 1: its state is not protected").waits(step=7)


def test_a_host_with_other_data_stops_its_workers_while_the_run_waits(golden: Golden) -> None:
    story = golden(_restored(directory="/files"))
    _held(story.raises("a", OTHER_DATA, "rank 1 has moved from x to b, where its labels differ", step=7))
    assert story.waits().evicted == ("b",)
    story.commits(wait_over=True)
    story.has_saved("a").has_saved("b").last_words()


def test_the_last_words_after_a_refusal_promise_no_resume(golden: Golden) -> None:
    story = golden(_fails(_restored(directory="/files"), 1, NOT_EXACT, "the run would not continue exactly"))
    story.has_saved("a").has_saved("b").last_words()
    assert "continues from them" not in story.lines[-1]


def test_the_last_words_name_what_the_snapshots_lack(golden: Golden) -> None:
    story = golden(started(checkpointing=True, directory="/files"))
    warning = ResumeWarning(generation=1, node_id="b", warning="checksum cannot be read", is_blocking=True)
    story.put(story.keys.record_key(warning), warning)
    _held(story.operator_stops()).commits()
    story.has_saved("a").has_saved("b").last_words()
    assert "continues from them" not in story.lines[-1] and warning.warning in story.lines[-1]

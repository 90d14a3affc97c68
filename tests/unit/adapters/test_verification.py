"""The level of a restore follows from what was found, and from the hashes that the earlier process has left."""

import inspect
import json
import math
from collections.abc import Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, get_args

import pytest
import torch

from lmres.adapters.schema import findings
from lmres.adapters.schema.findings import Finding, FindingCode
from lmres.adapters.schema.metadata import SetupMetadata, StateMetadata
from lmres.adapters.schema.notes import Notes
from lmres.adapters.verification import ranks
from lmres.adapters.verification.required_steps import RequiredSteps
from lmres.adapters.verification.step_hashes import StepHashes, encode_loss, hash_batch
from lmres.adapters.verification.verifier import (
    MAX_SHOWN_FINDINGS,
    USER_CHECKPOINT_MOVED_DATA,
    MinorFinding,
    ResumeVerifier,
    join_findings,
)
from lmres.errors import Incomplete, NotExact, OtherData, Unproved
from lmres.link.settings import ResumeSettings
from tests.support.messages import mentions

STEP, RESTORED, BATCH, WEIGHTS, OTHER = 10, 100, 101, 102, 999
OPAQUE = Finding("opaque_object", ("reader", "Reader"))


def log() -> memoryview:
    return memoryview(bytearray(1 << 17))


def fail(error: Exception) -> None:
    raise error


class Restarted:
    """A worker after its restore. ``left``: the hashes of the batch and of the weights, for each lost step."""

    def __init__(
        self, *left: tuple[int, int], after: "Restarted | None" = None, next_batch: int = BATCH, **settings: Any
    ) -> None:
        self.memory = memory = after.memory if after else log()
        earlier = StepHashes(memory)
        for step, (batch, weights) in enumerate(left, STEP + 1):
            earlier.add("batches", step, batch)
            earlier.add("weights", step, weights)
        self.reports: list[tuple[str, int, str, str]] = []
        needed = dict.fromkeys(("vault", "run_id", "topology"), "") | {"generation": 1, "resume_step": STEP}
        given = ResumeSettings(resume="auto", interval_steps=1, overhead_budget=0.01, **needed, **settings)
        report: Any = SimpleNamespace(
            report_resume_level=lambda *told: self.reports.append(told), report_verified=lambda *_: None
        )
        self.engine: Any = SimpleNamespace(notes=after.engine.notes if after else Notes(), steps=0)
        self.proof = ResumeVerifier(self.engine, StepHashes(memory), given, report, fail)
        self.proof.load_expected(earlier.process_id, next_batch)

    def run(self, *steps: tuple[int, Any], differences: Sequence[str] = (), doubts: Sequence[str] = ()) -> list[Any]:
        """Return the level and what was verified, of each report."""
        self.proof.findings.differences.extend(differences)
        self.proof.findings.possible_differences.extend(doubts)
        self.proof.on_restored(STEP, RESTORED)
        for step, (batch, weights) in enumerate(steps, STEP + 1):
            self.proof.record_batch(step, batch)
            self.proof.record_step(step, weights)
            self.proof.after_step()
        return [(level, verified) for level, _, _, verified in self.reports]


def on_device(number: int, *, is_ready: bool = False) -> Any:
    return SimpleNamespace(is_ready=is_ready, wait=lambda: number)


@pytest.mark.parametrize(
    ("then", "now", "plain", "with_doubt"),
    [
        ((BATCH, WEIGHTS), (BATCH, WEIGHTS), ("exact", "weights"), "exact"),
        ((BATCH, RESTORED), (BATCH, RESTORED), ("exact", "batches"), "state"),
        ((BATCH, 0), (BATCH, WEIGHTS), ("exact", "batches"), "state"),
        ((0, 0), (BATCH, WEIGHTS), ("exact", "batches"), "state"),
        ((BATCH, WEIGHTS), (OTHER, OTHER), ("state", "none"), "state"),
    ],
    ids=["equal", "frozen", "died in it", "new step", "other batch"],
)
def test_the_first_step_decides(then: Any, now: Any, plain: tuple[str, str], with_doubt: str) -> None:
    assert Restarted(then, accept="any").run(now) == [plain]
    assert Restarted(then).run(now, doubts=["a doubt"]) == [(with_doubt, plain[1])]


def test_other_weights_fail_the_attempt_unless_the_next_one_shows_that_the_program_does_not_repeat_itself() -> None:
    worker = None
    for _ in range(2):
        with pytest.raises(Unproved, match=f"step {STEP + 1} produced different parameters"):
            (worker := Restarted((BATCH, WEIGHTS), after=worker)).run((BATCH, OTHER))
    for _ in range(2):  # the second time that is known
        worker = Restarted((BATCH, WEIGHTS), after=worker)
        assert worker.run((BATCH, OTHER + 1)) == [("state", "batches")]


@pytest.mark.parametrize(("steps", "level"), [(0, "state"), (1, "state"), (2, "exact")])
def test_what_cannot_be_seen_needs_two_steps_once_in_a_run(steps: int, level: str) -> None:
    worker = None
    for left in ([(BATCH, WEIGHTS)] * steps, []):
        worker = Restarted(*left, after=worker)
        worker.proof.findings.unverified.append(OPAQUE)
        assert worker.run((BATCH, WEIGHTS), (BATCH, WEIGHTS))[-1][0] == level


@pytest.mark.parametrize("code", get_args(FindingCode))
def test_rewording_the_messages_changes_no_resume(code: FindingCode, monkeypatch: pytest.MonkeyPatch) -> None:
    finding = Finding(code, ("x",) * len(inspect.signature(findings.MESSAGES[code]).parameters))

    def resume(*left: tuple[int, int], notes: Notes, **settings: Any) -> object:
        worker = Restarted(*left, **settings)
        worker.engine.notes = notes
        worker.proof.findings.unverified.append(finding)
        try:
            return worker.run((BATCH, WEIGHTS), (BATCH, WEIGHTS))
        except Unproved as error:
            return type(error)

    notes = Notes()
    resume((BATCH, WEIGHTS), (BATCH, WEIGHTS), notes=notes)
    stored = StateMetadata(set_up=SetupMetadata(), used={}, notes=notes).encode()

    def decisions() -> list[object]:
        return [
            resume(notes=StateMetadata.decode(json.loads(stored)).notes),  # the finding is known to be harmless
            resume(notes=Notes()),
            resume((BATCH, OTHER), notes=Notes(), accept="any"),  # most findings excuse a deviation
        ]

    before = decisions()
    assert before[:2] == [[("exact", "batches")], [("state", "batches")]]
    for each in findings.MESSAGES:
        monkeypatch.setitem(findings.MESSAGES, each, lambda *_: "other words")
    for action in findings.ACTION_MESSAGES:
        monkeypatch.setitem(findings.ACTION_MESSAGES, action, "other words")
    assert decisions() == before


def test_a_suspicion_against_the_user_checkpoint_reaches_the_agent_although_the_message_omits_it() -> None:
    worker = Restarted((BATCH, WEIGHTS))
    worker.proof.findings.faults += [*map(str, range(MAX_SHOWN_FINDINGS)), USER_CHECKPOINT_MOVED_DATA]
    with pytest.raises(Unproved) as fault:
        worker.proof.before_step()

    worker = Restarted((BATCH, WEIGHTS))
    worker.proof.findings.may_have_moved_data = True
    with pytest.raises(Unproved) as deviation:
        worker.run((OTHER, OTHER))
    assert fault.value.hint == deviation.value.hint == "user_checkpoint"


def test_nothing_is_reported_before_a_step() -> None:
    assert Restarted((BATCH, WEIGHTS), accept="any").run(differences=["best was 1, is 2"]) == []


def test_a_difference_is_named_although_the_weights_are_equal() -> None:
    worker = Restarted((BATCH, WEIGHTS), accept="any")
    assert worker.run((BATCH, WEIGHTS), differences=["best was 1, is 2"]) == [("state", "weights")]
    assert worker.reports[0][1:3] == (STEP, "best was 1, is 2")


def test_a_later_step_lowers_the_level_once() -> None:
    worker = Restarted(*[(BATCH, WEIGHTS)] * 3, accept="any")
    assert [level for level, _ in worker.run((BATCH, WEIGHTS), (OTHER, OTHER), (OTHER, OTHER))] == ["exact", "state"]
    assert mentions(worker.reports[1][2], f"step {STEP + 2}", "batch")


def test_suspect_steps_are_not_used_for_verification() -> None:
    assert Restarted((BATCH, WEIGHTS), distrusts_log=True).run((BATCH, OTHER)) == [("exact", "batches")]


def test_without_a_comparison_the_level_is_not_exact_but_every_policy_continues() -> None:
    assert Restarted(next_batch=0, accept="exact").run((BATCH, WEIGHTS)) == [("state", "none")]


def test_the_snapshots_hash_is_compared_if_no_step_is_repeated() -> None:
    with pytest.raises(Unproved, match="different batch"):
        Restarted().run((OTHER, OTHER))


@pytest.mark.parametrize(("has_witness", "error"), [(True, OtherData), (False, Unproved)])
def test_another_next_batch_blames_a_new_host_if_a_rank_that_stayed_has_its_own_again(
    monkeypatch: pytest.MonkeyPatch, has_witness: bool, error: Any
) -> None:
    monkeypatch.setattr(ranks, "first_nonempty", lambda own, _: own._replace(repeats_batch="1" * has_witness))
    worker = Restarted()
    worker.proof.findings.host_change = "rank 1 has moved from a to b"
    with pytest.raises(error):
        worker.run((OTHER, OTHER))


def test_the_policy_exact_fails_as_early_as_it_can() -> None:
    with pytest.raises(NotExact, match=r"best was 1.*recovery\.accept"):
        Restarted(accept="exact").run(differences=["best was 1, is 2"])
    with pytest.raises(NotExact, match="batch"):
        Restarted((BATCH, WEIGHTS), accept="exact", failures=2).run((OTHER, OTHER))
    assert Restarted((BATCH, WEIGHTS), accept="exact").run((BATCH, WEIGHTS), doubts=["a"]) == [("exact", "weights")]


@pytest.mark.parametrize(
    ("is_new_job", "loaded_step", "error"), [(False, 0, Incomplete), (True, 5, Incomplete), (True, 0, NotExact)]
)
def test_an_incomplete_state_is_rejected_before_a_step(is_new_job: bool, loaded_step: int, error: Any) -> None:
    """A new job that has loaded no checkpoint of this training must not begin again from pretrained weights."""
    worker = Restarted((BATCH, WEIGHTS), is_new_job=is_new_job)
    worker.proof.findings.user_checkpoint_step = loaded_step
    with pytest.raises(error, match=r"best was 1.*recovery\.accept: any"):
        worker.run(differences=["best was 1, is 2"])


def test_a_change_by_the_user_continues_and_explains_a_deviation() -> None:
    worker = Restarted((BATCH, WEIGHTS))
    worker.proof.findings.equivalences.append("lr was 1, is 2")
    assert [level for level, _ in worker.run((BATCH, OTHER))] == ["state"]


def test_other_batches_continue_only_if_the_source_is_random() -> None:
    worker = None
    for failures, error in enumerate([Unproved, Unproved, Incomplete]):
        with pytest.raises(error, match="a different batch"):
            (worker := Restarted((BATCH, WEIGHTS), after=worker, failures=failures)).run((OTHER, OTHER))
    assert Restarted((BATCH, WEIGHTS), after=worker, failures=1).run((OTHER + 1, OTHER)) == [("state", "none")]


def test_a_step_whose_loss_was_nan_may_read_another_batch() -> None:
    worker = Restarted()
    earlier = StepHashes(worker.memory)
    earlier.add("batches", STEP + 1, BATCH)
    earlier.add("losses", STEP + 1, encode_loss(math.nan))
    worker.proof.load_expected(earlier.process_id, BATCH)
    assert worker.run((OTHER, OTHER)) == [("state", "none")]


def test_a_finding_of_any_rank_counts_unless_this_one_has_restarted_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ranks, "first_nonempty", lambda own, _: ["rank 1 has lost a variable", *own[1:]])
    together, alone = Restarted(), Restarted()
    alone.proof.verify_locally()
    assert (together.run((BATCH, WEIGHTS)), alone.run((BATCH, WEIGHTS))) == (
        [("state", "batches")],
        [("exact", "batches")],
    )


def test_a_newer_checkpoint_of_the_program_is_compared_with_nothing() -> None:
    worker = Restarted((BATCH, WEIGHTS))
    worker.proof.report_user_checkpoint(20, STEP)
    worker.proof.record_step(21, OTHER)
    worker.proof.after_step()
    assert [(level, step) for level, step, _, _ in worker.reports] == [("own_checkpoint", 20)]


def test_timers_do_not_hide_the_reason() -> None:
    worker = Restarted((BATCH, WEIGHTS), accept="any")
    timers = [MinorFinding(f"timers[{index}] was 0.25, is 0.5") for index in range(20)]
    worker.proof.findings.unverified.append(OPAQUE)
    worker.run((OTHER, OTHER), differences=[*timers, "the loop was not found"])
    reason = worker.reports[0][2]
    assert reason.index("batch") < reason.index("the loop") < reason.index("opaque") < reason.index("timers")
    assert reason.count("timers") == 2 and reason.endswith("18 more")


def test_a_sentence_names_each_finding_once_and_has_a_limit() -> None:
    assert join_findings(["a", "b", "a"]) == "a; b"
    assert join_findings(range(MAX_SHOWN_FINDINGS + 2)).endswith(f"{MAX_SHOWN_FINDINGS - 1}; and 2 more")


def test_the_hashes_of_a_process_are_told_from_those_of_others_and_have_a_limit() -> None:
    first = StepHashes(memory := log())
    for step in range(1, 5001):
        first.add("weights", step, step)
    first.add("saved", 4000, WEIGHTS)
    second = StepHashes(memory)
    second.add("weights", 5000, OTHER)
    left = second.read(first.process_id, "weights")
    assert max(left) == 4999 and len(left) < 2000 and all(step == number for step, number in left.items())
    assert (second.read(second.process_id, "weights"), second.read(first.process_id, "batches")) == ({5000: OTHER}, {})
    assert (second.step_saved_with(WEIGHTS), second.step_saved_with(OTHER)) == (4000, None)


def test_no_step_waits_for_a_device() -> None:
    hashes = StepHashes(log())
    hashes.add("weights", 1, late := on_device(WEIGHTS))
    assert hashes.read(hashes.process_id, "weights") == {}
    late.is_ready = True
    hashes.poll()
    assert hashes.read(hashes.process_id, "weights") == {1: WEIGHTS}


def test_the_hash_of_a_batch_follows_its_values_and_shapes_wherever_they_lie() -> None:
    x = torch.arange(6.0)
    for wrap in (lambda x: ((x,), {}), lambda x: ((), {"x": x}), lambda x: (({"inputs": [x]},), {})):
        assert hash_batch(wrap(x)) == hash_batch(wrap(x.clone())) != 0
        assert len({hash_batch(wrap(each)) for each in (x, x + 1, x.flip(0), x.reshape(2, 3))}) == 4
    assert hash_batch((("text", 1), {})) == 0


def test_a_timer_of_the_setup_does_not_excuse_another_result() -> None:
    with pytest.raises(Unproved, match="different parameters"):
        Restarted((BATCH, WEIGHTS)).run((BATCH, OTHER), doubts=[MinorFinding("started was 1.5, is 2.5")])


@pytest.mark.parametrize(("next_batch", "batch"), [(BATCH, OTHER), (0, BATCH)], ids=["other batch", "unknown batch"])
def test_a_restore_without_seeking_must_show_that_it_has_the_right_batch(next_batch: int, batch: int) -> None:
    worker = Restarted(next_batch=next_batch)
    worker.proof.findings.may_have_stale_batch = True
    with pytest.raises(Unproved, match="batch of the first step"):
        worker.run((batch, WEIGHTS), doubts=["seed was 1, is 2"])


def test_a_loop_may_end_early_only_where_another_can_have_followed_or_the_user_has_changed_it() -> None:
    def resumed(**findings: Any) -> RequiredSteps:
        worker = Restarted(required_step=STEP + 5, next_batch=0)
        worker.proof.findings = replace(worker.proof.findings, **findings)
        worker.run()
        return worker.proof.required_steps

    required = resumed()
    assert required.is_short(STEP + 4) and not required.is_short(STEP + 5)
    required.on_early_loop_exit(STEP)  # the snapshot may be that of this exit
    with pytest.raises(Unproved, match=f"after step {STEP + 4}"):
        required.on_early_loop_exit(STEP + 4)
    required.is_from_files = True
    required.on_early_loop_exit(STEP + 4)
    assert not resumed(is_edited=True).is_short(STEP)

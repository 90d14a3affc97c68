"""Decide whether a resume continues the same training, and agree on that with all ranks.

The restore collects findings. Then the steps that the earlier process has made too are compared (``comparison``).

========== ================================================= =========================================================
finding    for example                                       what follows
========== ================================================= =========================================================
fault      a hook is missing                                 the attempt fails before its first step
difference a new setting; a variable that was not written    the level ``state``
doubt      the set-up has made another value                 ``state``, unless a repeated step gives the same result
unseen     the loop has made an object that is not walked    ``state``, unless two do: a snapshot may hold a batch
excuse     the source was edited; another kind of processor  nothing, but repeated steps may differ
========== ================================================= =========================================================

A repeated step that differs without such a reason fails the attempt, and the next one takes another way. The level is
``state`` only if the program does not repeat itself, or if its data come in another order whatever is tried. An
ordinary checkpoint would change both.
"""

import functools
import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import torch

from lmres.adapters.capture.arriving import Arriving
from lmres.adapters.capture.fingerprint import Late, sampled
from lmres.adapters.capture.restore import IN_PART
from lmres.adapters.proof import ranks, step_hashes
from lmres.adapters.proof.comparison import PROOF_STEPS, ComparedStep, StepComparison
from lmres.adapters.proof.ranks import as_text
from lmres.adapters.proof.step_hashes import READS_AGAIN, LateHash, Number, StepHashes, Subject, awaited
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.spi.engine import Memory
from lmres.errors import NotExact, ResumeError, Unproved
from lmres.link.settings import ResumeSettings
from lmres.system.log_output import say

MAX_SHOWN = 6
MAX_BATCHES = 16
MAX_LOSSES = 8
ROUNDING_ULPS = 4
"""A tensor that changed by so little may stand still in a repeated step, because the device rounds differently."""
PROOF = "how the resume was proved"
UNREPEATABLE = "the program does not repeat itself"
"""Keys of ``learned``."""
NO_ROUND = "the first round has not run again, so what it does once may be missing"
_NO_EXCUSES = (NO_ROUND, IN_PART)
"""An ordinary checkpoint would have neither, so they explain no other step."""
_WAYS_OUT = "Set workers.resume: auto to continue anyway, or set it to env and start the loop at LMRES_RESUME_STEP"


@dataclass(frozen=True, slots=True)
class ResumeFindings:
    """What the restore has found, as sentences for the user. The table above says what follows from each kind."""

    faults: list[str] = field(default_factory=list)
    differences: list[str] = field(default_factory=list)
    doubts: list[str] = field(default_factory=list)
    unseen: list[str] = field(default_factory=list)
    excuses: list[str] = field(default_factory=list)
    causes_of_other_data: list[str] = field(default_factory=list)
    """What the second attempt can avoid, if a repeated step of the first one deviates."""


class _Vote(NamedTuple):
    """What a rank says after a repeated step. Each field is a text, so that the ranks can agree on the first one that
    any of them gives. ``explained``: why the step may deviate. The last four are flags of ``ComparedStep``."""

    differences: str
    doubts: str
    unseen: str
    deviation: str
    explained: str
    is_equal: str
    has_same_bits: str
    has_same_batch: str
    has_next: str


@dataclass(slots=True)
class _Proving:
    """The state from the restore until no step is left to compare. See ``ResumeProof.restored``."""

    way: str
    can_read_again: bool
    last: ComparedStep = field(default_factory=ComparedStep)
    equal_steps: int = 0


class ResumeProof:
    """Keeps the hashes of the steps after each snapshot. After a restore it judges the repeated steps, and reports the
    level. ``fail`` ends the process with an error."""

    def __init__(
        self,
        engine: Memory,
        hashes: StepHashes,
        settings: ResumeSettings,
        report: Reporter,
        fail: Callable[[ResumeError], None],
    ) -> None:
        self.findings = ResumeFindings()
        self.is_alone = False
        """The other ranks have not restarted, as in quorum mode."""
        self._is_strict = settings.exact_only
        """The run ends rather than continue at a lower level."""
        self._engine = engine
        self._hashes = hashes
        self._settings = settings
        self._report = report
        self._fail = fail

        self._comparison = StepComparison(hashes)
        self._proving: _Proving | None = None
        self._level: Literal["exact", "state"] | None = None
        self._after_step: Callable[[], None] | None = None
        self._batches: deque[Number] = deque(maxlen=MAX_BATCHES)
        self._losses: list[Arriving] = []
        self._sample: tuple[int, int | Late] = (0, 0)
        """The last step with a sample of its weights, and that sample."""

    @property
    def is_proving(self) -> bool:
        """Whether steps are still to be compared. A snapshot from now would be the start of the next attempt."""
        return self._proving is not None

    # -- before the first step -----------------------------------------------------------------------------------------

    def judge_alone(self) -> None:
        """Decide without the other ranks, which have not restarted."""
        self.is_alone = True

    def allow_lower_level(self) -> None:
        """Continue at the level ``state`` although the policy asks for ``exact``."""
        self._is_strict = False

    def call_after_step(self, call: Callable[[], None]) -> None:
        """Call this function once, after the next step."""
        self._after_step = call

    def expect(self, process: int) -> None:
        """Compare the next steps with those of this earlier process, unless they may have been computed wrongly."""
        settings = self._settings
        if process and not settings.distrusts_log:
            last_step = settings.careful_since if settings.repeats_trouble else math.inf
            self._comparison.expect(process, last_step)

    def restored(self, step: int, sample: int | Late, way: str = "writing back", can_read_again: bool = False) -> None:
        """Judge the restore of this step after each of the next steps.

        Args:
            sample: The fingerprint of the restored weights.
            way: How this process has come to its step, for the user.
            can_read_again: Whether another attempt could take the data from their beginning instead.
        """
        self._proving = _Proving(way, can_read_again)
        self._sample = (step, sample)
        self._comparison.begin(step, awaited(sample))
        self._hashes.follow(step)
        if self._is_strict and self.findings.differences and not self.findings.faults:
            self._lower(self.findings.differences)

    def elsewhere(self, step: int, captured: int, problem: str = "") -> None:
        """Report after the next step that the program has continued from its own checkpoint of ``step``, and not from
        the snapshot of the step ``captured``. ``problem``: why that snapshot cannot be used."""
        self._comparison.forget()
        if problem:
            reason = f"{problem}, so the program continues from its own checkpoint of step {step}"
        elif step == captured:
            reason = f"the program left its loop early at step {step}, so it continues from its own checkpoint"
        else:
            reason = f"the program's own checkpoint (step {step}) is newer than the captured state (step {captured})"
        self._after_step = lambda: self._report.returned("own_checkpoint", step, reason, "none")

    # -- the steps after a snapshot or a restore -----------------------------------------------------------------------

    def before_step(self) -> None:
        """Call it at each training forward: a process with a fault makes no step."""
        if faults := self.findings.faults:
            self._fail(Unproved(f"the resumed training would diverge from the original run: {sentence(faults)}"))

    def note_batch(self, step: int, number: Number) -> None:
        """Keep the hash of a batch. With several optimizers a step has several, and the last one is kept."""
        self._batches.append(number)
        self._losses = []
        self._keep("batches", step, number)

    def note_loss(self, tensors: Sequence[torch.Tensor]) -> None:
        """Keep the first numbers on a device from which this step begins a backward."""
        for loss in tensors[: MAX_LOSSES - len(self._losses)]:
            if isinstance(loss, torch.Tensor) and loss.is_cuda and loss.numel() == 1 and loss.is_floating_point():
                self._losses.append(Arriving(sampled(loss)))

    def note_step(self, step: int, sample: int | Late) -> None:
        """Keep the hashes of a step, and compare them with those of the earlier process."""
        last_step, last_sample = self._sample
        self._sample = step, sample

        hashes: dict[Subject, Number] = {"weights": sample}
        if isinstance(sample, Late):
            hashes["losses"] = LateHash(self._losses, functools.partial(step_hashes.sum_of_losses, self._losses))
            self._losses = []
            if isinstance(last_sample, Late) and last_step == step - 1:
                ignored_ulps = 0 if self.is_proving else ROUNDING_ULPS
                hashes["moved"] = LateHash(
                    (last_sample, sample), functools.partial(step_hashes.moved, last_sample, sample, ignored_ulps)
                )

        if self._proving is not None:
            self._proving.last = self._comparison.compare(step, hashes, self._batches)
            if self._proving.last.has_other_batch:
                self._engine.learned.pop(READS_AGAIN, None)  # if it was tried, it has not helped

        self._batches.clear()
        for kind, value in hashes.items():
            self._keep(kind, step, value)

    def _keep(self, subject: Subject, step: int, number: Number) -> None:
        """A step that is still to be judged must not serve as proof for another attempt."""
        if self._proving is None:
            self._hashes.add(subject, step, number)

    # -- the level -----------------------------------------------------------------------------------------------------

    def differs(self, reason: str) -> None:
        """Note a difference at any time. It lowers a level that was already reported."""
        self.findings.differences.append(reason)
        if self._level == "exact":
            self._lower([reason])

    def stepped(self) -> None:
        """Call it after each step."""
        verification, self._proving = self._proving, None
        if verification is not None:
            self._hashes.poll(waits=True)
            self._judge(verification)

        after_step, self._after_step = self._after_step, None
        if after_step is not None:
            after_step()

    def _vote(self, proving: _Proving, unseen: Sequence[str]) -> _Vote:
        findings = self.findings
        outcome = proving.last
        data_may_differ = outcome.has_other_batch or any(not finding.startswith(_NO_EXCUSES) for finding in unseen)
        causes = [] if self._settings.failures else findings.causes_of_other_data
        can_retry_data = proving.can_read_again or bool(causes)
        is_explained = (
            bool(findings.excuses)
            or (data_may_differ and not can_retry_data)
            or self.is_alone
            or UNREPEATABLE in self._engine.learned
        )

        differences = ""
        if findings.differences:
            differences = sentence([*findings.differences, *findings.doubts, *unseen])
        deviation = ""
        if outcome.deviation:
            deviation = sentence([outcome.deviation, *causes])

        return _Vote(
            differences=differences,
            doubts=sentence(findings.doubts) if self._level is None else "",
            unseen=sentence(unseen),
            deviation=deviation,
            explained=UNREPEATABLE if outcome.is_random else as_text(is_explained),
            is_equal=as_text(outcome.is_equal),
            has_same_bits=as_text(outcome.has_same_bits),
            has_same_batch=as_text(outcome.has_same_batch),
            has_next=as_text(outcome.has_next),
        )

    def _judge(self, proving: _Proving) -> None:
        """Agree on the result of a repeated step, or of the first new one. Go on proving if another one follows."""
        learned = self._engine.learned
        step = self._comparison.restored_step
        verified_strategy, harmless = learned.get(PROOF, ("", ()))
        unverified = [finding for finding in self.findings.unseen if finding not in harmless]
        vote = self._vote(proving, unverified)
        proving.last = ComparedStep()

        if not self.is_alone:
            try:
                vote = _Vote(*ranks.first_texts(vote, f"level {self._engine.steps}"))
            except RuntimeError as error:  # a rank has died, which the agents handle
                say(f"lmres: failed to verify the resume with the other ranks: {error}; using only this rank's result")
                vote = vote._replace(has_next="", explained=as_text(True))

        if vote.deviation and not (vote.differences or vote.doubts or vote.explained):
            self._fail(Unproved(f"the resumed training diverged from the original run: {vote.deviation}"))
        if vote.explained == UNREPEATABLE:
            learned[UNREPEATABLE] = True
        if vote.is_equal:
            proving.equal_steps += 1

        is_verified = proving.equal_steps >= PROOF_STEPS
        reasons = _reasons_against_exact(vote, is_proved=is_verified)
        if vote.has_same_bits:
            verified = "weights"
        elif vote.has_same_batch:
            verified = "batches"
        else:
            verified = "none"
        if reasons or self._level == "state":
            self._lower(reasons, verified)
            return

        if self._level is None:
            self._level = "exact"
            self._report.returned("exact", step, "", verified)
        if is_verified and (verified_strategy != proving.way or unverified):
            verified_strategy = proving.way
            learned[PROOF] = verified_strategy, [*harmless, *unverified][-MAX_BATCHES:]

        if vote.has_next:
            self._proving = proving
        else:
            reported_strategy = proving.way if verified_strategy == proving.way else ""
            self._report.proved(reported_strategy, step)
            self._comparison.forget()

    def _lower(self, reasons: Sequence[str], verified: str = "none") -> None:
        self._comparison.forget()
        self._engine.learned.pop(PROOF, None)
        if self._is_strict:
            self._fail(NotExact(f"the run would not continue exactly: {sentence(reasons)}. {_WAYS_OUT}"))
        if reasons:
            self._level = "state"
            self._report.returned("state", self._comparison.restored_step, sentence(reasons), verified)


def sentence(parts: Sequence[object]) -> str:
    """Join findings for a message: each once, and only the first few."""
    unique = list(dict.fromkeys(map(str, parts)))
    text = "; ".join(unique[:MAX_SHOWN])
    if len(unique) > MAX_SHOWN:
        text += f"; and {len(unique) - MAX_SHOWN} more"
    return text


def _reasons_against_exact(vote: _Vote, *, is_proved: bool) -> list[str]:
    reasons = [vote.differences, vote.deviation]
    if not vote.differences:  # else they name the doubts and the unseen objects too
        if not vote.is_equal:
            reasons.append(vote.doubts)
        may_still_verify = vote.has_next and not vote.deviation
        if not (is_proved or may_still_verify):
            reasons.append(vote.unseen)
    return list(filter(None, reasons))

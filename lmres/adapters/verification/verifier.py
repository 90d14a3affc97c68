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

from lmres.adapters.capture.async_reads import AsyncRead
from lmres.adapters.capture.fingerprint import AsyncFingerprint, signature_elements
from lmres.adapters.capture.restore import PARTIAL_RESTORE
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.spi.engine import Memory
from lmres.adapters.verification import ranks, step_hashes
from lmres.adapters.verification.comparison import MIN_MATCHING_STEPS, ComparedStep, StepComparison
from lmres.adapters.verification.ranks import encode_flag
from lmres.adapters.verification.step_hashes import (
    REREAD_DATA,
    HashKind,
    HashValue,
    PendingHash,
    StepHashes,
    resolve_hash,
)
from lmres.errors import NotExact, ResumeError, Unproved
from lmres.link.settings import ResumeSettings
from lmres.system.log_output import write_log_line

MAX_SHOWN_FINDINGS = 6
MAX_BATCHES = 16
MAX_LOSSES = 8
ROUNDING_ULPS = 4
"""A tensor that changed by so little may stand still in a repeated step, because the device rounds differently."""
VERIFIED_STRATEGY = "how the resume was proved"
NONDETERMINISTIC = "the program does not repeat itself"
"""Keys of ``learned``."""
WARMUP_SKIPPED = "the first round has not run again, so what it does once may be missing"
_NON_DATA_FINDINGS = (WARMUP_SKIPPED, PARTIAL_RESTORE)
"""An ordinary checkpoint would have neither, so they explain no other step."""
_NOT_EXACT_ADVICE = (
    "Set workers.resume: auto to continue anyway, or set it to env and start the loop at LMRES_RESUME_STEP"
)


@dataclass(frozen=True, slots=True)
class ResumeFindings:
    """What the restore has found, as sentences for the user. The table above says what follows from each kind."""

    faults: list[str] = field(default_factory=list)
    differences: list[str] = field(default_factory=list)
    possible_differences: list[str] = field(default_factory=list)
    unverified: list[str] = field(default_factory=list)
    environment_changes: list[str] = field(default_factory=list)
    data_mismatch_causes: list[str] = field(default_factory=list)
    """What the second attempt can avoid, if a repeated step of the first one deviates."""


class _Vote(NamedTuple):
    """What a rank says after a repeated step. Each field is a text, so that the ranks can agree on the first one that
    any of them gives. ``explained``: why the step may deviate. The last four are flags of ``ComparedStep``."""

    differences: str
    possible_differences: str
    unverified: str
    deviation: str
    explained: str
    is_equal: str
    has_same_bits: str
    has_same_batch: str
    has_next: str


@dataclass(slots=True)
class _Verification:
    """The state from the restore until no step is left to compare. See ``ResumeVerifier.on_restored``."""

    strategy: str
    can_reread_data: bool
    last_result: ComparedStep = field(default_factory=ComparedStep)
    equal_steps: int = 0


class ResumeVerifier:
    """Keeps the hashes of the steps after each snapshot. After a restore it judges the repeated steps, and reports the
    level. ``fail`` ends the process with an error."""

    def __init__(
        self,
        engine: Memory,
        hashes: StepHashes,
        settings: ResumeSettings,
        reporter: Reporter,
        fail: Callable[[ResumeError], None],
    ) -> None:
        self.findings = ResumeFindings()
        self.is_local_only = False
        """The other ranks have not restarted, as in quorum mode."""
        self._is_strict = settings.exact_only
        """The run ends rather than continue at a lower level."""
        self._engine = engine
        self._hashes = hashes
        self._settings = settings
        self._reporter = reporter
        self._fail = fail

        self._comparison = StepComparison(hashes)
        self._verification: _Verification | None = None
        self._level: Literal["exact", "state"] | None = None
        self._step_callback: Callable[[], None] | None = None
        self._batches: deque[HashValue] = deque(maxlen=MAX_BATCHES)
        self._losses: list[AsyncRead] = []
        self._last_sample: tuple[int, int | AsyncFingerprint] = (0, 0)
        """The last step with a sample of its weights, and that sample."""

    @property
    def is_verifying(self) -> bool:
        """Whether steps are still to be compared. A snapshot from now would be the start of the next attempt."""
        return self._verification is not None

    # -- before the first step -----------------------------------------------------------------------------------------

    def verify_locally(self) -> None:
        """Decide without the other ranks, which have not restarted."""
        self.is_local_only = True

    def allow_lower_level(self) -> None:
        """Continue at the level ``state`` although the policy asks for ``exact``."""
        self._is_strict = False

    def call_after_step(self, callback: Callable[[], None]) -> None:
        """Call this function once, after the next step."""
        self._step_callback = callback

    def load_expected(self, process: int) -> None:
        """Compare the next steps with those of this earlier process, unless they may have been computed wrongly."""
        settings = self._settings
        if process and not settings.distrusts_log:
            last_step = settings.careful_since if settings.reruns_numerical_fault else math.inf
            self._comparison.load_expected(process, last_step)

    def on_restored(
        self, step: int, sample: int | AsyncFingerprint, strategy: str = "writing back", can_reread_data: bool = False
    ) -> None:
        """Judge the restore of this step after each of the next steps.

        Args:
            sample: The fingerprint of the restored weights.
            way: How this process has come to its step, for the user.
            can_read_again: Whether another attempt could take the data from their beginning instead.
        """
        self._verification = _Verification(strategy, can_reread_data)
        self._last_sample = (step, sample)
        self._comparison.begin(step, resolve_hash(sample))
        self._hashes.hash_steps_after(step)
        if self._is_strict and self.findings.differences and not self.findings.faults:
            self._downgrade(self.findings.differences)

    def report_user_checkpoint(self, step: int, snapshot_step: int, problem: str = "") -> None:
        """Report after the next step that the program has continued from its own checkpoint of ``step``, and not from
        the snapshot of the step ``captured``. ``problem``: why that snapshot cannot be used."""
        self._comparison.reset()
        if problem:
            reason = f"{problem}, so the program continues from its own checkpoint of step {step}"
        elif step == snapshot_step:
            reason = f"the program left its loop early at step {step}, so it continues from its own checkpoint"
        else:
            reason = (
                f"the program's own checkpoint (step {step}) is newer than the captured state (step {snapshot_step})"
            )
        self._step_callback = lambda: self._reporter.report_resume_level("own_checkpoint", step, reason, "none")

    # -- the steps after a snapshot or a restore -----------------------------------------------------------------------

    def before_step(self) -> None:
        """Call it at each training forward: a process with a fault makes no step."""
        if faults := self.findings.faults:
            self._fail(Unproved(f"the resumed training would diverge from the original run: {join_findings(faults)}"))

    def record_batch(self, step: int, batch_hash: HashValue) -> None:
        """Keep the hash of a batch. With several optimizers a step has several, and the last one is kept."""
        self._batches.append(batch_hash)
        self._losses = []
        self._store_hash("batches", step, batch_hash)

    def record_loss(self, tensors: Sequence[torch.Tensor]) -> None:
        """Keep the first numbers on a device from which this step begins a backward."""
        for loss in tensors[: MAX_LOSSES - len(self._losses)]:
            if isinstance(loss, torch.Tensor) and loss.is_cuda and loss.numel() == 1 and loss.is_floating_point():
                self._losses.append(AsyncRead(signature_elements(loss)))

    def record_step(self, step: int, sample: int | AsyncFingerprint) -> None:
        """Keep the hashes of a step, and compare them with those of the earlier process."""
        last_step, last_sample = self._last_sample
        self._last_sample = step, sample

        hashes: dict[HashKind, HashValue] = {"weights": sample}
        if isinstance(sample, AsyncFingerprint):
            hashes["losses"] = PendingHash(self._losses, functools.partial(step_hashes.encode_loss_sum, self._losses))
            self._losses = []
            if isinstance(last_sample, AsyncFingerprint) and last_step == step - 1:
                ignored_ulps = 0 if self.is_verifying else ROUNDING_ULPS
                hashes["moved"] = PendingHash(
                    (last_sample, sample),
                    functools.partial(step_hashes.changed_tensor_mask, last_sample, sample, ignored_ulps),
                )

        if self._verification is not None:
            self._verification.last_result = self._comparison.compare(step, hashes, self._batches)
            if self._verification.last_result.has_different_batch:
                self._engine.learned.pop(REREAD_DATA, None)  # if it was tried, it has not helped

        self._batches.clear()
        for kind, value in hashes.items():
            self._store_hash(kind, step, value)

    def _store_hash(self, kind: HashKind, step: int, value: HashValue) -> None:
        """A step that is still to be judged must not serve as proof for another attempt."""
        if self._verification is None:
            self._hashes.add(kind, step, value)

    # -- the level -----------------------------------------------------------------------------------------------------

    def record_difference(self, reason: str) -> None:
        """Note a difference at any time. It lowers a level that was already reported."""
        self.findings.differences.append(reason)
        if self._level == "exact":
            self._downgrade([reason])

    def after_step(self) -> None:
        """Call it after each step."""
        verification, self._verification = self._verification, None
        if verification is not None:
            self._hashes.poll(wait=True)
            self._verify_step(verification)

        after_step, self._step_callback = self._step_callback, None
        if after_step is not None:
            after_step()

    def _local_vote(self, verification: _Verification, unverified: Sequence[str]) -> _Vote:
        findings = self.findings
        outcome = verification.last_result
        data_may_differ = outcome.has_different_batch or any(
            not finding.startswith(_NON_DATA_FINDINGS) for finding in unverified
        )
        causes = [] if self._settings.failures else findings.data_mismatch_causes
        can_retry_data = verification.can_reread_data or bool(causes)
        is_explained = (
            bool(findings.environment_changes)
            or (data_may_differ and not can_retry_data)
            or self.is_local_only
            or NONDETERMINISTIC in self._engine.learned
        )

        differences = ""
        if findings.differences:
            differences = join_findings([*findings.differences, *findings.possible_differences, *unverified])
        deviation = ""
        if outcome.deviation:
            deviation = join_findings([outcome.deviation, *causes])

        return _Vote(
            differences=differences,
            possible_differences=join_findings(findings.possible_differences) if self._level is None else "",
            unverified=join_findings(unverified),
            deviation=deviation,
            explained=NONDETERMINISTIC if outcome.is_nondeterministic else encode_flag(is_explained),
            is_equal=encode_flag(outcome.is_equal),
            has_same_bits=encode_flag(outcome.has_same_bits),
            has_same_batch=encode_flag(outcome.has_same_batch),
            has_next=encode_flag(outcome.has_next),
        )

    def _verify_step(self, verification: _Verification) -> None:
        """Agree on the result of a repeated step, or of the first new one. Go on proving if another one follows."""
        learned = self._engine.learned
        step = self._comparison.restored_step
        verified_strategy, harmless = learned.get(VERIFIED_STRATEGY, ("", ()))
        unverified = [finding for finding in self.findings.unverified if finding not in harmless]
        vote = self._local_vote(verification, unverified)
        verification.last_result = ComparedStep()

        if not self.is_local_only:
            try:
                vote = _Vote(*ranks.first_nonempty(vote, f"level {self._engine.steps}"))
            except RuntimeError as error:  # a rank has died, which the agents handle
                write_log_line(
                    f"lmres: failed to verify the resume with the other ranks: {error}; using only this rank's result"
                )
                vote = vote._replace(has_next="", explained=encode_flag(True))

        if vote.deviation and not (vote.differences or vote.possible_differences or vote.explained):
            self._fail(Unproved(f"the resumed training diverged from the original run: {vote.deviation}"))
        if vote.explained == NONDETERMINISTIC:
            learned[NONDETERMINISTIC] = True
        if vote.is_equal:
            verification.equal_steps += 1

        is_verified = verification.equal_steps >= MIN_MATCHING_STEPS
        reasons = _reasons_against_exact(vote, is_verified=is_verified)
        if vote.has_same_bits:
            verified = "weights"
        elif vote.has_same_batch:
            verified = "batches"
        else:
            verified = "none"
        if reasons or self._level == "state":
            self._downgrade(reasons, verified)
            return

        if self._level is None:
            self._level = "exact"
            self._reporter.report_resume_level("exact", step, "", verified)
        if is_verified and (verified_strategy != verification.strategy or unverified):
            verified_strategy = verification.strategy
            learned[VERIFIED_STRATEGY] = verified_strategy, [*harmless, *unverified][-MAX_BATCHES:]

        if vote.has_next:
            self._verification = verification
        else:
            reported_strategy = verification.strategy if verified_strategy == verification.strategy else ""
            self._reporter.report_verified(reported_strategy, step)
            self._comparison.reset()

    def _downgrade(self, reasons: Sequence[str], verified: str = "none") -> None:
        self._comparison.reset()
        self._engine.learned.pop(VERIFIED_STRATEGY, None)
        if self._is_strict:
            self._fail(NotExact(f"the run would not continue exactly: {join_findings(reasons)}. {_NOT_EXACT_ADVICE}"))
        if reasons:
            self._level = "state"
            self._reporter.report_resume_level(
                "state", self._comparison.restored_step, join_findings(reasons), verified
            )


def join_findings(findings: Sequence[object]) -> str:
    """Join findings for a message: each once, and only the first few."""
    unique = list(dict.fromkeys(map(str, findings)))
    text = "; ".join(unique[:MAX_SHOWN_FINDINGS])
    if len(unique) > MAX_SHOWN_FINDINGS:
        text += f"; and {len(unique) - MAX_SHOWN_FINDINGS} more"
    return text


def _reasons_against_exact(vote: _Vote, *, is_verified: bool) -> list[str]:
    reasons = [vote.differences, vote.deviation]
    if not vote.differences:  # else they name the doubts and the unseen objects too
        if not vote.is_equal:
            reasons.append(vote.possible_differences)
        may_still_verify = vote.has_next and not vote.deviation
        if not (is_verified or may_still_verify):
            reasons.append(vote.unverified)
    return list(filter(None, reasons))

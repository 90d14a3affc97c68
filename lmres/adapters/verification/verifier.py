"""Decide whether a resume continues the same training, and agree on the resume level with all ranks.

An example: the snapshot is of step 100, and the process died in step 104. It had recorded hashes of the batches, the
losses and the weights of steps 101 to 103 (``record_step``). While the new process restores the snapshot, it collects
*findings*: reasons to doubt that it has the same state. Then it repeats step 101, and compares it with those hashes
(``comparison``). All ranks vote on the result (``vote``). If the step matches and no finding stands against it, the
*level* of the resume is ``exact``. If the state is complete but the steps are other ones, the level is ``state``. If
the step deviates for no known reason, this *attempt* fails, and a new process tries another way to resume.

=================== ========================================== ====================================================
finding             example                                    consequence under ``recovery.accept: equivalent``
=================== ========================================== ====================================================
fault               a hook is missing                          the attempt fails before its first step
difference          an unrestored variable                     the snapshot is incomplete, and is not used
equivalence         a new setting; another number of ranks     the level is ``state``
possible difference the setup computed a different value       ``state``, unless one repeated step matches
unverified          the loop created an opaque object          ``state``, unless two repeated steps match
environment change  edited source; another type of processor   none, but repeated steps may deviate
=================== ========================================== ====================================================

A finding about data needs two matching steps, because the snapshot may contain the batch of the first step.

If a repeated step deviates, the attempt fails and the next attempt uses a fallback. The exceptions are the causes that
cannot bias the training: a change by the user, a value that the setup computes anew, and a program or a data source
that is random by itself, as two attempts with different results show. ``host_data`` decides whether a new host has
other data, and must be replaced.

If nothing could be compared, the level is ``state``, which every policy accepts then, since no difference is known.
Otherwise ``recovery.accept: exact`` ends the run instead of any lower level. ``any`` continues after a difference,
after any deviation of the data that no other attempt could avoid, and on a host with other data.

An error before the verification has ended fails the attempt too (``steps.gate``), as does an early end of the program
(``required_steps``).

The steps after ``lmres update`` are expected to differ, and are not compared. With ``--same`` they must all match.
"""

import contextlib
import functools
import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

import torch

from lmres.adapters.capture.async_reads import AsyncRead
from lmres.adapters.capture.fingerprint import AsyncFingerprint, signature_elements
from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.adapters.runtime import peer_errors
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.schema.findings import Finding, FindingCode, Reason, ResumeAction, describe_actions
from lmres.adapters.schema.notes import VerifiedResume
from lmres.adapters.spi.engine import Memory
from lmres.adapters.verification import host_data, ranks, step_hashes
from lmres.adapters.verification.comparison import MIN_MATCHING_STEPS, ComparedStep, StepComparison
from lmres.adapters.verification.host_data import DataReport
from lmres.adapters.verification.ranks import encode_flag
from lmres.adapters.verification.required_steps import RequiredSteps
from lmres.adapters.verification.step_hashes import HashKind, HashValue, PendingHash, StepHashes, resolve_hash
from lmres.adapters.verification.vote import StepVote
from lmres.errors import Incomplete, NotExact, OtherData, ResumeError, Unproved, UpdateDiffers
from lmres.link.losses import ACCEPT_ADVICE, ignore_advice
from lmres.link.settings import Acceptance, ResumeSettings

MAX_SHOWN_FINDINGS = 6
MAX_MINOR_FINDINGS = 2
MAX_BATCHES = 16
MAX_HARMLESS_FINDINGS = 16
MAX_LOSSES = 8
ROUNDING_ULPS = 4
"""A tensor that changed by at most this many ULPs may stay unchanged in a repeated step, due to GPU rounding."""
USER_CHECKPOINT_MOVED_DATA = Finding("user_checkpoint_moved_data")
_NON_DATA_CODES: tuple[FindingCode, ...] = ("warmup_skipped", "partial_restore")
"""Findings that do not excuse a deviating step, because a resume from an ordinary checkpoint would not have them."""
_OTHER_FIRST_BATCH = "its first batch differs: check that both hosts have the same data"
_UNCOMPARED_BATCH = "its batch of that step cannot be compared: check that both hosts have the same data"
_OTHER_BATCH = "it reads other batches at the restored position: check that both hosts have the same data"
_NOTHING_COMPARED = "no difference is known, but nothing could be compared with the run before the restart"
_NOT_EXACT_ADVICE = "To continue anyway, set recovery.accept: any"
_OTHER_DATA_ADVICE = "If each host has its own data by design, set recovery.accept: any"


class MinorFinding(str):
    """A finding that rarely matters, such as a timer with another value. A message shows only a few, at its end."""


@dataclass(slots=True)
class ResumeFindings:
    """The problems that the restore found. The module docstring explains each kind."""

    faults: list[Reason] = field(default_factory=list)
    differences: list[Reason] = field(default_factory=list)
    equivalences: list[Reason] = field(default_factory=list)
    possible_differences: list[str] = field(default_factory=list)
    unverified: list[Finding] = field(default_factory=list)
    """These have codes, because those that prove harmless are stored."""
    environment_changes: list[str] = field(default_factory=list)
    may_have_moved_data: bool = False
    """Whether the user checkpoint may have started a data source elsewhere. The second attempt can hide it."""
    deviation_advice: str = ""
    """What the user can do about a deviating step, if no other attempt could avoid it."""
    host_change: str = ""
    """A clause that names this rank and its hosts, if the snapshot was taken on another host."""
    host_differences: list[str] = field(default_factory=list)
    """The objects in which the setup on the new host differs."""
    data: DataReport = field(default_factory=DataReport)
    """Which of the large objects of this rank's setup differ from those of the captured process."""
    has_same_first_batch: bool | None = None
    """Whether the warm-up iteration had the run's first batch. None if unknown."""
    matched: Literal["weights", "batches", ""] = ""
    """What the restore itself has found to be the same as in the captured process."""
    has_other_last_batches: bool = False
    """Whether a dataset has yielded other batches before its position than in the captured process."""
    machine_change: str = ""
    """How the processor or the libraries of the new host differ."""
    may_have_stale_batch: bool = False
    """Whether a snapshot from the loop head was restored at a forward, for which the program had fetched a batch."""
    is_edited: bool = False
    """Whether the user has changed the source or a setting since the snapshot."""
    user_checkpoint_step: int = 0
    """The step of the user checkpoint that the setup has loaded, or 0."""

    @property
    def misfits(self) -> list[Reason]:
        """The list for state that does not fit the program. After an edit, that is a change which the user has made."""
        return self.equivalences if self.is_edited else self.differences

    @property
    def has_random_data(self) -> bool:
        """Whether the data is random or the user has replaced it, which shows in the run's first batch."""
        return self.has_same_first_batch is False and not self.user_checkpoint_step


@dataclass(slots=True)
class _Verification:
    """The state of a verification, from ``ResumeVerifier.on_restored`` until no step is left to compare."""

    actions: tuple[ResumeAction, ...]
    can_reread_data: bool
    last_result: ComparedStep = field(default_factory=ComparedStep)
    equal_steps: int = 0
    bitwise_steps: int = 0


class ResumeVerifier:
    """Records the steps after each snapshot. After a restore, verifies the repeated steps and reports the level.

    Args:
        engine: Provides the step count, and the notes that are stored with each snapshot.
        hashes: This rank's table of step hashes.
        settings: This worker's resume settings.
        reporter: Reports the resume level and the result of the verification.
        fail: Terminates the process with the given error.
    """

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
        """Whether this rank decides alone, because the other ranks have not restarted, as in quorum mode."""
        self.accept: Acceptance = "any" if settings.may_lose_state else settings.accept
        """Which differences this resume may have. An update and a snapshot without an object graph accept more."""
        self.required_steps = RequiredSteps(fail)
        self._engine = engine
        self._hashes = hashes
        self._settings = settings
        self._reporter = reporter
        self._fail = fail

        self._comparison = StepComparison(hashes)
        self._verification: _Verification | None = None
        self._level: Literal["exact", "state"] | None = None
        self._had_next_batch = False
        self._step_callbacks: list[Callable[[], None]] = []
        self._next_followed_step = 0
        """On a passive rank, the step whose vote is applied next. 0 until this rank has submitted its votes."""
        self._batches: deque[HashValue] = deque(maxlen=MAX_BATCHES)
        self._losses: list[AsyncRead] = []
        self._cpu_losses: list[float] = []
        self._last_fingerprint: tuple[int, int | AsyncFingerprint] = (0, 0)
        """The last step with a fingerprint of its weights, and that fingerprint."""

    @property
    def is_done(self) -> bool:
        """Whether ``before_step`` and ``after_step`` have nothing to do."""
        return self._verification is None and not self._step_callbacks and not self.findings.faults

    @property
    def is_verifying(self) -> bool:
        """Whether steps remain to be compared. If so, take no snapshot: the next attempt would start from it."""
        return self._verification is not None

    # -- before the first step -----------------------------------------------------------------------------------------

    def verify_locally(self) -> None:
        """Decide without the other ranks, which have not restarted."""
        self.is_local_only = True

    def record_updated_settings(self, settings: Sequence[str]) -> None:
        """Name the settings of an update. The user has asked for them, so every policy accepts them."""
        if settings and self.accept == "exact":
            self.accept = "equivalent"
        if not self._settings.must_repeat_results:
            self.findings.equivalences.extend(settings)

    def call_after_step(self, callback: Callable[[], None]) -> None:
        """Schedule a callback to run once, after the next step."""
        self._step_callbacks.append(callback)

    def load_expected(self, process: int, next_batch: int = 0) -> None:
        """Load an earlier process's step hashes for comparison, except for steps that may have been corrupted.

        Args:
            process: The id of that process in this host's table, or 0.
            next_batch: The hash of the next batch that the snapshot holds, or 0.
        """
        settings = self._settings
        may_differ = settings.is_update and not settings.must_repeat_results
        last_step = settings.careful_since if settings.reruns_numerical_fault else math.inf
        losses = self._hashes.read(process, "losses") if process else {}
        bad_steps = [step for step, bits in losses.items() if math.isnan(step_hashes.decode_loss(bits))]
        for bad_step in (*bad_steps, settings.failed_step):  # the batch of such a step may have been misread
            if bad_step > settings.resume_step:
                last_step = min(last_step, bad_step - 1)

        self._had_next_batch = bool(next_batch)
        is_doubtful = may_differ or settings.distrusts_log or settings.reruns_numerical_fault
        self._comparison.expect_next_batch(next_batch, may_differ=is_doubtful or last_step == settings.resume_step)
        if process and not (settings.distrusts_log or may_differ):
            self._comparison.load_expected(process, last_step)

    def on_restored(
        self,
        step: int,
        fingerprint: int | AsyncFingerprint,
        actions: tuple[ResumeAction, ...] = ("write_back",),
        can_reread_data: bool = False,
    ) -> None:
        """Start verifying the steps that follow a restore.

        Args:
            step: The restored step.
            fingerprint: The fingerprint of the restored weights.
            actions: The method of this resume.
            can_reread_data: Whether another attempt could reread the data from the beginning instead.
        """
        self._verification = _Verification(actions, can_reread_data)
        self._last_fingerprint = (step, fingerprint)
        self._comparison.begin(step, resolve_hash(fingerprint))
        self._hashes.hash_steps_after(step)
        may_have_other_data = self.findings.host_change and self.findings.data.changed  # only the vote can tell
        if not (self.findings.faults or may_have_other_data):
            self._require_accepted([*self.findings.differences, *self.findings.equivalences])
        if not self._may_end_elsewhere(is_declared="declared" in actions):
            self.required_steps.begin(step, self._settings.required_step, had_forward=self._had_next_batch)

    def _may_end_elsewhere(self, *, is_declared: bool) -> bool:
        """Return whether the user may have changed the length of the training, or the other replicas decide it."""
        findings = self.findings
        if self.is_local_only or self._settings.is_update or findings.is_edited or findings.equivalences:
            return True
        # The setup of a program that declares its state is not compared.
        may_have_new_settings = is_declared or findings.possible_differences or findings.environment_changes
        return self._settings.is_new_job and bool(may_have_new_settings)

    @property
    def is_repeatable(self) -> bool:
        """Whether the resumed steps are expected to have the same bits, so that a test of their results ends alike."""
        _, fingerprint = self._last_fingerprint
        is_random = self._engine.notes.is_nondeterministic or self.findings.has_random_data
        return not (isinstance(fingerprint, AsyncFingerprint) or is_random or self.findings.environment_changes)

    def report_user_checkpoint(self, step: int, snapshot_step: int, problem: str = "") -> None:
        """Report the level ``own_checkpoint`` after the next step.

        Args:
            step: The step of the user checkpoint from which the program continues.
            snapshot_step: The step of the snapshot that was not restored.
            problem: Why the snapshot cannot be used, if that is the reason.
        """
        self._comparison.reset()
        if problem:
            reason = f"{problem}, so the program continues from its own checkpoint of step {step}"
        elif step == snapshot_step:
            reason = f"the program left its loop early at step {step}, so it continues from its own checkpoint"
        else:
            reason = (
                f"the program's own checkpoint (step {step}) is newer than the captured state (step {snapshot_step})"
            )
        self._step_callbacks = [lambda: self._reporter.report_resume_level("own_checkpoint", step, reason, "none")]

    # -- the steps after a snapshot or a restore -----------------------------------------------------------------------

    def before_step(self) -> None:
        """Fail the attempt if the restore found a fault. Call this at each training forward pass."""
        self.required_steps.on_forward()
        if faults := self.findings.faults:
            message = f"the resumed training would diverge from the original run: {join_findings(faults)}"
            self._fail(Unproved(message, hint="user_checkpoint" if USER_CHECKPOINT_MOVED_DATA in faults else ""))

    def record_batch(self, step: int, batch_hash: HashValue) -> None:
        """Record a batch's hash. If a step has several batches, as with several optimizers, the last one is stored."""
        self._batches.append(batch_hash)
        self._losses = []
        self._cpu_losses = []
        self._store_hash("batches", step, batch_hash)

    def record_loss(self, tensors: Sequence[torch.Tensor]) -> None:
        """Record the scalar tensors from which a backward pass starts, up to ``MAX_LOSSES`` per step."""
        for loss in tensors[: MAX_LOSSES - len(self._losses) - len(self._cpu_losses)]:
            if not (isinstance(loss, torch.Tensor) and loss.numel() == 1 and loss.is_floating_point()):
                continue
            if loss.is_cuda:
                self._losses.append(AsyncRead(signature_elements(loss)))
            elif type(loss) is torch.Tensor and loss.is_cpu:
                with plain_tensor_ops():
                    self._cpu_losses.append(loss.detach().item())

    def record_step(self, step: int, fingerprint: int | AsyncFingerprint) -> None:
        """Store the hashes of a finished step or, during a verification, compare them with the recorded hashes."""
        last_step, last_fingerprint = self._last_fingerprint
        self._last_fingerprint = step, fingerprint

        hashes: dict[HashKind, HashValue] = {"weights": fingerprint}
        if isinstance(fingerprint, AsyncFingerprint):
            hashes["losses"] = PendingHash(self._losses, functools.partial(step_hashes.encode_loss_sum, self._losses))
            self._losses = []
            if isinstance(last_fingerprint, AsyncFingerprint) and last_step == step - 1:
                ignored_ulps = 0 if self.is_verifying else ROUNDING_ULPS
                hashes["moved"] = PendingHash(
                    (last_fingerprint, fingerprint),
                    functools.partial(step_hashes.changed_tensor_mask, last_fingerprint, fingerprint, ignored_ulps),
                )
        elif self._cpu_losses:
            hashes["losses"] = step_hashes.encode_loss(sum(self._cpu_losses))
        self._cpu_losses = []

        if self._verification is not None:
            result = self._comparison.compare(step, hashes, self._batches)
            if result.has_different_batch:
                self._engine.notes.rereads_data = False  # if the data was reread, that did not help
                result = result._replace(is_nondeterministic=self._differs_from_last_attempt(step, self._verification))
            self._verification.last_result = result

        self._batches.clear()
        for kind, value in hashes.items():
            self._store_hash(kind, step, value)

    def _differs_from_last_attempt(self, step: int, verification: _Verification) -> bool:
        """Record a deviating batch. Return whether the last attempt, which read the data alike, got yet another one.

        Three executions of the step have then had three batches, so the data is random by itself.
        """
        hints = self._hashes.retry_hints
        method = [verification.can_reread_data, self._settings.hides_own_checkpoints]
        batch = [step, resolve_hash(self._batches[-1]) if self._batches else 0]
        last_method, last_batch = hints.previous.batch
        hints.record(batch=[method, batch])
        return bool(method == last_method and batch != last_batch)

    def _store_hash(self, kind: HashKind, step: int, value: HashValue) -> None:
        """Store a hash, except during a verification. An unverified step must not be another attempt's reference."""
        if self._verification is None:
            self._hashes.add(kind, step, value)

    # -- the resume level ----------------------------------------------------------------------------------------------

    def record_difference(self, reason: str) -> None:
        """Record a difference at any time, and act on it if the restore is over."""
        self.findings.differences.append(reason)
        if self._level == "exact":
            self._downgrade([reason])
        elif self._level is not None or self.is_verifying:
            self._require_accepted([reason])

    def after_step(self, *, votes: bool = True) -> None:
        """Vote on the step if a verification is running, then run the pending callbacks. Call this after each step.

        Args:
            votes: False on a passive rank, which calls ``follow_votes`` instead.
        """
        if votes and self._verification is not None:
            self._hashes.poll(wait=True)
            self._vote_on_step(self._verification)

        callbacks, self._step_callbacks = self._step_callbacks, []
        for callback in callbacks:
            callback()

    def _local_vote(self, verification: _Verification) -> StepVote:
        unverified = self._unverified_findings()
        findings = self.findings
        outcome = verification.last_result
        suspects_checkpoint = findings.may_have_moved_data and not self._settings.failures
        can_retry_data = verification.can_reread_data or suspects_checkpoint
        if self.accept == "any":
            data_may_differ = outcome.has_different_batch or any(
                finding.code not in _NON_DATA_CODES for finding in unverified
            )
        else:
            may_be_bad_copy = bool(findings.host_change) and not self._settings.is_new_job
            data_may_differ = outcome.has_different_batch and findings.has_random_data and not may_be_bad_copy
        is_explained = (
            bool(findings.environment_changes)
            or (self.accept == "any" and bool(findings.deviation_advice))
            or (data_may_differ and not can_retry_data)
            or self.is_local_only
            or self._engine.notes.is_nondeterministic
        )

        differences = ""
        if certain := [*findings.differences, *findings.equivalences]:
            differences = join_findings([*certain, *unverified, *findings.possible_differences])
        deviation = ""
        if outcome.deviation:
            causes = [USER_CHECKPOINT_MOVED_DATA] if suspects_checkpoint else []
            deviation = join_findings([outcome.deviation, *causes, *filter(None, [findings.deviation_advice])])

        has_other_batch = findings.has_other_last_batches or (outcome.has_different_batch and not can_retry_data)
        has_other_cause = findings.is_edited or findings.environment_changes
        is_host_cause = has_other_batch and not has_other_cause
        return StepVote(
            differences=differences,
            possible_differences=join_findings(findings.possible_differences) if self._level is None else "",
            unverified=join_findings(unverified),
            deviation=deviation,
            suspects_checkpoint=encode_flag(bool(deviation) and suspects_checkpoint),
            host_differences=self._on_new_host(join_findings(findings.host_differences)),
            other_first_batch=self._on_new_host(_OTHER_FIRST_BATCH if findings.has_same_first_batch is False else ""),
            repeats_first_batch=encode_flag(bool(findings.has_same_first_batch)),
            other_batch=self._on_new_host(_OTHER_BATCH if is_host_cause else ""),
            repeats_batch=encode_flag(outcome.has_same_batch and not (has_other_batch or findings.host_change)),
            matched=findings.matched,
            host_change=self._on_new_host(findings.machine_change or _UNCOMPARED_BATCH),
            **findings.data.encode(findings.host_change),
            has_other_setup=encode_flag(self._has_other_setup()),
            is_explained=encode_flag(outcome.is_nondeterministic or is_explained),
            is_nondeterministic=encode_flag(outcome.is_nondeterministic),
            is_equal=encode_flag(outcome.is_equal),
            has_same_bits=encode_flag(outcome.has_same_bits),
            has_same_batch=encode_flag(outcome.has_same_batch),
            has_different_batch=encode_flag(outcome.has_different_batch),
            has_other_first_loss=encode_flag(outcome.has_other_first_loss),
            has_next_step=encode_flag(outcome.has_next),
        )

    def _has_other_setup(self) -> bool:
        """Return whether a value that the setup has computed anew is the likely cause of a first deviating step.

        Nearly every setup starts a timer, and a fallback may deviate by itself. If such a value does matter, the next
        attempt shows that the program is random.
        """
        findings = self.findings
        is_fallback = any(finding.code in _NON_DATA_CODES for finding in findings.unverified)
        has_value = any(not isinstance(finding, MinorFinding) for finding in findings.possible_differences)
        return has_value and self._level is None and not is_fallback

    def _on_new_host(self, finding: str) -> str:
        """Return a finding with this rank's hosts, or an empty string if there is none or the rank has stayed."""
        host_change = self.findings.host_change
        return f"{host_change}, where {finding}" if host_change and finding else ""

    def _vote_on_step(self, verification: _Verification) -> None:
        """Agree with all ranks on the result of a repeated step, or of the first new step."""
        vote = self._local_vote(verification)
        verification.last_result = ComparedStep()
        if not self.is_local_only:
            with _withholding_peer_errors():
                vote = StepVote(*ranks.first_nonempty(vote, f"level {self._engine.steps}"))
        self._apply_vote(verification, vote)

    def follow_votes(self) -> None:
        """Take part in the verification as a passive rank. Call this at each forward pass.

        The other ranks need this rank's messages to finish a step, so neither side may wait for the other. This rank
        submits the findings of its restore for all steps in advance, and applies each result once it exists.
        """
        if self._verification is None:
            return
        with _withholding_peer_errors():
            if not self._next_followed_step:
                self.required_steps.waive()  # this rank learns of each step only later
                self._next_followed_step = self._comparison.restored_step + 1
                for step in range(self._next_followed_step, self._next_followed_step + step_hashes.HASHED_STEPS):
                    ranks.submit(self._local_vote(self._verification), f"level {step}")
            while self._verification and (
                vote := ranks.poll(f"level {self._next_followed_step}", len(StepVote._fields))
            ):
                self._next_followed_step += 1
                self._apply_vote(self._verification, StepVote(*vote))

    def _unverified_findings(self) -> list[Finding]:
        """Return the unverified findings that no earlier resume has shown to be harmless."""
        harmless = self._engine.notes.verified.harmless
        return [finding for finding in self.findings.unverified if finding not in harmless]

    def _apply_vote(self, verification: _Verification, vote: StepVote) -> None:
        """Act on the result of all ranks for a step. Only this method ends a verification, and only without errors."""
        if self._evaluate_vote(verification, vote):
            return
        if "declared" in verification.actions and not self.is_repeatable:  # it may stop early by its results
            self.required_steps.waive()
        self._verification = None

    def _evaluate_vote(self, verification: _Verification, vote: StepVote) -> bool:
        """Fail the attempt or report the resume level, and return whether the next step must be compared too."""
        notes = self._engine.notes
        step = self._comparison.restored_step
        unverified = self._unverified_findings()
        if self._settings.must_repeat_results:
            self._require_same_results(verification, vote)
        if self.accept != "any":
            self._require_same_data(vote)
        if self.findings.may_have_stale_batch and self.accept != "any" and not self.findings.is_edited:
            self._require_same_batch(vote)
        if vote.deviation:
            self._require_explanation(vote)
        if vote.is_nondeterministic:
            notes.is_nondeterministic = True
        if vote.is_equal:
            verification.equal_steps += 1
        if vote.has_same_bits:
            verification.bitwise_steps += 1

        is_verified = verification.equal_steps >= MIN_MATCHING_STEPS
        reasons = _reasons_against_exact(vote, verification)
        if vote.has_same_bits:
            verified = "weights"
        elif vote.has_same_batch or vote.is_equal:
            verified = "batches"
        else:
            verified = "none" if reasons else vote.matched or "none"
        if reasons or self._level == "state":
            if self._settings.must_repeat_results and vote.has_next_step:
                return True
            self._downgrade(reasons, verified)
            return False

        if self._level is None and verified == "none":
            self._level = "state"
            self._comparison.reset()
            self._reporter.report_resume_level("state", step, _NOTHING_COMPARED, verified)
            return False
        if self._level is None:
            self._level = "exact"
            self._reporter.report_resume_level("exact", step, "", verified)
        if is_verified:
            harmless = [*notes.verified.harmless, *unverified]
            notes.verified = VerifiedResume(verification.actions, harmless[-MAX_HARMLESS_FINDINGS:])

        if vote.has_next_step:
            return True
        method = describe_actions(verification.actions) if notes.verified.actions == verification.actions else ""
        self._reporter.report_verified(method, step, verification.equal_steps if is_verified else 0)
        self._comparison.reset()
        return False

    def _require_same_data(self, vote: StepVote) -> None:
        """Fail if a rank reads other data than before, and neither the user nor the program's chance is the cause."""
        evidence = host_data.blame_host(vote.moved_data, vote.stayed_data, vote.unchanged_data)
        is_random = bool(vote.is_nondeterministic) or self._engine.notes.is_nondeterministic
        is_unexplained = bool(vote.deviation) and not (vote.differences or vote.is_explained)
        if not (evidence or is_random) and (vote.has_other_data or (is_unexplained and self._is_host_suspect(vote))):
            evidence = join_findings(list(filter(None, [vote.host_evidence or vote.suspected_host, vote.deviation])))
        if evidence:
            self._fail(OtherData(f"{evidence}. {_OTHER_DATA_ADVICE}"))

        if vote.deviation and vote.redrawn_data and not vote.differences:  # for example, another validation split
            reason = f"the setup has computed other data ({vote.redrawn_data}), and {vote.deviation}"
            self._fail(NotExact(f"{reason}. Give that computation a fixed seed. {_NOT_EXACT_ADVICE}"))

    def _is_host_suspect(self, vote: StepVote) -> bool:
        """Return whether a new host explains a deviation. Without evidence, the other strategies are tried first."""
        # No new host explains another batch on a rank that has stayed. ``has_other_data`` covers a rank that has moved.
        if vote.host_evidence and not vote.has_different_batch:
            return True
        return self._settings.is_last_attempt and bool(vote.suspected_host)

    def _require_explanation(self, vote: StepVote) -> None:
        """Fail the attempt unless something other than the resume explains the deviation of a step."""
        if vote.differences or vote.has_other_setup or vote.is_explained or self._is_host_suspect(vote):
            return

        details = vote.deviation
        if vote.has_different_batch and self.findings.host_change:
            self._hashes.retry_hints.record(other_data=True)  # so that this rank rereads its data too
        elif vote.suspected_host:
            details += f"; {vote.suspected_host}"
        if vote.unverified:
            details += f"; {vote.unverified}"
        lacks_state = vote.has_different_batch or self.findings.deviation_advice
        if lacks_state and self._settings.is_last_attempt:
            self.findings.differences.append(details)
            self._require_accepted([details])
        self._fail(Unproved(f"the resumed training diverged from the original run: {details}", hint=vote.hint))

    def _require_same_batch(self, vote: StepVote) -> None:
        """Fail a restore without seeking, unless its first step has been shown to have the right batch."""
        if vote.has_different_batch or not (vote.has_same_batch or vote.is_equal):
            step = self._comparison.restored_step + 1
            self._fail(
                Unproved(f"the training loop was not found, so step {step} may have used the batch of the first step")
            )
        self.findings.may_have_stale_batch = False

    def _require_same_results(self, verification: _Verification, vote: StepVote) -> None:
        """Fail an update with ``--same`` if a repeated step deviates, or if no step gives evidence of equality."""
        if vote.deviation:
            message = f"the new code does not repeat the old code's results: {vote.deviation}"
            is_data_suspect = verification.can_reread_data and not (vote.has_same_batch or self._settings.failures)
            self._fail(Unproved(message, hint=vote.hint) if is_data_suspect else UpdateDiffers(message))
        if not (vote.has_next_step or vote.is_equal or verification.equal_steps):
            self._fail(UpdateDiffers("no repeated step could be compared with the old code's; update without --same"))

    def _require_accepted(self, reasons: Sequence[Reason]) -> None:
        """Fail unless the policy accepts the level ``state`` for these reasons, and the findings so far."""
        if self.accept == "exact" and reasons:
            self._fail(NotExact(f"the run would not continue exactly: {join_findings(reasons)}. {_NOT_EXACT_ADVICE}"))
        if self.accept == "any" or not self.findings.differences:
            return
        # All that a new job has loaded may be pretrained weights, from which it would begin the training again.
        may_fall_back = self.findings.user_checkpoint_step or not self._settings.is_new_job
        error_class = Incomplete if may_fall_back else NotExact
        missing = join_findings(self.findings.differences)
        narrower = ignore_advice(self.findings.differences, self._settings.ignore)
        advice = f"{ACCEPT_ADVICE}. {narrower}" if narrower else ACCEPT_ADVICE
        self._fail(error_class(f"the snapshot is incomplete: {missing}. {advice}"))

    def _downgrade(self, reasons: Sequence[str], verified: str = "none") -> None:
        """Lower the resume level to ``state``, or fail if the policy does not accept that."""
        self._comparison.reset()
        self._engine.notes.verified = VerifiedResume()
        self._require_accepted(reasons)
        if reasons:
            self._level = "state"
            self._reporter.report_resume_level(
                "state", self._comparison.restored_step, join_findings(reasons), verified
            )


@contextlib.contextmanager
def _withholding_peer_errors() -> Iterator[None]:
    """Wait for the recovery if a vote fails because a rank has died. That death must not count as a failed resume."""
    try:
        yield
    except RuntimeError as error:
        peer_errors.withhold(error)
        raise


def join_findings(findings: Sequence[object]) -> str:
    """Join findings into one message, without duplicates and limited to ``MAX_SHOWN_FINDINGS``."""
    unique = {str(finding): isinstance(finding, MinorFinding) for finding in findings}
    major = [text for text, is_minor in unique.items() if not is_minor]
    minor = [text for text, is_minor in unique.items() if is_minor]
    shown = [*major, *minor[:MAX_MINOR_FINDINGS]][:MAX_SHOWN_FINDINGS]
    text = "; ".join(shown)
    if len(unique) > len(shown):
        text += f"; and {len(unique) - len(shown)} more"
    return text


def _reasons_against_exact(vote: StepVote, verification: _Verification) -> list[str]:
    """Return the reasons for the level ``state``: what was observed, and then its causes, the most certain first."""
    reasons = [vote.deviation, vote.differences]
    possible_differences = "" if vote.is_equal else vote.possible_differences
    is_ruled_out = any(reasons) or bool(possible_differences) or vote.has_other_data
    if vote.has_next_step and not is_ruled_out:
        return []

    # On a GPU, the losses of the other ranks stay close for a few steps even if one rank has other data.
    if is_ruled_out or verification.bitwise_steps < MIN_MATCHING_STEPS:
        reasons.append(vote.host_evidence)
    if vote.deviation and not (vote.differences or vote.host_evidence):
        reasons.append(vote.suspected_host)
    if not vote.differences:  # otherwise that text already includes these findings
        if verification.equal_steps < MIN_MATCHING_STEPS:
            reasons.append(vote.unverified)
        reasons.append(possible_differences)
    return list(filter(None, reasons))

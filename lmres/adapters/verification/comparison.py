"""Compare the steps that a resumed process repeats with the hashes from their first execution.

On the CPU, a repeated step must be bitwise identical. GPU kernels may be nondeterministic, so there the loss only has
to be close, and no tensor that originally changed may stay unchanged in two consecutive steps. Without such hashes, as
in a new job or on another host, only the first batch is compared.
"""

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

from lmres.adapters.capture.fingerprint import AsyncFingerprint
from lmres.adapters.verification.step_hashes import (
    HASHED_STEPS,
    STEP_HASH_KINDS,
    HashKind,
    HashValue,
    StepHashes,
    decode_loss,
    is_same_batch,
    resolve_hash,
    stalled_tensor_mask,
)

MIN_MATCHING_STEPS = 2
LOSS_TOLERANCE = 0.01
"""The allowed loss difference, as a fraction of the largest recorded loss among the repeated steps."""


class ComparedStep(NamedTuple):
    """The result of comparing a repeated step with its first execution. All fields are falsy if no hashes exist."""

    deviation: str = ""
    """A message that says how the step differs, or an empty string."""
    has_different_batch: bool = False
    has_same_batch: bool = False
    has_same_bits: bool = False
    is_equal: bool = False
    """Whether the sampled weights are bitwise identical or, on a GPU, the loss is close."""
    is_nondeterministic: bool = False
    """Whether the previous attempt deviated differently, which means that no attempt would reproduce the step."""
    has_other_first_loss: bool = False
    """Whether the first step had another loss, although it began with the restored weights and had the same batch."""
    has_next: bool = False
    """Whether the next step can also be compared."""


class StepComparison:
    """Compares the steps after a restore with the hashes that the captured process recorded."""

    def __init__(self, hashes: StepHashes) -> None:
        self.restored_step = 0
        self._hashes = hashes
        self._expected: dict[HashKind, dict[int, int]] = {}
        self._restored_weights = 0
        self._next_batch = 0
        self._may_differ = False
        self._stalled_masks: list[int] = []
        """For each repeated step, a bit mask of the tensors that changed before the restart but not after it."""

    def load_expected(self, process: int, until: float = math.inf) -> None:
        """Load the hashes that an earlier process recorded, up to the step ``until``.

        The hashes remain available to the next attempt until ``reset`` is called.
        """
        self._hashes.continue_as(process)
        self._expected = {}
        for kind in STEP_HASH_KINDS:
            recorded = self._hashes.read(process, kind)
            self._expected[kind] = {step: value for step, value in recorded.items() if step <= until}

    def expect_next_batch(self, batch_hash: int, *, may_differ: bool) -> None:
        """Compare the first batch with the snapshot's hash, if any. With ``may_differ``, only a match counts."""
        self._may_differ = may_differ
        self._next_batch = batch_hash

    def begin(self, step: int, weights: int) -> None:
        """Record the restored step and the hash of its weights."""
        self.restored_step = step
        self._restored_weights = weights

    def reset(self) -> None:
        """Discard the earlier process's hashes and the retry hints. On a GPU the two executions drift apart."""
        self._expected = {}
        self._next_batch = 0
        self._hashes.reset()

    def compare(self, step: int, hashes: Mapping[HashKind, HashValue], batches: Collection[HashValue]) -> ComparedStep:
        """Compare a step with its first execution, and record a retry hint if it deviates.

        Args:
            step: The step that has just finished.
            hashes: The step's hashes, by kind.
            batches: The hashes of the step's batches. Any of them may match, because the earlier process may have died
                before the last batch.
        """
        expected = {kind: self._expected.get(kind, {}).get(step, 0) for kind in STEP_HASH_KINDS}
        lacks_batch = step == self.restored_step + 1 and not expected["batches"]
        if lacks_batch and (not self._may_differ or any(is_same_batch(batch, self._next_batch) for batch in batches)):
            expected["batches"] = self._next_batch
        actual = dict.fromkeys(STEP_HASH_KINDS, 0)
        for kind in STEP_HASH_KINDS:
            if expected[kind]:
                actual[kind] = resolve_hash(hashes.get(kind, 0))

        known_batches = []
        if expected["batches"]:
            known_batches = list(filter(resolve_hash, batches))
        if known_batches and not any(is_same_batch(batch, expected["batches"]) for batch in known_batches):
            self._hashes.retry_hints.record(other_data=True)
            return ComparedStep(f"step {step} used a different batch than before the restart", has_different_batch=True)

        has_next = step < self.restored_step + HASHED_STEPS and any(
            step + 1 in steps for steps in self._expected.values()
        )
        outcome = ComparedStep(has_same_batch=bool(known_batches), has_next=has_next)
        weights = actual["weights"]
        if not weights or weights == expected["weights"]:
            # Unchanged weights, as in frozen layers, are no evidence.
            is_equal = weights not in (0, self._restored_weights)
            return outcome._replace(is_equal=is_equal, has_same_bits=is_equal)

        loss = decode_loss(actual["losses"])
        expected_loss = decode_loss(expected["losses"])
        is_on_gpu = isinstance(hashes["weights"], AsyncFingerprint)
        has_other_loss = bool(actual["losses"]) and not self._is_loss_close(
            loss, expected_loss, LOSS_TOLERANCE if is_on_gpu else 0.0
        )
        is_first = step == self.restored_step + 1
        outcome = outcome._replace(has_other_first_loss=has_other_loss and is_first and outcome.has_same_batch)
        if not is_on_gpu:
            return self._record_deviation(
                outcome, step, "produced different parameters than before the restart", weights
            )

        if actual["moved"]:
            self._stalled_masks.append(stalled_tensor_mask(expected["moved"], actual["moved"]))
        if len(self._stalled_masks) >= MIN_MATCHING_STEPS and self._stalled_masks[-1] & self._stalled_masks[-2]:
            return self._record_deviation(outcome, step, "did not update tensors that it updated before the restart", 0)

        if has_other_loss:
            description = f"had a loss of {loss:.6g}, but {expected_loss:.6g} before the restart"
            return self._record_deviation(outcome, step, description, loss)
        return outcome._replace(is_equal=bool(actual["losses"]))

    def _is_loss_close(self, loss: float, expected: float, tolerance: float = LOSS_TOLERANCE) -> bool:
        steps = range(self.restored_step + 1, self.restored_step + HASHED_STEPS + 1)
        losses = [decode_loss(bits) for step, bits in self._expected.get("losses", {}).items() if step in steps]
        scale = max(filter(math.isfinite, map(abs, losses)), default=0.0)
        return not math.isfinite(expected) or abs(loss - expected) <= tolerance * scale

    def _record_deviation(self, outcome: ComparedStep, step: int, description: str, result: float) -> ComparedStep:
        """Record a deviation as a retry hint, and compare it with the deviation of the previous attempt.

        Args:
            outcome: The result of the comparison so far.
            step: The step that deviated.
            description: The rest of a message that begins with "step N".
            result: The weight hash or the loss that the step produced, or 0.

        Returns:
            A copy of ``outcome`` with ``deviation`` and ``is_nondeterministic`` set.
        """
        last_step, last_result = self._hashes.retry_hints.previous.result
        self._hashes.retry_hints.record(result=(step, result))

        is_same = result == last_result or (
            type(result) is float and self._is_loss_close(result, last_result, LOSS_TOLERANCE / 10)
        )
        is_nondeterministic = bool(last_step) and not (last_step == step and is_same)
        return outcome._replace(deviation=f"step {step} {description}", is_nondeterministic=is_nondeterministic)

"""Compare the steps that a resumed process repeats with the hashes that the earlier process has left.

On the CPU a step must give the same bits. Kernels of devices need not, so there its loss must be near the earlier one,
and each tensor that changed in two steps must still change.
"""

import math
from collections.abc import Iterable, Mapping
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
"""Of the largest loss among the repeated steps."""


class ComparedStep(NamedTuple):
    """How one repeated step compares with the earlier one. All is false if the earlier process has left nothing."""

    deviation: str = ""
    """How the step differs, as a sentence."""
    has_different_batch: bool = False
    has_same_batch: bool = False
    has_same_bits: bool = False
    is_equal: bool = False
    """It has given the same bits, or on a device a loss that is near."""
    is_nondeterministic: bool = False
    """The last attempt has deviated in another way, so no attempt would repeat the step."""
    has_next: bool = False
    """The next step can be compared too."""


class StepComparison:
    """Holds the hashes of the earlier process, and compares the steps after the restored one with them."""

    def __init__(self, hashes: StepHashes) -> None:
        self.restored_step = 0
        self._hashes = hashes
        self._expected: dict[HashKind, dict[int, int]] = {}
        self._restored_weights = 0
        self._stalled_masks: list[int] = []
        """For each repeated step, the tensors that changed in it before the restart and have not now."""

    def load_expected(self, process: int, until: float = math.inf) -> None:
        """Read what this earlier process has left, up to a step. It stays for the next attempt, until ``forget``."""
        self._hashes.continue_as(process)
        self._expected = {}
        for kind in STEP_HASH_KINDS:
            recorded = self._hashes.read(process, kind)
            self._expected[kind] = {step: value for step, value in recorded.items() if step <= until}

    def begin(self, step: int, weights: int) -> None:
        """Note the restored step, and the hash of its weights."""
        self.restored_step = step
        self._restored_weights = weights

    def reset(self) -> None:
        """From here on the hashes are this process's own: on a device the two drift apart."""
        self._expected = {}
        self._hashes.reset()

    def compare(self, step: int, hashes: Mapping[HashKind, HashValue], batches: Iterable[HashValue]) -> ComparedStep:
        """Compare the hashes of the step that was just made, and leave a lesson for the next attempt if it differs.
        Any of its ``batches`` may match, since the earlier process may have died before the last one."""
        expected = {kind: self._expected.get(kind, {}).get(step, 0) for kind in STEP_HASH_KINDS}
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
            is_equal = weights not in (0, self._restored_weights)  # frozen layers prove nothing
            return outcome._replace(is_equal=is_equal, has_same_bits=is_equal)
        if not isinstance(hashes["weights"], AsyncFingerprint):
            return self._record_deviation(
                outcome, step, "produced different parameters than before the restart", weights
            )

        if actual["moved"]:
            self._stalled_masks.append(stalled_tensor_mask(expected["moved"], actual["moved"]))
        if len(self._stalled_masks) >= MIN_MATCHING_STEPS and self._stalled_masks[-1] & self._stalled_masks[-2]:
            return self._record_deviation(outcome, step, "did not update tensors that it updated before the restart", 0)

        if actual["losses"]:
            loss = decode_loss(actual["losses"])
            expected_loss = decode_loss(expected["losses"])
            if not self._is_loss_close(loss, expected_loss):
                description = f"had a loss of {loss:.6g}, but {expected_loss:.6g} before the restart"
                return self._record_deviation(outcome, step, description, loss)
        return outcome._replace(is_equal=bool(actual["losses"]))

    def _is_loss_close(self, loss: float, expected: float, tolerance: float = LOSS_TOLERANCE) -> bool:
        steps = range(self.restored_step + 1, self.restored_step + HASHED_STEPS + 1)
        losses = [decode_loss(bits) for step, bits in self._expected.get("losses", {}).items() if step in steps]
        scale = max(filter(math.isfinite, map(abs, losses)), default=0.0)
        return not math.isfinite(expected) or abs(loss - expected) <= tolerance * scale

    def _record_deviation(self, outcome: ComparedStep, step: int, description: str, result: float) -> ComparedStep:
        last_step, last_result = self._hashes.retry_hints.previous.get("result", (0, 0))
        self._hashes.retry_hints.record(result=(step, result))

        is_same = result == last_result or (
            type(result) is float and self._is_loss_close(result, last_result, LOSS_TOLERANCE / 10)
        )
        is_nondeterministic = bool(last_step) and not (last_step == step and is_same)
        return outcome._replace(deviation=f"step {step} {description}", is_nondeterministic=is_nondeterministic)

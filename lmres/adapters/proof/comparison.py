"""Compare the steps that a resumed process repeats with the hashes that the earlier process has left.

On the CPU a step must give the same bits. Kernels of devices need not, so there its loss must be near the earlier one,
and each tensor that changed in two steps must still change.
"""

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from lmres.adapters.capture.fingerprint import Late
from lmres.adapters.proof.step_hashes import (
    STEPS,
    SUBJECTS,
    Number,
    StepHashes,
    Subject,
    as_loss,
    awaited,
    is_same_batch,
    standing,
)

PROOF_STEPS = 2
TOLERANCE = 0.01
"""Of the largest loss among the repeated steps."""


class ComparedStep(NamedTuple):
    """How one repeated step compares with the earlier one. All is false if the earlier process has left nothing."""

    deviation: str = ""
    """How the step differs, as a sentence."""
    has_other_batch: bool = False
    has_same_batch: bool = False
    has_same_bits: bool = False
    is_equal: bool = False
    """It has given the same bits, or on a device a loss that is near."""
    is_random: bool = False
    """The last attempt has deviated in another way, so no attempt would repeat the step."""
    has_next: bool = False
    """The next step can be compared too."""


class StepComparison:
    """Holds the hashes of the earlier process, and compares the steps after the restored one with them."""

    def __init__(self, hashes: StepHashes) -> None:
        self.restored_step = 0
        self._hashes = hashes
        self._expected: dict[Subject, dict[int, int]] = {}
        self._restored_weights = 0
        self._standing: list[int] = []
        """For each repeated step, the tensors that changed in it before the restart and have not now."""

    def expect(self, process: int, until: float = math.inf) -> None:
        """Read what this earlier process has left, up to a step. It stays for the next attempt, until ``forget``."""
        self._hashes.continue_as(process)
        self._expected = {}
        for kind in SUBJECTS:
            recorded = self._hashes.of(process, kind)
            self._expected[kind] = {step: value for step, value in recorded.items() if step <= until}

    def begin(self, step: int, weights: int) -> None:
        """Note the restored step, and the hash of its weights."""
        self.restored_step = step
        self._restored_weights = weights

    def forget(self) -> None:
        """From here on the hashes are this process's own: on a device the two drift apart."""
        self._expected = {}
        self._hashes.begin_anew()

    def compare(self, step: int, found: Mapping[Subject, Number], batches: Iterable[Number]) -> ComparedStep:
        """Compare the hashes of the step that was just made, and leave a lesson for the next attempt if it differs.
        Any of its ``batches`` may match, since the earlier process may have died before the last one."""
        expected = {kind: self._expected.get(kind, {}).get(step, 0) for kind in SUBJECTS}
        actual = dict.fromkeys(SUBJECTS, 0)
        for kind in SUBJECTS:
            if expected[kind]:
                actual[kind] = awaited(found.get(kind, 0))

        known_batches = []
        if expected["batches"]:
            known_batches = list(filter(awaited, batches))
        if known_batches and not any(is_same_batch(batch, expected["batches"]) for batch in known_batches):
            self._hashes.lessons.keep(other_data=True)
            return ComparedStep(f"step {step} used a different batch than before the restart", has_other_batch=True)

        has_next = step < self.restored_step + STEPS and any(step + 1 in steps for steps in self._expected.values())
        outcome = ComparedStep(has_same_batch=bool(known_batches), has_next=has_next)
        weights = actual["weights"]
        if not weights or weights == expected["weights"]:
            is_equal = weights not in (0, self._restored_weights)  # frozen layers prove nothing
            return outcome._replace(is_equal=is_equal, has_same_bits=is_equal)
        if not isinstance(found["weights"], Late):
            return self._deviates(outcome, step, "produced different parameters than before the restart", weights)

        if actual["moved"]:
            self._standing.append(standing(expected["moved"], actual["moved"]))
        if len(self._standing) >= PROOF_STEPS and self._standing[-1] & self._standing[-2]:
            return self._deviates(outcome, step, "did not update tensors that it updated before the restart", 0)

        if actual["losses"]:
            loss = as_loss(actual["losses"])
            expected_loss = as_loss(expected["losses"])
            if not self._is_near(loss, expected_loss):
                description = f"had a loss of {loss:.6g}, but {expected_loss:.6g} before the restart"
                return self._deviates(outcome, step, description, loss)
        return outcome._replace(is_equal=bool(actual["losses"]))

    def _is_near(self, a: float, b: float, tolerance: float = TOLERANCE) -> bool:
        steps = range(self.restored_step + 1, self.restored_step + STEPS + 1)
        losses = [as_loss(bits) for step, bits in self._expected.get("losses", {}).items() if step in steps]
        scale = max(filter(math.isfinite, map(abs, losses)), default=0.0)
        return not math.isfinite(b) or abs(a - b) <= tolerance * scale

    def _deviates(self, seen: ComparedStep, step: int, what: str, result: float) -> ComparedStep:
        last_step, last_result = self._hashes.lessons.before.get("result", (0, 0))
        self._hashes.lessons.keep(result=(step, result))

        is_same = result == last_result or (
            type(result) is float and self._is_near(result, last_result, TOLERANCE / 10)
        )
        is_nondeterministic = bool(last_step) and not (last_step == step and is_same)
        return seen._replace(deviation=f"step {step} {what}", is_random=is_nondeterministic)

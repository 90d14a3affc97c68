"""Hash the steps that follow a snapshot, and have the steps that follow a restore verified against these hashes."""

import functools
import math
from collections.abc import Sequence
from types import FrameType

import torch

from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.snapshots.checked_vault import CheckedVault
from lmres.adapters.snapshots.state import StateContents
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Activity, Guard
from lmres.adapters.steps.listeners import NEVER, ForwardArguments, StepListener
from lmres.adapters.verification.step_hashes import StepHashes, has_activations, hash_batch
from lmres.adapters.verification.verifier import ResumeVerifier


class StepHashing(StepListener):
    """Passes the batch, the loss and a sample of the weights of each hashed step to the verifier.

    Args:
        engine: Tracks the program's steps.
        guard: Keeps errors away from the program.
        contents: Samples the weights.
        hashes: The log of step hashes, which knows up to which step they are needed.
        verifier: Stores the hashes, or compares them.
        destination: Stores the hash of the batch that follows a snapshot in that snapshot.
    """

    def __init__(
        self,
        engine: StepEngine,
        guard: Guard,
        contents: StateContents,
        hashes: StepHashes,
        verifier: ResumeVerifier,
        destination: CheckedVault,
    ) -> None:
        self._engine = engine
        self._guard = guard
        self._contents = contents
        self._hashes = hashes
        self._verifier = verifier
        self._destination = destination

    def next_due_step(self, step: int) -> float:
        is_idle = step >= self._hashes.hash_until_step and not self._hashes.has_pending and self._verifier.is_done
        return NEVER if is_idle else step

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        engine = self._engine
        if not self._verifier.is_done:
            with engine.gate.checking():
                self._verifier.before_step()
                if engine.is_passive:
                    self._verifier.follow_votes()
        if engine.steps < self._hashes.hash_until_step:
            cuda_graphs.when_launched(functools.partial(self._record_batch, engine.steps + 1, arguments))

    def _record_batch(self, step: int, arguments: ForwardArguments) -> None:
        def record() -> None:
            batch_hash = hash_batch(arguments)
            self._verifier.record_batch(step, batch_hash)
            self._destination.add_next_batch(step - 1, 0 if has_activations(arguments) else batch_hash)

        self._guard.run(record, Activity.STEP_HASHES)

    def on_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None:
        if self._engine.steps < self._hashes.hash_until_step:
            self._guard.run(lambda: self._record_loss(tensors), Activity.STEP_HASHES)

    def _record_loss(self, tensors: Sequence[torch.Tensor]) -> None:
        self._verifier.record_loss(tensors)
        if self._destination.is_capturing and any(map(_is_bad_cpu_loss, tensors)):
            self._destination.forget_next_batch()

    def on_step(self, step: int) -> None:
        engine = self._engine
        with engine.gate.checking():
            if step <= self._hashes.hash_until_step or self._hashes.has_pending:
                self._guard.run(lambda: self._hash_step(step), Activity.STEP_HASHES)
            if not self._verifier.is_done:  # the other ranks wait for this rank's result
                vote = functools.partial(self._verifier.after_step, votes=not engine.is_passive)
                engine.protection.run_or_give_up(f"failed to record step {step}", vote)

    def _hash_step(self, step: int) -> None:
        if step <= self._hashes.hash_until_step:
            self._verifier.record_step(step, self._contents.fingerprint(with_buffers=True))
        self._hashes.poll()

    def on_user_save(self) -> None:
        """Log the weights of a user checkpoint, by which a restarted program's load reveals its step."""
        if self._engine.is_protected:
            step = self._engine.steps
            self._guard.run(lambda: self._hashes.add("saved", step, self._contents.fingerprint()), Activity.STEP_HASHES)


def _is_bad_cpu_loss(loss: torch.Tensor) -> bool:
    if type(loss) is not torch.Tensor or not (loss.is_cpu and loss.numel() == 1 and loss.is_floating_point()):
        return False
    with plain_tensor_ops():
        return not math.isfinite(loss.detach().item())

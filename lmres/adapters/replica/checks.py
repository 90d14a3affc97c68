"""What replicas compare: digests of their tensors, and replays of the model's parts."""

import time
from collections.abc import Iterable
from typing import Any

import torch

from lmres.adapters.capture.async_reads import AsyncDigest
from lmres.adapters.capture.collect import collect
from lmres.adapters.capture.layout import replica_signature
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.adapters.replay import machine
from lmres.adapters.replay.player import Replayer


def digest_state(models: Iterable[torch.nn.Module], optimizers: Iterable[torch.optim.Optimizer]) -> tuple[str, str]:
    """Return the layout of the state that replicas share, and its digest. Only the digests of equal layouts can be
    compared. The host waits for its device, which reads the state once."""
    state = collect(TrainingState(roots=tuple(models), optimizers=tuple(optimizers)))
    with plain_tensor_ops():
        digest = str(AsyncDigest([item.tensor for item in state.shared]))
    return replica_signature(state, machine.signature()), digest


class TimedReplayer(Replayer):
    """A player that measures how long its replays take."""

    _elapsed_s = 0.0

    def on_step_boundary(self, step: int, roots: list[Any], arguments: tuple[object, object]) -> None:
        start_s = time.perf_counter()
        super().on_step_boundary(step, roots, arguments)
        self._elapsed_s += time.perf_counter() - start_s + self.take_device_s()

    def take_elapsed_s(self) -> float:
        """Return the time of the replays since the last call."""
        spent_s, self._elapsed_s = self._elapsed_s, 0.0
        return spent_s

    def set_interval(self, steps: int) -> None:
        """Change the interval. All ranks must do that at the same step."""
        self.interval_steps = steps

"""Compute the values that replicas compare to detect silent data corruption: state digests and replay results."""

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
    """Hash the state that should be identical on all replicas.

    This synchronizes with the device, which reads the state once.

    Returns:
        A signature of the state's layout, and the digest. Digests are only comparable if their signatures are equal.
    """
    state = collect(TrainingState(roots=tuple(models), optimizers=tuple(optimizers)))
    with plain_tensor_ops():
        digest = str(AsyncDigest([item.tensor for item in state.shared]))
    return replica_signature(state, machine.signature()), digest


class TimedReplayer(Replayer):
    """A ``Replayer`` that measures the host and device time spent on replays."""

    _elapsed_s = 0.0

    def on_step_boundary(self, step: int, roots: list[Any], arguments: tuple[object, object]) -> None:
        start_s = time.perf_counter()
        super().on_step_boundary(step, roots, arguments)
        self._elapsed_s += time.perf_counter() - start_s + self.take_device_s()

    def take_elapsed_s(self) -> float:
        """Return the seconds spent on replays since the last call."""
        spent_s, self._elapsed_s = self._elapsed_s, 0.0
        return spent_s

    def set_interval(self, steps: int) -> None:
        """Set the number of steps between replays. All ranks must call this at the same step."""
        self.interval_steps = steps

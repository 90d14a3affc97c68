"""Provide what replicas compare to detect silent data corruption: state digests and replays."""

from collections.abc import Iterable

import torch

from lmres.adapters.capture.async_reads import AsyncDigest
from lmres.adapters.capture.collect import collect
from lmres.adapters.capture.layout import replica_signature
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.adapters.detectors.replay import machine
from lmres.adapters.detectors.replay.player import Replayer
from lmres.gemini.protocol.replay_pace import ReplayPace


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


class ReplayControl:
    """Lets quorum mode read the cost of a worker's replays, and set their pace."""

    def __init__(self, replayer: Replayer) -> None:
        self._replayer = replayer

    @property
    def cost_s(self) -> float:
        """The measured seconds of one replay."""
        return self._replayer.load.cost_s

    def set_interval(self, steps: int) -> None:
        """Set the number of steps between replays. All ranks must call this at the same step."""
        self._replayer.pace = ReplayPace(steps)

"""Check after the first step that all replicas hold the same training state.

ZeRO and similar methods shard the optimizer state across all ranks. No replica could then continue without the shard of
a lost replica, and the parameters would silently be wrong. This check rejects such programs early.
"""

import math
from datetime import timedelta

import msgspec
import torch

from lmres.autoresume.replica.engine import ReplicaEngine
from lmres.quorum.collectives.reductions import local_shard
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.torch_store import RunStore

MAX_SAMPLES = 100
RELATIVE_TOLERANCE = 0.01
"""Tolerance for comparing samples, because different processors round differently."""
EXCHANGE_TIMEOUT_S = 5.0


class EqualityCheck:
    """Compares samples of the parameters and optimizer state within a lane, by exchanging them through the store."""

    def __init__(self, engine: ReplicaEngine, replicas: QuorumSession, program_store: RunStore) -> None:
        self._engine = engine
        self._replicas = replicas
        self._store = program_store
        self._is_checked = False

    def on_step_boundary(self, step: int) -> None:
        """Run the check once, after the first optimizer step. Ends the run if the replicas differ."""
        if self._is_checked or not self._engine.has_stepped:
            return
        self._is_checked = True

        replicas = self._replicas
        store = self._store
        keys = [f"{replicas.epoch}/{replicas.rank}/{slot}" for slot in replicas.slots]
        local_samples = self._sample_state()
        try:
            store.set(f"{replicas.epoch}/{replicas.rank}/{replicas.slot}", msgspec.msgpack.encode(local_samples))
            store.wait(keys, timedelta(seconds=EXCHANGE_TIMEOUT_S))
            all_samples = [msgspec.msgpack.decode(data, type=list[float]) for data in store.multi_get(keys)]
        except RuntimeError:  # a replica was lost
            return

        if not all(_are_close(local_samples, samples) for samples in all_samples):
            self._engine.refuse(
                "the replicas hold different parts of the training state, so none could continue without the others."
                " ZeRO and FSDP over all ranks do that. Use mode: restart, or shard the state only within a replica"
            )

    def _sample_state(self) -> list[float]:
        """Return the sizes and middle elements of up to ``MAX_SAMPLES`` parameters and optimizer state tensors."""
        tensors = []
        for optimizer in self._engine.optimizers:
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    values = parameter, *optimizer.state.get(parameter, {}).values()
                    tensors += [local_shard(value) for value in values if isinstance(value, torch.Tensor)]
        tensors = [tensor for tensor in tensors if tensor.numel()]

        stride = max(1, math.ceil(len(tensors) / MAX_SAMPLES))
        sizes = []
        middle_elements = []
        for tensor in tensors[::stride]:
            middle_index = tuple(size // 2 for size in tensor.shape)
            sizes.append(float(tensor.numel()))
            middle_elements.append(tensor[middle_index].float())
        if self._replicas.config.uses_local_steps:  # the values differ by design
            return sizes
        return sizes + [element.item() for element in middle_elements]


def _are_close(local_samples: list[float], peer_samples: list[float]) -> bool:
    if len(local_samples) != len(peer_samples):
        return False
    local = torch.tensor(local_samples, device="cpu")  # the program may have set another default device
    peer = torch.tensor(peer_samples, device="cpu")
    return bool(torch.allclose(local, peer, rtol=RELATIVE_TOLERANCE, equal_nan=True))

"""Check that all replicas hold the same state after the first step.

ZeRO and similar methods divide the optimizer's state among all ranks. If one of them is lost, no other can continue
without its part, and the parameters would silently be wrong.
"""

import functools
from datetime import timedelta

import msgspec
import torch

from lmres.adapters.replica.engine import ReplicaEngine
from lmres.errors import ConfigError
from lmres.quorum.collectives.reductions import local_part
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.torch_store import RunStore

MAX_SAMPLES = 100
MAX_DIFFERENCE = 0.01
"""Relative. Different processors round differently."""
WAIT_S = 5.0


class EqualityCheck:
    """Compares samples of the replicas' states through ``program``, the store for what concerns all of them."""

    def __init__(self, engine: ReplicaEngine, replicas: Replicas, program: RunStore) -> None:
        self._engine = engine
        self._replicas = replicas
        self._program = program
        self._is_checked = False

    def at_boundary(self, step: int) -> None:
        """Compare the optimizers and their parameters once. Raises ConfigError if they differ."""
        if self._is_checked or not self._engine.has_stepped:
            return
        self._is_checked = True
        replicas = self._replicas
        store = self._program
        keys = [f"{replicas.epoch}/{replicas.rank}/{slot}" for slot in replicas.slots]
        mine = self._samples()
        try:
            store.set(f"{replicas.epoch}/{replicas.rank}/{replicas.slot}", msgspec.msgpack.encode(mine))
            store.wait(keys, timedelta(seconds=WAIT_S))
            everyone = [msgspec.msgpack.decode(found, type=list[float]) for found in store.multi_get(keys)]
        except RuntimeError:  # a replica was lost
            return
        on_host = functools.partial(torch.tensor, device="cpu")  # the program may have set another default device
        is_close = functools.partial(torch.allclose, on_host(mine), rtol=MAX_DIFFERENCE, equal_nan=True)
        if not all(len(other) == len(mine) and is_close(on_host(other)) for other in everyone):
            raise ConfigError(
                "the replicas hold different parts of the training state, so none could continue without the others."
                " ZeRO and FSDP over all ranks do that. Use mode: restart, or divide the state only within a replica"
            )

    def _samples(self) -> list[float]:
        """Return the size and the middle element of some of the optimizers' tensors."""
        found = []
        for optimizer in self._engine.optimizers:
            for parameter in (each for group in optimizer.param_groups for each in group["params"]):
                values = parameter, *optimizer.state.get(parameter, {}).values()
                found += [local_part(each) for each in values if isinstance(each, torch.Tensor)]
        found = [each for each in found if each.numel()]
        some = found[:: -(-len(found) // MAX_SAMPLES) or 1]
        middle = [each[tuple(size // 2 for size in each.shape)].float() for each in some]
        return [float(each.numel()) for each in some] + [value.item() for value in middle]

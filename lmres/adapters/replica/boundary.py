"""The program's state between two steps, as it goes from one replica to another."""

from collections.abc import Collection
from dataclasses import dataclass, replace
from types import FrameType
from typing import NamedTuple

import torch

from lmres.adapters.bootstrap.assemble import Attachment
from lmres.adapters.capture.layout import in_pieces, plan_layout
from lmres.adapters.capture.state import CollectedState
from lmres.adapters.capture.tensors import memory_of
from lmres.adapters.program.engine import Arguments
from lmres.adapters.program.route import Route
from lmres.adapters.replica.buckets import BucketOrders
from lmres.adapters.snapshots.captured import FIRST_GRAPH, FIRST_RNG, GRAPH
from lmres.gemini.client.mapped import Restored

VARIABLE_BYTES = 1 << 20
"""A larger tensor in the program's variables is sent only with the complete state."""


@dataclass(frozen=True, slots=True)
class LiveSnapshot:
    """A snapshot whose tensors are the program's own memory. It is valid until the program goes on."""

    _state: CollectedState

    @property
    def nbytes(self) -> int:
        return plan_layout(self._state).total_bytes

    def beside_variables(self) -> frozenset[str]:
        """Return the names of the tensors that a newcomer does not need to follow the program's variables."""
        item_names = dict(self._state.meta["extra_tensors"])
        required = {item_names[name] for name in (GRAPH, FIRST_GRAPH, FIRST_RNG)}
        variables = set(item_names.values())
        return frozenset(
            item.name
            for item in (*self._state.shared, *self._state.own)
            if item.name not in required and (item.name not in variables or item.tensor.nbytes > VARIABLE_BYTES)
        )

    def pieces(self, left_out: Collection[str]) -> list[list[torch.Tensor]]:
        """Return the bytes of the own part and of the shared part. They describe the tensors ``left_out``, but do not
        have their values."""
        shared = tuple(item for item in self._state.shared if item.name not in left_out)
        rank_local = tuple(item for item in self._state.own if item.name not in left_out)
        state = replace(self._state, shared=shared, own=rank_local)
        return list(map(list, in_pieces(state, plan_layout(state))))


@dataclass(frozen=True, slots=True)
class StepBoundary:
    """The program between two steps: at the head of its loop, or else at a forward with these ``arguments``."""

    _parts: Attachment
    frame: FrameType
    arguments: Arguments | None

    @property
    def is_reachable(self) -> bool:
        """Whether a new process can be brought to this place."""
        engine = self._parts.engine
        return bool(engine.attempts and (self.arguments is None or engine.loops.problem))

    def route(self) -> Route:
        """Return the loops that lead here. The result is hashable, and JSON can hold it."""
        if self.arguments is not None:
            return Route((), ())
        path, _ = self._parts.engine.loops.route(self.frame)
        return Route(tuple(path.running), tuple(path.ended))

    def snapshot(self) -> LiveSnapshot:
        return LiveSnapshot(self._parts.checkpointer.snapshot((self.frame, self.arguments)))


class DonorState(NamedTuple):
    """A replica's answer to a newcomer.

    Attributes:
        step: That of the sender.
        parts: The bytes of the own part and of the shared part of its snapshot.
        lacking: The names of the tensors that it describes but does not have.
        is_complete: The newcomer takes part with it. Otherwise it has only the program's variables.
        state_bytes: The size of the complete state.
        orders: Those of DDP's buckets. None with a stored state.
        groups: Where each process group of the sender was created, and whether the newcomer must have one from there.
    """

    step: int
    parts: tuple[torch.Tensor, ...]
    lacking: frozenset[str] = frozenset()
    is_complete: bool = True
    state_bytes: int = 0
    orders: BucketOrders | None = None
    groups: tuple[tuple[str, bool], ...] = ()

    def as_restored(self) -> Restored:
        rank_local, shared = map(memory_of, self.parts)
        size = len(rank_local) + len(shared)
        return Restored(
            step=self.step, origin=-1, source="replica", shared=shared, own=rank_local, bytes=size, fetch_ms=0.0
        )

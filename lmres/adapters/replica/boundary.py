"""The program's state between two steps, as it goes from one replica to another."""

from collections.abc import Collection
from dataclasses import dataclass, replace
from types import FrameType
from typing import NamedTuple

import torch

from lmres.adapters.bootstrap.assemble import Attachment
from lmres.adapters.capture.layout import plan_layout, to_byte_tensors
from lmres.adapters.capture.state import CollectedState
from lmres.adapters.capture.tensors import writable_view
from lmres.adapters.program.call_path import CallPath
from lmres.adapters.program.engine import ForwardArguments
from lmres.adapters.replica.buckets import BucketOrders
from lmres.adapters.snapshots.captured import BASELINE_GRAPH, GRAPH, INITIAL_RNG
from lmres.gemini.client.mapped import RestoredSnapshot

MAX_VARIABLE_BYTES = 1 << 20
"""A larger tensor in the program's variables is sent only with the complete state."""


@dataclass(frozen=True, slots=True)
class LiveSnapshot:
    """A snapshot whose tensors are the program's own memory. It is valid until the program goes on."""

    _state: CollectedState

    @property
    def nbytes(self) -> int:
        return plan_layout(self._state).total_bytes

    def deferrable_tensors(self) -> frozenset[str]:
        """Return the names of the tensors that a newcomer does not need to follow the program's variables."""
        item_names = dict(self._state.meta["extra_tensors"])
        required = {item_names[name] for name in (GRAPH, BASELINE_GRAPH, INITIAL_RNG)}
        variables = set(item_names.values())
        return frozenset(
            item.name
            for item in (*self._state.shared, *self._state.own)
            if item.name not in required and (item.name not in variables or item.tensor.nbytes > MAX_VARIABLE_BYTES)
        )

    def byte_chunks(self, omitted: Collection[str]) -> list[list[torch.Tensor]]:
        """Return the bytes of the own part and of the shared part. They describe the tensors ``left_out``, but do not
        have their values."""
        shared = tuple(item for item in self._state.shared if item.name not in omitted)
        rank_local = tuple(item for item in self._state.own if item.name not in omitted)
        state = replace(self._state, shared=shared, own=rank_local)
        return list(map(list, to_byte_tensors(state, plan_layout(state))))


@dataclass(frozen=True, slots=True)
class StepBoundary:
    """The program between two steps: at the head of its loop, or else at a forward with these ``arguments``."""

    _attachment: Attachment
    frame: FrameType
    arguments: ForwardArguments | None

    @property
    def is_reachable(self) -> bool:
        """Whether a new process can be brought to this place."""
        engine = self._attachment.engine
        return bool(engine.attempts and (self.arguments is None or engine.loops.problem))

    def call_path(self) -> CallPath:
        """Return the loops that lead here. The result is hashable, and JSON can hold it."""
        if self.arguments is not None:
            return CallPath((), ())
        path, _ = self._attachment.engine.loops.get_call_path(self.frame)
        return CallPath(tuple(path.running), tuple(path.ended))

    def snapshot(self) -> LiveSnapshot:
        return LiveSnapshot(self._attachment.checkpointer.collect_state((self.frame, self.arguments)))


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

    def as_restored(self) -> RestoredSnapshot:
        rank_local, shared = map(writable_view, self.parts)
        size = len(rank_local) + len(shared)
        return RestoredSnapshot(
            step=self.step, origin=-1, source="replica", shared=shared, own=rank_local, bytes=size, fetch_ms=0.0
        )

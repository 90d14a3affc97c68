"""The training state at a step boundary, as a donor captures it and as a joining replica receives it."""

from collections.abc import Collection
from dataclasses import dataclass, replace
from types import FrameType
from typing import NamedTuple

import torch

from lmres.adapters.capture.layout import plan_layout, to_byte_tensors
from lmres.adapters.capture.state import CollectedState
from lmres.adapters.capture.tensors import writable_view
from lmres.adapters.schema.metadata import BASELINE_GRAPH, GRAPH, INITIAL_RNG
from lmres.adapters.schema.position import CallPath
from lmres.adapters.steps.listeners import ForwardArguments
from lmres.adapters.verification.step_hashes import resolve_hash
from lmres.autoresume.attachment import ProgramAttachment
from lmres.autoresume.replica.buckets import BucketOrders
from lmres.autoresume.replica.rank_local_variables import RankLocalVariables
from lmres.gemini.client.mapped import RestoredSnapshot

MAX_VARIABLE_BYTES = 1 << 20
"""Tensors in the program's variables that exceed this size are only sent with the complete state."""


@dataclass(frozen=True, slots=True)
class LiveSnapshot:
    """A snapshot that references the program's tensors without copying them. Valid until the program continues."""

    _state: CollectedState

    @property
    def nbytes(self) -> int:
        return plan_layout(self._state).total_bytes

    def deferrable_tensors(self) -> frozenset[str]:
        """Return the names of the tensors that a joining replica does not need while it only restores variables."""
        item_names = dict(self._state.meta["extra_tensors"])
        required = {item_names[name] for name in (GRAPH, BASELINE_GRAPH, INITIAL_RNG)}
        variables = set(item_names.values())
        return frozenset(
            item.name
            for item in (*self._state.shared, *self._state.own)
            if item.name not in required and (item.name not in variables or item.tensor.nbytes > MAX_VARIABLE_BYTES)
        )

    def byte_chunks(self, omitted: Collection[str]) -> list[list[torch.Tensor]]:
        """Return the rank-local part and the shared part, each as a list of byte tensors.

        The metadata still describes the tensors named in ``omitted``, but their values are left out.
        """
        shared = tuple(item for item in self._state.shared if item.name not in omitted)
        rank_local = tuple(item for item in self._state.own if item.name not in omitted)
        state = replace(self._state, shared=shared, own=rank_local)
        return list(map(list, to_byte_tensors(state, plan_layout(state))))


@dataclass(frozen=True, slots=True)
class StepBoundary:
    """The point between two steps at which the program currently is.

    Attributes:
        frame: The program's stack frame at the boundary.
        arguments: The forward arguments if the boundary is at a forward pass, or None if it is at the loop head.
    """

    _attachment: ProgramAttachment
    frame: FrameType
    arguments: ForwardArguments | None
    _variables: RankLocalVariables | None = None

    @property
    def is_reachable(self) -> bool:
        """Whether a new process can resume at this boundary."""
        engine = self._attachment.engine
        return bool(engine.attempts and (self.arguments is None or engine.loops.problem))

    def call_path(self) -> CallPath:
        """Return the call path to this boundary, in a hashable and JSON-serializable form."""
        if self.arguments is not None:
            return CallPath((), ())
        path, _ = self._attachment.engine.loops.get_call_path(self.frame)
        return CallPath(tuple(path.running), tuple(path.ended))

    def capture(self) -> None:
        """Take a snapshot in the vault now, unless snapshots are deferred. All ranks of the replica must call this."""
        attachment = self._attachment
        if self._variables is None or not self._variables.defer_reason(self.frame):
            attachment.checkpointer.capture_now(attachment.engine.steps, (self.frame, self.arguments))

    def snapshot(self) -> LiveSnapshot:
        """Collect the training state at this boundary without copying its tensors."""
        attachment = self._attachment
        if self._variables is not None:
            self._variables.update(attachment.engine.steps, self.frame)
        attachment.engine.notes.donor_weights = resolve_hash(attachment.contents.fingerprint())
        try:
            return LiveSnapshot(attachment.checkpointer.collection.collect((self.frame, self.arguments)))
        finally:
            attachment.engine.notes.donor_weights = 0


class DonorState(NamedTuple):
    """The state that a joining replica has received from its donor.

    Attributes:
        step: The step at which the donor captured the state.
        parts: The rank-local part and the shared part of the snapshot, as byte tensors.
        lacking: The names of the tensors that the snapshot describes but does not contain.
        is_complete: Whether the replica can start training from this state. If not, it only has the program's
            variables.
        state_bytes: The size of the complete state.
        orders: The donor's DDP bucket orders, or None if the state comes from a stored snapshot.
        groups: For each of the donor's process groups, the call site that created it, and whether the joining replica
            must have a group from that call site.
    """

    step: int
    parts: tuple[torch.Tensor, ...]
    lacking: frozenset[str] = frozenset()
    is_complete: bool = True
    state_bytes: int = 0
    orders: BucketOrders | None = None
    groups: tuple[tuple[str, bool], ...] = ()

    @property
    def is_live(self) -> bool:
        """Whether the state comes from a replica that is training, rather than from a stored snapshot."""
        return self.orders is not None or not self.is_complete

    def as_restored(self) -> RestoredSnapshot:
        """Wrap the received bytes as a ``RestoredSnapshot``, as if they had come from the vault."""
        rank_local, shared = map(writable_view, self.parts)
        size = len(rank_local) + len(shared)
        return RestoredSnapshot(
            step=self.step, origin=-1, source="replica", shared=shared, own=rank_local, bytes=size, fetch_ms=0.0
        )

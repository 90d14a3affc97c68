"""What replicas tell new ones: in the store, and in the answers of a reconfiguration."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

from lmres.adapters.capture.tensors import memory_of
from lmres.adapters.program.route import Route
from lmres.gemini.client.mapped import Restored
from lmres.quorum.collectives.torch_store import RunStore
from lmres.rendezvous.protocol import records
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.store.api import Store


class ForNewcomer(NamedTuple):
    """``image``: the own and the shared part of the sender's state after ``step``. ``left_out``: the items that it
    lacks. If it ``is_whole``, the newcomer has equal ones and takes part. Else it has only the variables.
    ``state_bytes``: the size of the whole state. ``update_bytes``, ``repeatable_bytes``: see ``updates.py``.
    ``orders``: see ``buckets.py``; None with a stored state. ``groups``: see ``groups.py``."""

    step: int
    image: tuple[Any, ...]
    is_whole: bool = True
    left_out: frozenset[str] = frozenset()
    state_bytes: int = 0
    update_bytes: int = 0
    repeatable_bytes: int = 0
    orders: dict[int, Any] | None = None
    groups: tuple[tuple[str, bool], ...] = ()

    def as_restored(self) -> Restored:
        own, shared = map(memory_of, self.image)
        size = len(own) + len(shared)
        return Restored(step=self.step, origin=-1, source="replica", shared=shared, own=own, bytes=size, fetch_ms=0.0)


class Begun:
    """Reads and writes the record of this name."""

    def __init__(self, store: Store, keys: records.Keys) -> None:
        self._store, self._key = RunStore(store, ""), keys.of(records.Begun)

    def __bool__(self) -> bool:
        return self._store.check([self._key]) and decode(records.Begun, self._store.get(self._key).decode()).has_begun

    def note(self, *, has_begun: bool) -> None:
        if has_begun != bool(self):  # each write wakes agents
            self._store.set(self._key, encode(records.Begun(has_begun=has_begun)))


class SharedRoute:
    """The route on which the replicas train. A new one must know it before its program begins. ``program``: the store
    for what concerns the program of all replicas. ``rank``: the place of this process within its replica."""

    def __init__(self, program: RunStore, rank: int) -> None:
        self._program, self._key = program, f"route/{rank}"

    def read(self) -> Route | None:
        """Return None if no replica has made a step yet. Raises RuntimeError if the store fails."""
        return Route.read(json.loads(self._program.get(self._key))) if self._program.check([self._key]) else None

    def write(self, route: Route) -> None:
        """Raises RuntimeError if the store fails."""
        self._program.set(self._key, json.dumps(route))

"""What replicas publish for new ones: in the store, and in the answers of a meeting."""

from __future__ import annotations

import json
from typing import NamedTuple

import torch

from lmres.adapters.replica.buckets import BucketOrders
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.healing.groups import CallSites
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.records import Begun, Keys
from lmres.store.api import Store


class ForNewcomer(NamedTuple):
    """A sender's answer to a newcomer.

    Attributes:
        step: That of the sender.
        parts: The own part and the shared part of its snapshot.
        is_complete: The newcomer takes part with it. Otherwise it has only the program's variables.
        left_out: The tensors that it lacks. If it is complete, the newcomer has equal ones.
        state_bytes: The size of the complete state.
        update_bytes: The most that one update of a pre-copy needs.
        repeatable_bytes: How much of the state a pre-copy can bring.
        orders: Those of DDP's buckets. None with a stored state.
        groups: Where the sender's process groups were created.
    """

    step: int
    parts: tuple[torch.Tensor, ...]
    is_complete: bool = True
    left_out: frozenset[str] = frozenset()
    state_bytes: int = 0
    update_bytes: int = 0
    repeatable_bytes: int = 0
    orders: BucketOrders | None = None
    groups: CallSites = ()


class TrainingRecords:
    """What a new process must know before its program begins: whether the others have begun, and in which loops they
    train. ``rank``: its place within its replica. All calls raise RuntimeError if the store fails."""

    def __init__(self, store: Store, keys: Keys, rank: int) -> None:
        self._begun, self._key = RunStore(store.clone(), ""), keys.of(Begun)
        self._routes, self._rank = RunStore(store.clone(), f"{keys.quorum}program/route/"), str(rank)

    def has_begun(self) -> bool:
        found = self._begun.find(self._key)
        return found is not None and decode(Begun, found.decode()).has_begun

    def note_begun(self, has_begun: bool) -> None:
        if has_begun != self.has_begun():  # each write wakes agents
            self._begun.set(self._key, encode(Begun(has_begun=has_begun)))

    def route(self) -> object:
        """Return the route as JSON has it, None if no replica has made a step yet."""
        return json.loads(self._routes.find(self._rank) or "null")

    def write_route(self, route: object) -> None:
        self._routes.set(self._rank, json.dumps(route))

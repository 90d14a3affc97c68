"""What an agent needs from a store of any type."""

from __future__ import annotations

from typing import Protocol

from lmres.store.api import Store


class StoreClient(Store, Protocol):
    """A store, and what an agent needs to know of its connection."""

    def connect_probe(self, *, timeout_ms: int) -> None:
        """Return if the store answers now, else raise the errors of ``transact``."""
        ...

    def is_cut_off(self, *, timeout_ms: int) -> bool:
        """Return whether the store may work for others, although it does not answer here: its hosts, or with etcd most
        of them, can not be reached. A host that can be reached but does not answer requests serves no others."""
        ...

    def bye(self, *, timeout_ms: int) -> None:
        """Tell the store that this client will not return, and close. Never raises."""
        ...

    def clone(self) -> StoreClient:
        """See ``lmres.store.api.Store``."""
        ...

    def local_address(self) -> str | None:
        """Return this host's address on the current connection, or None if there is none."""
        ...

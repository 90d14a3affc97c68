"""Choose the secret of a run that was given no ``secret_file``, and find it again from other processes.

| the run | its secret |
| --- | --- |
| has one node, or a loopback endpoint | the user's (``lmres.system.user_secret``) |
| has several hosts, and the ``tcp`` store | a random one from the store |
| has another store, and a home or checkpoint directory on a network file system | the user's file there |
| has an etcd cluster that the agents start | a random one from that cluster's hosts |
| any other | none |
"""

from __future__ import annotations

import contextlib
import threading
from pathlib import Path

from lmres.errors import StoreUnavailable
from lmres.gemini.files import mount
from lmres.rendezvous.protocol.records import RunConfig, RunKeys
from lmres.store.address import StoreAddress
from lmres.store.api import Store, Txn, TxnResult
from lmres.store.backends.table import type_of
from lmres.store.open import open_store
from lmres.store.run_secret import FoundSecret as FoundSecret  # noqa: PLC0414 (re-exported)
from lmres.store.run_secret import SecretChoice as SecretChoice  # noqa: PLC0414 (re-exported)
from lmres.system.addresses import is_on_one_host
from lmres.system.auth import Secret
from lmres.system.storage_url import is_url
from lmres.system.user_secret import (
    is_on_network_file_system,
    keep_run_secret,
    share_secret,
    shared_secret_path,
    try_read_secret,
    user_secret_file,
)

_TIMEOUT_MS = 5_000


def choose_secret(store: StoreAddress, *, max_nodes: int, checkpoint_dir: str | None = None) -> SecretChoice:
    """Apply the table in the module's docstring, and create the files.

    Args:
        store: The run's store, with the user's ``secret_file`` if there is one.
        max_nodes: The largest number of nodes.
        checkpoint_dir: The checkpoint directory or URL, if any.

    Raises:
        ConfigError: If there is no place for the user's secret.
    """
    if not store.finds_secret:
        return SecretChoice(own=store.secret_file)
    user_file = user_secret_file()
    if is_on_one_host(max_nodes, (host for host, _ in store.endpoints)):
        return SecretChoice(own=user_file, accepts_none=False)

    store_type = type_of(store)
    directory = checkpoint_dir if checkpoint_dir and not is_url(checkpoint_dir) else None
    if not store_type.hands_out_secret:
        if directory is not None and is_on_network_file_system(directory):
            shared_file, shared_secret = _share_in(directory)
            if shared_secret is not None:
                return SecretChoice(own=keep_run_secret(shared_secret), shared_file=shared_file)
        if is_on_network_file_system(Path(user_file)):
            return SecretChoice(own=user_file)
        if not store_type.logs_in_with_secret(store):
            return SecretChoice()

    shared_file, _ = (None, None) if directory is None else _share_in(directory)
    return SecretChoice(user_files=tuple(filter(None, (user_file, shared_file))), shared_file=shared_file)


def _share_in(directory: str) -> tuple[str | None, Secret | None]:
    """Return the user's secret in a checkpoint directory with its file, or None for both if it cannot hold one."""
    path = shared_secret_path(directory)
    with contextlib.suppress(OSError):  # the vault reports a directory that cannot hold checkpoints
        mount.make_folder(path.parent)
    share_secret(path)
    secret = try_read_secret(path, may_be_exposed=True)
    return (None, None) if secret is None else (str(path), secret)


def find_secret(address: StoreAddress, timeout_ms: int = _TIMEOUT_MS) -> FoundSecret:
    """Find the secret of a running job, for a process that is no agent.

    Raises:
        ConfigError: If the address names a secret file that cannot be read.
        StoreError: If the store cannot be reached, or denies access.
    """
    if address.secret_file is None and not address.finds_secret:
        return FoundSecret(secret=None, is_private=False)
    return type_of(address).find_secret(address, sealed_key(address), timeout_ms)


def sealed_key(address: StoreAddress) -> str:
    """Return the key of a record that every run has, which only the run's secret opens."""
    return RunKeys(run=address.run).key(RunConfig)


class ObserverStore:
    """A ``Store`` client with the role ``observer``, which finds the run's secret at its first request.

    Args:
        address: The run's store.
        client_id: A unique id for the tool.

    Raises:
        ConfigError: If the address names a secret file that cannot be read.
    """

    def __init__(self, address: StoreAddress, client_id: str) -> None:
        self._address = address
        self._client_id = client_id
        self._is_closed = threading.Event()
        self._store: Store | None = None
        if not address.finds_secret:
            self._connected(_TIMEOUT_MS)

    def _connected(self, timeout_ms: int) -> Store:
        if self._store is None:
            secret = find_secret(self._address, timeout_ms).secret if self._address.finds_secret else None
            self._store = open_store(self._address, client_id=self._client_id, role="observer", secret=secret)
        if self._is_closed.is_set():
            raise StoreUnavailable("this connection to the store is closed")
        return self._store

    def transact(self, txn: Txn, *, timeout_ms: int) -> TxnResult:
        return self._connected(timeout_ms).transact(txn, timeout_ms=timeout_ms)

    def wait(self, prefixes: tuple[str, ...], *, after_revision: int, timeout_ms: int) -> bool:
        return self._connected(timeout_ms).wait(prefixes, after_revision=after_revision, timeout_ms=timeout_ms)

    def clone(self) -> ObserverStore:
        """Return a client that looks for the store and its secret anew."""
        return ObserverStore(self._address, self._client_id)

    def close(self) -> None:
        self._is_closed.set()
        if self._store is not None:
            self._store.close()

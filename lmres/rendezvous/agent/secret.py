"""Choose the secret of a run that was given no ``secret_file``, and find it again from other processes.

| the run | its secret |
| --- | --- |
| has one node, or a loopback endpoint | the user's (``lmres.system.user_secret``) |
| has its home or checkpoint directory on a network file system | the one there |
| has a ``tcp`` store, and needs two or more nodes to start | the user's, *tentatively* |
| any other | none |

The agent that starts the store chooses. Every other process tries the secrets that it can read. If the second agent
has none that fits a tentative secret, it sends an offer (``lmres.store.tcp.offer``). The first agent then starts over
with a secret that both can read, or with none. Nothing has been trained at that point, because it was alone.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec import structs

from lmres.errors import StoreDenied, StoreError, StoreSecretMismatch, StoreUnavailable
from lmres.rendezvous.protocol.records import RunConfig, RunKeys
from lmres.store.address import StoreAddress
from lmres.store.api import Get, Store, Txn, TxnResult
from lmres.store.etcd.client import EtcdStore
from lmres.store.open import open_store
from lmres.store.signed import Signer, is_signed
from lmres.store.tcp import offer
from lmres.store.tcp.client import TcpStore
from lmres.system.addresses import is_on_one_host
from lmres.system.auth import Secret, read_secret
from lmres.system.storage_url import is_url
from lmres.system.user_secret import (
    is_on_network_file_system,
    known_secret_files,
    share_secret,
    shared_secret_path,
    user_secret_file,
)

_CLIENT_ID = "secret-probe"
_TIMEOUT_MS = 5_000
MISMATCH = (
    "the run does not have the same secret as this process, which was given no secret_file. If the run is yours, add "
    "secret_file=FILE to --rdzv-conf, with the file that the run's log names. Agents of different users or containers "
    "need one common file (see lmres secret), or secret_file=none to run without a secret. If the run is someone "
    "else's, choose another port"
)


@dataclass(frozen=True, slots=True)
class SecretChoice:
    """The secret files that one agent may use. None stands for no secret.

    Attributes:
        own: The file to use if this agent starts the store, or if the store is etcd.
        accepted: The files to try, in order, if another process has started the ``tcp`` store.
        is_tentative: Whether a store that this agent starts accepts an offer.
    """

    own: str | None
    accepted: tuple[str | None, ...]
    is_tentative: bool = False

    @property
    def secrets(self) -> dict[str, Secret]:
        """The accepted secrets, by file."""
        return {file: secret for file in self.accepted if file and (secret := read_secret(file))}

    def after_offer(self, fingerprints: Sequence[str]) -> SecretChoice:
        """Return the final choice of an agent that has received an offer."""
        common = (file for file, secret in self.secrets.items() if offer.fingerprint(secret) in fingerprints)
        return SecretChoice(next(common, None), self.accepted)


def choose_secret(
    store: StoreAddress, *, min_nodes: int, max_nodes: int, checkpoint_dir: str | None = None
) -> SecretChoice:
    """Apply the table in the module's docstring, and create the files.

    Args:
        store: The run's store, with the user's ``secret_file`` if there is one.
        min_nodes: The number of nodes that the run needs to start.
        max_nodes: The largest number of nodes.
        checkpoint_dir: The checkpoint directory or URL, if any.

    Raises:
        ConfigError: If there is no place for the user's secret.
    """
    if not store.finds_secret:
        return SecretChoice(store.secret_file, (store.secret_file,))
    user_file = user_secret_file()
    if is_on_one_host(max_nodes, (host for host, _ in store.endpoints)):
        return SecretChoice(user_file, tuple(dict.fromkeys([user_file, *known_secret_files()])))

    is_negotiable = store.type == "tcp" and min_nodes > 1
    files = [user_file]
    if checkpoint_dir and not is_url(checkpoint_dir):
        path = shared_secret_path(checkpoint_dir)
        if (is_negotiable or is_on_network_file_system(path)) and share_secret(path):
            files.append(str(path))

    accepted = (*files, None)
    shared_file = next(filter(is_on_network_file_system, files), None)
    if shared_file is None and is_negotiable:
        return SecretChoice(user_file, accepted, is_tentative=True)
    return SecretChoice(shared_file, accepted)


def read_offer(store: Store) -> list[str] | None:
    """Return the fingerprints of the offer that a store has accepted, or None if there is none yet."""
    with contextlib.suppress(StoreError):  # the control thread handles a lost store
        (entries,) = store.transact(Txn(success=(Get(key=offer.KEY),)), timeout_ms=_TIMEOUT_MS).reads
        if entries:
            return entries[0].value.split()
    return None


def find_secret_file(
    address: StoreAddress,
    files: Sequence[str | None],
    *,
    timeout_ms: int = _TIMEOUT_MS,
    ip_addresses: tuple[str, ...] = (),
) -> str | None:
    """Return the first of these files whose secret the run has.

    Args:
        address: The run's store.
        files: The files to try. None stands for no secret.
        timeout_ms: The timeout of each try.
        ip_addresses: The addresses of a ``tcp`` store's host, if they are known.

    Raises:
        StoreSecretMismatch: If none of the files fits.
        StoreError: If the store cannot be reached.
    """
    if address.type == "etcd":
        return _find_in_etcd(address, files, timeout_ms)
    for file in files:
        store = TcpStore(
            address.endpoints[0],
            client_id=_CLIENT_ID,
            role="observer",
            addresses=ip_addresses,
            secret=read_secret(file),
        )
        with contextlib.closing(store), contextlib.suppress(StoreSecretMismatch):
            store.connect_probe(timeout_ms=timeout_ms)
            return file
    raise StoreSecretMismatch(MISMATCH)


def _find_in_etcd(address: StoreAddress, files: Sequence[str | None], timeout_ms: int) -> str | None:
    """Find the secret that has signed the run's records, or that is the login of a cluster that the agents started."""
    read_config = Txn(success=(Get(key=RunKeys(run=address.run).key(RunConfig)),))

    def read(secret: Secret | None) -> TxnResult:
        with contextlib.closing(EtcdStore(address, client_id=_CLIENT_ID, role="observer", secret=secret)) as store:
            return store.transact(read_config, timeout_ms=timeout_ms)

    secrets = {file: secret for file in files if (secret := read_secret(file))}
    try:
        (entries,) = read(None).reads
    except StoreDenied as error:
        if not address.etcd.may_be_embedded:
            raise
        for file, secret in secrets.items():
            with contextlib.suppress(StoreDenied):
                read(secret)
                return file
        raise StoreSecretMismatch(f"{error}; {MISMATCH}") from error

    if not entries:  # the run has not begun
        return files[0]
    if not is_signed(entries[0].value) and None in files:
        return None
    for file, secret in secrets.items():
        if Signer(secret).is_valid(entries[0]):
            return file
    raise StoreSecretMismatch(MISMATCH)


def with_secret_file(address: StoreAddress, file: str | None) -> StoreAddress:
    return structs.replace(address, secret_file=file, finds_secret=False)


def resolve_secret(address: StoreAddress, timeout_ms: int = _TIMEOUT_MS) -> StoreAddress:
    """Return the address with the secret of a running job, for a process that is no agent. Raises StoreError."""
    if not address.finds_secret:
        return address
    return with_secret_file(address, find_secret_file(address, [*known_secret_files(), None], timeout_ms=timeout_ms))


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
            address = resolve_secret(self._address, timeout_ms)
            self._store = open_store(address, client_id=self._client_id, role="observer")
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

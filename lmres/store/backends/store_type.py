"""The description of a store type: what it can do, which options it has, and how a process connects to it.

The defaults describe an external service that the user runs, and whose client seals its records with the run's secret.
"""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal, Protocol, TypeAlias

from msgspec import structs

from lmres.errors import ConfigError, StoreDenied, StoreSecretMismatch, StoreUnavailable
from lmres.store.address import StoreAddress, with_secret_file
from lmres.store.api import Get, Store, StoreClient, Txn, TxnResult
from lmres.store.connection import ConnectRequest, StoreConnection, wait_for_store
from lmres.store.run_secret import PROBE_CLIENT_ID, FoundSecret, describe_mismatch, warn_if_exposed
from lmres.store.sealed import RecordCipher, is_sealed
from lmres.store.tcp.wire import Role
from lmres.system.auth import Secret, read_secret
from lmres.system.user_secret import known_secret_files

_SECRET_TIMEOUT_MS = 5_000


@dataclass(frozen=True, slots=True)
class StoreOption:
    """An ``--rdzv-conf`` key of one store type.

    Attributes:
        key: The key, which begins with the name of the type.
        description: Its line in ``lmres explain`` and in the manual.
        is_path: Whether the value is the path of a file.
        is_for_hosting: Whether only an agent that starts the store needs it, so that it is not part of the address.
    """

    key: str
    description: str
    is_path: bool = False
    is_for_hosting: bool = False


class OptionReader(Protocol):
    """Reads values from ``--rdzv-conf``. Its ``problems`` are reported together, after all options have been read."""

    problems: list[str]

    def store_options(self, options: Iterable[StoreOption]) -> dict[str, str]:
        """Return the values of those options that are set, by key."""

    def reject(self, key: str, value: object, allowed: str) -> None:
        """Record that a value is invalid, and what is allowed instead."""


@dataclass(frozen=True, slots=True)
class StoreFinding:
    """The result of a ``StoreCheck``: what it found, and what the user should do about a problem."""

    status: Literal["ok", "warn", "fail"]
    found: str
    advice: str = ""


StoreCheck: TypeAlias = Callable[[Store, str, int], StoreFinding]
"""A check of ``lmres doctor``. It gets a client, a key prefix that no run uses, and the timeout of a request in ms."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreCaller:
    """The process for which a client is opened.

    Attributes:
        client_id: A unique id for the agent or tool, shared by all of its connections.
        role: ``"agent"`` or ``"observer"``. Only agents keep the store and its records alive.
        secret: The run's secret, if it has one.
    """

    client_id: str
    role: Role
    secret: Secret | None


class StoreType(ABC):
    """A value of ``store_type``. A subclass sets ``name``, ``summary`` and ``default_port``, and defines ``open``."""

    name: ClassVar[str]
    """The value of ``store_type``, in lower case."""
    summary: ClassVar[str]
    """The name in backticks and what the type is for, as part of the description of ``store_type``."""
    default_port: ClassVar[int]
    """The port of an endpoint that names none."""
    options: ClassVar[tuple[StoreOption, ...]] = ()
    max_endpoints: ClassVar[int] = 1
    has_path_endpoint: ClassVar[bool] = False
    """Whether the endpoint is the path of a file, which stands for a loopback port."""
    is_hosted_by_one_agent: ClassVar[bool] = False
    """Whether an agent on the endpoint's host runs the only copy, so that no recovery is possible without that host."""
    hands_out_secret: ClassVar[bool] = False
    """Whether the store always creates the run's secret, and gives it to the hosts that it admits."""
    outlives_run: ClassVar[bool] = True
    """Whether the store may keep running after the run, so that replicas without agents must delete their keys."""
    cluster_size: ClassVar[int] = 0
    """The number of hosts on which the agents can start a cluster of this type, or 0 if they cannot."""
    first_request_ms: ClassVar[int | None] = None
    """A short timeout for an agent's first attempt at a request, if a retry may reach another server."""
    unreachable_hint: ClassVar[str] = ""
    """Advice that is appended to the error if the store does not respond at startup. It begins with a full stop."""

    @abstractmethod
    def open(self, address: StoreAddress, caller: StoreCaller) -> StoreClient:
        """Create a client, which connects on its first call."""

    def read_options(self, address: StoreAddress, reader: OptionReader, read_timeout_s: float) -> StoreAddress:
        """Add this type's options to the address. Agents tolerate an outage of the store for ``read_timeout_s``."""
        values = reader.store_options(option for option in self.options if not option.is_for_hosting)
        return structs.replace(address, settings=tuple(values.items()))

    def doctor_checks(self) -> Mapping[str, StoreCheck]:
        """Return the checks that ``lmres doctor`` runs against such a store, by their names in its output."""
        return {}

    def can_start_cluster(self) -> bool:
        """Return whether this host has what it needs to run a member of a cluster (``cluster_size``)."""
        return False

    def logs_in_with_secret(self, address: StoreAddress) -> bool:
        """Return whether the store at this address may be the agents' own, which serves only those with its secret."""
        return False

    def connect(self, request: ConnectRequest) -> StoreConnection:
        """Connect an agent to the store. A type that the agents host starts the store here.

        Raises:
            ConfigError: If the secret is rejected, or another program occupies the endpoint.
            StoreLost: If the store does not respond in time.
        """
        address = with_secret_file(request.store, request.secrets.own)
        store = self.open(address, StoreCaller(client_id=request.client_id, role="agent", secret=request.secret))
        return self.join(store, request, prepare=None)

    def join(self, store: StoreClient, request: ConnectRequest, prepare: Callable[[], None] | None) -> StoreConnection:
        """Wait for the store, calling ``prepare`` before each attempt, and check that the run has the same secret."""
        wait_for_store(store, request, request.timeout_s, prepare=prepare, hint=lambda: self.unreachable_hint)
        self._check_secret(with_secret_file(request.store, request.secrets.own), request.sealed_key)
        warn_if_exposed(request.secrets.shared_file)
        address = request.address_for_peers(store.local_address() or "")
        return StoreConnection(store, address, request.client_id, request.secrets.own, request.secret)

    def find_secret(self, address: StoreAddress, sealed_key: str, timeout_ms: int) -> FoundSecret:
        """Find the secret of a running job, which opens the record at ``sealed_key``.

        Raises:
            ConfigError: If the address names a secret file that cannot be read.
            StoreError: If the store cannot be reached, or denies access.
        """
        file = address.secret_file
        if address.finds_secret:
            file = self._find_secret_file(
                address, [*known_secret_files(address.secret_dirs), None], sealed_key, timeout_ms
            )
        return FoundSecret(secret=read_secret(file), is_private=file is not None)

    def _check_secret(self, address: StoreAddress, sealed_key: str) -> None:
        """Raise ConfigError if the run's records have another secret, because the agents would ignore each other."""
        try:
            self._find_secret_file(address, [address.secret_file], sealed_key, _SECRET_TIMEOUT_MS)
        except StoreSecretMismatch as error:
            found = "missing; the other agents of this run have one"
            if address.secret_file is not None:
                found = f"the other agents of this run do not have the secret in {address.secret_file}"
            raise ConfigError(
                f"secret_file: {found}. Give every agent the same file (see lmres secret), or secret_file=none"
            ) from error
        except StoreUnavailable:
            return  # The next request handles the outage.

    def _find_secret_file(
        self, address: StoreAddress, files: Sequence[str | None], sealed_key: str, timeout_ms: int
    ) -> str | None:
        """Return the file whose secret has sealed the run's records, or lets a client into the store.

        Args:
            address: The run's store.
            files: The secret files to try. None stands for no secret.
            sealed_key: The key of a record that every run has.
            timeout_ms: The timeout of each request.

        Raises:
            StoreSecretMismatch: If none of the files fits.
            StoreError: If the store cannot be reached.
        """
        read_record = Txn(success=(Get(key=sealed_key),))

        def read(secret: Secret | None) -> TxnResult:
            store = self.open(address, StoreCaller(client_id=PROBE_CLIENT_ID, role="observer", secret=secret))
            with contextlib.closing(store):
                return store.transact(read_record, timeout_ms=timeout_ms)

        secrets = {file: secret for file in files if (secret := read_secret(file))}
        try:
            (entries,) = read(None).reads
        except StoreDenied as error:
            if not self.logs_in_with_secret(address):
                raise
            for file, secret in secrets.items():
                with contextlib.suppress(StoreDenied):
                    read(secret)
                    return file
            raise StoreSecretMismatch(f"{error}; {describe_mismatch()}") from error

        if not entries:  # the run has not begun
            return files[0]
        if not is_sealed(entries[0].value) and None in files:
            return None
        for file, secret in secrets.items():
            if RecordCipher(secret).value_of(entries[0]) is not None:
                return file
        raise StoreSecretMismatch(describe_mismatch())

"""The ``etcd`` store type.

The endpoint hosts start the etcd members unless a cluster is already running (``lmres.store.etcd.embedded``). The
client and the supervisor are imported on first use, because every command loads this module to read its options.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from msgspec import structs

from lmres.store.address import DEFAULT_PREFIX, EtcdAccess, StoreAddress, with_secret_file
from lmres.store.api import Get, Store, StoreClient, Txn
from lmres.store.backends.store_type import OptionReader, StoreCaller, StoreCheck, StoreFinding, StoreOption, StoreType
from lmres.store.connection import ConnectRequest, StoreConnection, wait_for_store

if TYPE_CHECKING:
    from lmres.store.etcd.embedded.gates import Gates

MAX_PREFIX_CHARS: Final = 256
MAX_RETENTION_TIMEOUT_S: Final = 1e6
WATCH_MS: Final = 2_000
"""How long to wait for etcd to cancel a watch on a compacted revision. etcd processes such watches every 100 ms."""

_BINARY = StoreOption(
    "etcd_binary",
    "path of the etcd executable, if the agents must start it and it is not in `PATH`",
    is_path=True,
    is_for_hosting=True,
)
_PREFIX = StoreOption("etcd_prefix", f"prefix of the run's keys in etcd (`{DEFAULT_PREFIX}`)")
_CA_CERT = StoreOption("etcd_ca_cert", "CA certificate file of an existing etcd cluster", is_path=True)
_CERT = StoreOption("etcd_cert", "client certificate file for etcd; requires `etcd_key`", is_path=True)
_KEY = StoreOption("etcd_key", "private key file for `etcd_cert`", is_path=True)
_USER = StoreOption("etcd_user", "user name for etcd; requires `etcd_password_file`")
_PASSWORD_FILE = StoreOption("etcd_password_file", "file with the password of `etcd_user`", is_path=True)


class EtcdStoreType(StoreType):
    """An etcd cluster, which the user runs or the agents start."""

    name = "etcd"
    summary = "`etcd` to tolerate the loss of any host"
    default_port = 2379
    max_endpoints = 9  # More members would only slow down every write.
    cluster_size = 3
    first_request_ms = 500
    unreachable_hint = (
        ". A majority of these etcd members must be running: start an agent on each of their hosts (the agent starts "
        "the member), or point the endpoint at a running etcd cluster"
    )
    options = (_BINARY, _PREFIX, _CA_CERT, _CERT, _KEY, _USER, _PASSWORD_FILE)

    def open(self, address: StoreAddress, caller: StoreCaller) -> StoreClient:
        from lmres.store.etcd.client import EtcdStore

        return EtcdStore(address, client_id=caller.client_id, role=caller.role, secret=caller.secret)

    def read_options(self, address: StoreAddress, reader: OptionReader, read_timeout_s: float) -> StoreAddress:
        prefix = reader.store_options([_PREFIX]).get(_PREFIX.key, DEFAULT_PREFIX)
        if not prefix.startswith("/") or prefix.endswith("/") or len(prefix) > MAX_PREFIX_CHARS:
            allowed = f"a path that starts with / and does not end with /, at most {MAX_PREFIX_CHARS} characters"
            reader.reject("etcd_prefix", prefix, allowed)

        values = reader.store_options([_CA_CERT, _CERT, _KEY, _PASSWORD_FILE, _USER])
        for first_key, second_key in (("etcd_cert", "etcd_key"), ("etcd_user", "etcd_password_file")):
            if (first_key in values) != (second_key in values):
                reader.problems.append(f"{first_key}, {second_key}: found only one of them; set both")

        access = EtcdAccess(
            prefix=prefix,
            ca_cert=values.get("etcd_ca_cert"),
            cert=values.get("etcd_cert"),
            key=values.get("etcd_key"),
            user=values.get("etcd_user"),
            password_file=values.get("etcd_password_file"),
            # Retain the keys for longer than agents tolerate an outage, so that they do not expire during one.
            keep_s=round(2 * min(read_timeout_s, MAX_RETENTION_TIMEOUT_S)) + 60,
        )
        return structs.replace(address, etcd=access)

    def doctor_checks(self) -> Mapping[str, StoreCheck]:
        return {"etcd": check_compaction}

    def can_start_cluster(self) -> bool:
        return shutil.which("etcd") is not None

    def logs_in_with_secret(self, address: StoreAddress) -> bool:
        return address.etcd.may_be_embedded

    def connect(self, request: ConnectRequest) -> StoreConnection:
        """Connect to the cluster, and run a member on this host if the cluster is the run's own."""
        from lmres.store.etcd.embedded.gates import SecretOutdated

        if not request.store.etcd.may_be_embedded:
            return super().connect(request)
        while True:
            with contextlib.suppress(SecretOutdated):
                return self._connect_embedded(request)

    def _connect_embedded(self, request: ConnectRequest) -> StoreConnection:
        from lmres.store.etcd.client import EtcdStore
        from lmres.store.etcd.embedded.gates import SecretOutdated
        from lmres.store.etcd.embedded.supervisor import MemberSupervisor

        gates = self._pass_gates(request) if request.secrets.user_files else None
        if gates is not None:
            request = replace(request, secret=gates.secret, secrets=replace(request.secrets, own=gates.secret_file))
        address = with_secret_file(request.store, request.secrets.own)
        store = EtcdStore(address, client_id=request.client_id, secret=request.secret)
        supervisor = MemberSupervisor(
            store=store,
            max_nodes=request.max_nodes,
            is_host=request.is_host,
            etcd_binary=request.hosting_options.get(_BINARY.key),
            read_timeout_s=request.read_timeout_s,
            secret=request.secret,
            state_dir=request.state_dir,
            idle_timeout_s=10 + 2 * (request.heartbeat_timeout_s or 5.0),
            has_heartbeats=request.heartbeat_timeout_s is not None,
            gates=gates,
        )

        def prepare() -> None:
            if gates is not None:
                gates.check_secret()
            supervisor.poll()

        try:
            connection = self.join(store, request, prepare=prepare)
        except SecretOutdated:
            supervisor.stop()
            store.close()
            raise
        supervisor.start(connection.address)
        return replace(connection, supervisor=supervisor, access=connection.access if gates is None else gates.access)

    def _pass_gates(self, request: ConnectRequest) -> Gates | None:
        """Get or create the secret of an embedded cluster. Return None if a cluster without a secret is running."""
        from lmres.store.etcd.embedded.gates import Gates

        gates = Gates(request)
        wait_for_store(gates, request, request.timeout_s, prepare=None, hint=lambda: self.unreachable_hint)
        if gates.secret is None:
            return None
        gates.start()
        return gates


def check_compaction(store: Store, unused_prefix: str, timeout_ms: int) -> StoreFinding:
    """Check that etcd compacts its history, which otherwise grows with each heartbeat until etcd rejects all writes.

    etcd has no request that returns its settings. However, it cancels a watch that starts before the last compaction
    (``compact_revision`` in ``WatchResponse``), which the client reports as a possible change. A watch on unused keys
    from the first revision therefore returns early only if etcd has compacted.
    """
    revision = store.transact(Txn(success=(Get(key=unused_prefix),)), timeout_ms=timeout_ms).revision
    has_compacted = store.wait((unused_prefix,), after_revision=0, timeout_ms=WATCH_MS)
    if has_compacted:
        return StoreFinding("ok", f"etcd has compacted its history (it is at revision {revision})")
    return StoreFinding(
        "warn",
        f"etcd has never compacted its history (it is at revision {revision}); a long run would fill it",
        "start etcd with --auto-compaction-retention=5m; if it has that flag or the agents started it, ignore this",
    )

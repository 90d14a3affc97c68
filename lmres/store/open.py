"""Open a connection to the store of a run, whatever its type."""

from lmres.store.address import StoreAddress
from lmres.store.api import StoreClient
from lmres.store.etcd.client import EtcdStore
from lmres.store.tcp.client import TcpStore
from lmres.store.tcp.wire import Role
from lmres.system.auth import read_secret


def open_store(address: StoreAddress, *, client_id: str, role: Role = "agent") -> StoreClient:
    """Return a connection that opens with its first call. See ``TcpStore`` for the arguments. Raises ConfigError if the
    run's secret can not be read."""
    secret = read_secret(address.secret_file)
    if address.type == "etcd":
        return EtcdStore(address, client_id=client_id, role=role, secret=secret)
    return TcpStore(address.endpoints[0], client_id=client_id, role=role, secret=secret)

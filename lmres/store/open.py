"""Create the client for a run's store backend."""

from lmres.store.address import StoreAddress
from lmres.store.api import StoreClient
from lmres.store.backends.store_type import StoreCaller
from lmres.store.backends.table import type_of
from lmres.store.tcp.wire import Role
from lmres.system.auth import Secret, read_secret


def open_store(
    address: StoreAddress, *, client_id: str, role: Role = "agent", secret: Secret | None = None
) -> StoreClient:
    """Create a store client, which connects on its first call.

    Args:
        address: The store's backend, endpoints and credentials.
        client_id: A unique id for the agent or tool, shared by all of its connections.
        role: ``"agent"`` or ``"observer"``. Only agents keep the store and its records alive.
        secret: The run's secret, if the address names no file with it.

    Raises:
        ConfigError: If the run's secret cannot be read.
    """
    secret = secret or read_secret(address.secret_file)
    return type_of(address).open(address, StoreCaller(client_id=client_id, role=role, secret=secret))

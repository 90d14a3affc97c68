"""The table of store types. To add one, see "Add a store type" in ``CONTRIBUTING.md``."""

from collections.abc import Mapping
from typing import Final

from lmres.store.address import StoreAddress
from lmres.store.backends.etcd import EtcdStoreType
from lmres.store.backends.store_type import StoreType
from lmres.store.backends.tcp import FileStoreType, TcpStoreType

DEFAULT_TYPE: Final[StoreType] = TcpStoreType()
CLUSTER_TYPE: Final[StoreType] = EtcdStoreType()
"""The type that ``lmres run`` chooses for several endpoints, and in place of torch's etcd backends."""

_TYPES: Final[tuple[StoreType, ...]] = (
    DEFAULT_TYPE,
    CLUSTER_TYPE,
    FileStoreType(),
)
STORE_TYPES: Final = {store_type.name: store_type for store_type in _TYPES}
STORE_OPTIONS: Final = {option.key: option for store_type in _TYPES for option in store_type.options}


def type_of(address: StoreAddress) -> StoreType:
    return STORE_TYPES[address.type]


def requested_type(conf: Mapping[str, str], default: StoreType = DEFAULT_TYPE) -> StoreType | None:
    """Return the type that an unvalidated ``--rdzv-conf`` names, or None if no type has exactly that name."""
    return STORE_TYPES.get(conf.get("store_type", default.name))


def describe_types() -> str:
    """Return the description of the ``store_type`` option."""
    network_types = ", or ".join(store_type.summary for store_type in _TYPES if not store_type.has_path_endpoint)
    return "; ".join([network_types, *(store_type.summary for store_type in _TYPES if store_type.has_path_endpoint)])

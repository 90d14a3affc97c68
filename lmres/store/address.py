"""Where the store of a run is, and how a client gets access. The agent passes it to its workers as JSON."""

import hashlib
from typing import Literal

import msgspec

DEFAULT_PREFIX = "/lmres"


def join_host_port(host: str, port: int) -> str:
    """Return ``host:port`` as a URL has it."""
    if ":" in host:
        return f"[{host}]:{port}"
    return f"{host}:{port}"


class EtcdAccess(msgspec.Struct, frozen=True, kw_only=True):
    """How to use an etcd cluster. The files are read again for each connection, so they may be renewed.

    ``prefix``: the folder of all keys of lmres. ``keep_s``: how long etcd keeps the keys of a run after its last agent
    was heard of.
    """

    prefix: str = DEFAULT_PREFIX
    ca_cert: str | None = None
    cert: str | None = None
    key: str | None = None
    user: str | None = None
    password_file: str | None = None
    keep_s: int = 180

    @property
    def has_tls(self) -> bool:
        return self.ca_cert is not None or self.cert is not None


class StoreAddress(msgspec.Struct, frozen=True, kw_only=True):
    """``endpoints``: host and port; several only for etcd. ``run``: the run id as key-safe text. ``secret_file``: only
    processes that know what it contains take part in the run."""

    type: Literal["tcp", "etcd"] = "tcp"
    endpoints: tuple[tuple[str, int], ...]
    run: str
    etcd: EtcdAccess = EtcdAccess()
    secret_file: str | None = None

    @property
    def rdzv_conf(self) -> dict[str, str]:
        """Return the keys of ``--rdzv-conf`` that lead here."""
        etcd = self.etcd
        options = {
            "store_type": self.type,
            "secret_file": self.secret_file,
            "etcd_prefix": etcd.prefix if self.type == "etcd" else None,
            "etcd_ca_cert": etcd.ca_cert,
            "etcd_cert": etcd.cert,
            "etcd_key": etcd.key,
            "etcd_user": etcd.user,
            "etcd_password_file": etcd.password_file,
        }
        return {key: value for key, value in options.items() if value is not None}

    @property
    def lease_id(self) -> int:
        """The id of the etcd lease that all keys of the run share. Every client computes the same."""
        digest = hashlib.sha256(f"{self.etcd.prefix}\0{self.run}".encode()).digest()
        # A lease id must be a positive int64. For 0, etcd would choose the id itself.
        return (int.from_bytes(digest[:8], "big") >> 1) | 1

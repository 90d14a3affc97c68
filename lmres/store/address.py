"""The location of a run's store and the credentials for it. The agent passes both to its workers as JSON."""

import hashlib

import msgspec

DEFAULT_PREFIX = "/lmres"


def join_host_port(host: str, port: int) -> str:
    """Format ``host:port`` for use in a URL, with brackets around an IPv6 address."""
    if ":" in host:
        return f"[{host}]:{port}"
    return f"{host}:{port}"


class EtcdAccess(msgspec.Struct, frozen=True, kw_only=True):
    """The credentials and key settings for an etcd cluster.

    The files are reread for each connection or login, so credentials can be rotated during a run.

    Attributes:
        prefix: The prefix of all keys that lmres writes.
        ca_cert: The path of the CA certificate used to verify the members.
        cert: The path of the client certificate.
        key: The path of the client certificate's private key.
        user: The etcd user to authenticate as.
        password_file: The path of the file that holds the user's password.
        keep_s: The TTL of the run's etcd lease: how long etcd keeps the run's keys after an agent last renewed it.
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

    @property
    def may_be_embedded(self) -> bool:
        """Whether the agents may start the cluster. Credentials or TLS settings imply an existing one."""
        return self.user is None and not self.has_tls


class StoreAddress(msgspec.Struct, frozen=True, kw_only=True):
    """Everything a client needs to connect to the store of a run.

    Attributes:
        type: The name of the store type (``lmres.store.backends.table``).
        endpoints: The ``(host, port)`` pairs to connect to.
        run: The run id, escaped for use in keys.
        etcd: The settings for the etcd backend.
        settings: The ``--rdzv-conf`` keys and values of a store type that has no field of its own here.
        secret_file: The path of the run's secret. If set, only processes that know the secret can join the run.
        finds_secret: Whether the user has set no ``secret_file``, so that lmres must choose or find the secret.
        secret_dirs: Where to look for the secret besides the private directories of this process.
        follows_new_store: Whether agents carry the run over to a new store at the endpoint, so that clients follow.
    """

    type: str = "tcp"
    endpoints: tuple[tuple[str, int], ...]
    run: str
    etcd: EtcdAccess = EtcdAccess()
    settings: tuple[tuple[str, str], ...] = ()
    secret_file: str | None = None
    finds_secret: bool = False
    secret_dirs: tuple[str, ...] = ()
    follows_new_store: bool = False

    @property
    def rdzv_conf(self) -> dict[str, str]:
        """The ``--rdzv-conf`` options needed to connect to this store."""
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
            **dict(self.settings),
        }
        return {key: value for key, value in options.items() if value is not None}

    @property
    def lease_id(self) -> int:
        """The id of the etcd lease shared by all of the run's keys. Every client derives the same id."""
        digest = hashlib.sha256(f"{self.etcd.prefix}\0{self.run}".encode()).digest()
        # A lease id must be a positive int64. For 0, etcd would choose the id itself.
        return (int.from_bytes(digest[:8], "big") >> 1) | 1


def with_secret_file(address: StoreAddress, file: str | None) -> StoreAddress:
    return msgspec.structs.replace(address, secret_file=file, finds_secret=False)

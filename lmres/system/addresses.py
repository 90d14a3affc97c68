"""Identify this host, and find the address by which other hosts can reach it.

Host names are often unreliable when a cluster starts. The name of a pod resolves seconds after the pod has started. A
host's own name resolves to ``127.0.1.1`` on one distribution and to an ``ip6.arpa`` name on another. Hence these rules:

* A numeric address is used as it is. It is never looked up and never turned into a name.
* A name is looked up again on each attempt, until it resolves or the time is over.
* Only ``localhost`` and a loopback address mean loopback. Any other name may lead to this host from other hosts.
* An endpoint is local if one of its addresses belongs to this host. The setting ``is_host`` overrides this.
* The address given to peers is ``--local-addr``, otherwise the local address of the connection to the store. That
  address is known to have a route to other hosts.
"""

from __future__ import annotations

import functools
import hashlib
import ipaddress
import logging
import os
import re
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final, TypeAlias

import psutil
import tenacity

from lmres.errors import ConfigError, StoreUnavailable

log = logging.getLogger("lmres")

IpAddress: TypeAlias = ipaddress.IPv4Address | ipaddress.IPv6Address

RETRY_FIRST_S: Final = 0.1
RETRY_MAX_S: Final = 2.0
WARN_AFTER_ATTEMPTS: Final = 4
"""Number of tries without a log line, because the host of the store may start a moment later."""
MAX_NODE_ID_CHARS: Final = 128

MACHINE_ID_VARIABLE: Final = "LM_RESILIENCY_MACHINE_ID_PATH"

_MACHINE_ID_PATHS: Final = (Path("/etc/machine-id"), Path("/var/lib/dbus/machine-id"))


def default_node_id() -> str:
    """Return a node id made of host name and machine id. It stays the same after a reboot, so the node keeps its
    record. Raises ConfigError if the user has named a file that holds no id.

    Both are needed: containers of one image may share the machine id, and carelessly installed hosts the name.
    """
    host = socket.gethostname()
    configured_path = os.environ.get(MACHINE_ID_VARIABLE)
    if configured_path:
        path = Path(os.path.expanduser(configured_path))  # noqa: PTH111 - pathlib raises for an unknown user
        machine_id = _first_line(path) if os.path.isfile(path) else ""  # noqa: PTH113
        if not machine_id:
            raise ConfigError(
                f"{MACHINE_ID_VARIABLE}: found {configured_path!r}; allowed: a readable file whose first line "
                "identifies this machine. Correct the path, or unset the variable"
            )
    else:
        machine_id = next(filter(None, map(_first_line, _MACHINE_ID_PATHS)), "")

    digest = hashlib.sha256(f"{host}\0{machine_id}".encode(errors="replace")).hexdigest()[:8]
    short_name, _, _ = host.partition(".")
    name = re.sub(r"[^A-Za-z0-9_-]+", "-", short_name).strip("-") or "node"
    return f"{name[: MAX_NODE_ID_CHARS - 9]}-{digest}"


@functools.cache
def pid_namespace_id() -> str:
    """Return a name for this boot and process namespace, or "" if the system has none. A pid is meaningful only within
    one of them."""
    boot_id = _first_line(Path("/proc/sys/kernel/random/boot_id"))
    if not boot_id:
        return ""
    try:
        return f"{boot_id}/{Path('/proc/self/ns/pid').readlink()}"
    except OSError:
        return ""


def local_addresses() -> frozenset[str]:
    """Return the numeric addresses of this host's interfaces, without ``%scope``."""
    families = {socket.AF_INET, socket.AF_INET6}
    entries = (entry for entries in psutil.net_if_addrs().values() for entry in entries)
    return frozenset(_strip_scope(entry.address) for entry in entries if entry.family in families)


def parse_address(text: str) -> IpAddress | None:
    """Return the numeric address, or None for a name. The scope is removed, and an IPv4-mapped address becomes IPv4."""
    try:
        address = ipaddress.ip_address(_strip_scope(text.strip("[]")))
    except ValueError:
        return None

    if isinstance(address, ipaddress.IPv6Address):
        return address.ipv4_mapped or address
    return address


def system_lookup(name: str) -> tuple[str, ...]:
    """Return the addresses that the system's resolver finds, in its order of preference."""
    infos = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    addresses = [_strip_scope(str(sockaddr[0])) for *_, sockaddr in infos]
    return tuple(dict.fromkeys(addresses))


def resolve(host: str, *, timeout_s: float) -> tuple[str, ...]:
    """Return the numeric addresses of a host. While its name does not resolve, try again for ``timeout_s`` seconds.

    One lookup takes as long as the system's resolver allows (usually 5 to 20 s), so the function may return that much
    later. Raises StoreUnavailable if the name did not resolve.
    """
    if parse_address(host) is not None:
        return (host.strip("[]"),)

    def log_once(state: tenacity.RetryCallState) -> None:
        if state.attempt_number == WARN_AFTER_ATTEMPTS:
            log.warning(
                "the host name %r does not resolve; retrying for up to %.0f s. Check its spelling", host, timeout_s
            )

    retrying = tenacity.Retrying(
        before_sleep=log_once,
        retry=tenacity.retry_if_exception_type(OSError) | tenacity.retry_if_result(lambda addresses: not addresses),
        wait=tenacity.wait_random_exponential(multiplier=RETRY_FIRST_S, max=RETRY_MAX_S),
        stop=tenacity.stop_before_delay(timeout_s),
    )
    try:
        return retrying(system_lookup, host)
    except UnicodeError as error:  # the codec for international names rejects empty and overlong labels
        raise ConfigError(f"{host!r} is not a valid host name: {error}; correct it") from error
    except tenacity.RetryError as error:
        last_error = error.last_attempt.exception()
        raise StoreUnavailable(
            f"the name {host!r} did not resolve within {timeout_s:g} s ({last_error or 'no address'}); correct the "
            "name, increase join_timeout to wait longer for the cluster's DNS, or use a numeric address"
        ) from last_error


def is_local_endpoint(addresses: Iterable[str], *, override: bool | None) -> bool:
    """Return whether one of the endpoint's addresses belongs to this host. ``override`` (``is_host``) wins if given."""
    if override is not None:
        return override
    host_addresses = set(map(parse_address, local_addresses())) - {None}
    # All of 127.0.0.0/8 is local, although interfaces list only 127.0.0.1.
    return any(is_loopback(text) or parse_address(text) in host_addresses for text in addresses)


def is_loopback(text: str) -> bool:
    address = parse_address(text)
    return address is not None and address.is_loopback


def is_loopback_host(host: str) -> bool:
    """Return whether this name or address leads to loopback on every host."""
    return is_loopback(host) or host.lower().rstrip(".") in {"localhost", "localhost.localdomain", "ip6-localhost"}


def current_addresses(host: str) -> tuple[str, ...]:
    """Return the addresses of a host, none if its name does not resolve now."""
    if parse_address(host) is not None:
        return (host.strip("[]"),)
    try:
        return system_lookup(host)
    except (OSError, UnicodeError):
        return ()


def gloo_interface(address: str) -> str | None:
    """Return the interface with this address if gloo must be told to use it, else None.

    gloo listens at the first address of the host's name, or on loopback if there is none. Other hosts can not reach it
    there if that is a loopback address.
    """
    hostname_addresses = current_addresses(socket.gethostname())
    target_addresses = current_addresses(address)
    if hostname_addresses and not is_loopback(hostname_addresses[0]):
        return None
    if all(map(is_loopback, target_addresses)):
        return None

    for interface, entries in psutil.net_if_addrs().items():
        if any(_strip_scope(entry.address) in target_addresses for entry in entries):
            return interface
    return None


def default_route_address(family: socket.AddressFamily) -> str | None:
    """Return the source address of the default route, or None. Sends nothing: connecting a UDP socket only picks a
    route."""
    # Addresses reserved for documentation (RFC 5737, RFC 3849): routed like any other, used by no host.
    target = "192.0.2.1" if family == socket.AF_INET else "2001:db8::1"
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((target, 9))
            return _strip_scope(str(probe.getsockname()[0]))
    except OSError:
        return None


def free_port(requested_port: int = 0) -> int:
    """Return a port of the loopback address that is free for a server with SO_REUSEADDR. Raises OSError if the
    ``wanted`` one is not.

    The server may need seconds to start. A closed connection keeps the port for a minute (TIME_WAIT), so the kernel
    does not choose it for another socket meanwhile.
    """
    with socket.create_server(("127.0.0.1", requested_port)) as server, socket.create_connection(server.getsockname()):
        accepted, _ = server.accept()
        accepted.close()  # the end that closes first keeps its port
        _, port = server.getsockname()
        return int(port)


def advertised_address(*, local_addr: str | None, endpoint_host: str, connected_address: str) -> str:
    """Return the address by which peers reach this host.

    ``local_addr`` is the user's choice, ``connected_address`` the local address of the connection to the store. Raises
    ConfigError if ``local_addr`` can not be used.
    """
    if local_addr is not None:
        user_address = _validate_local_addr(local_addr)
        if user_address is not None:
            return user_address

    connected = parse_address(connected_address)
    endpoint = parse_address(endpoint_host)
    if endpoint is not None and endpoint.is_loopback:
        return str(endpoint)
    if is_loopback_host(endpoint_host):
        if connected is not None and connected.is_loopback:
            return str(connected)
        return "127.0.0.1"

    if connected is None:
        raise ConfigError(
            f"found {connected_address!r} as this host's address, expected a numeric one; set --local-addr"
        )
    if not connected.is_loopback:
        return str(connected)

    # This is the host of the store, and its own name resolves to 127.0.1.1. Peers need another address of that family.
    host_addresses = [parse_address(text) for text in local_addresses() if not is_loopback(text)]
    candidates = [address for address in host_addresses if address is not None and address.version == connected.version]
    family = socket.AF_INET if connected.version == 4 else socket.AF_INET6
    routed = parse_address(default_route_address(family) or "")
    if routed in candidates:
        return str(routed)
    # A host that has only loopback has no peers on other hosts.
    return str(min(candidates, key=lambda address: (address.is_link_local, int(address)), default=connected))


def _validate_local_addr(local_addr: str) -> str | None:
    """Return None for a name that leads to loopback only here: this host would listen where peers do not call."""
    address = parse_address(local_addr)
    if address is not None:
        if address.is_unspecified:
            raise ConfigError(f"--local-addr: found {local_addr!r}; allowed: an address peers can connect to")
        return local_addr.strip("[]")

    if is_reverse_name(local_addr):
        raise ConfigError(f"--local-addr: found {local_addr!r}, a name for reverse DNS lookups; give a numeric address")
    try:
        addresses = system_lookup(local_addr)
    except (OSError, UnicodeError) as error:
        raise ConfigError(
            f"--local-addr: found {local_addr!r}, which does not resolve ({error}); give a numeric "
            f"address of this host, such as one that 'ip -brief address' shows"
        ) from error
    if not addresses:
        raise ConfigError(f"--local-addr: found {local_addr!r}, which has no address; give a numeric address")

    if is_loopback_host(local_addr) or not is_loopback(addresses[0]):
        return local_addr
    return None


def is_reverse_name(name: str) -> bool:
    """Return whether a name belongs to the trees for reverse lookups. Such names have no address."""
    return name.lower().rstrip(".").endswith((".ip6.arpa", ".in-addr.arpa"))


def _strip_scope(address: str) -> str:
    return address.split("%", 1)[0]


def _first_line(path: Path) -> str:
    try:
        with path.open(encoding="ascii", errors="replace") as file:
            return file.readline(256).strip()
    except OSError:
        return ""

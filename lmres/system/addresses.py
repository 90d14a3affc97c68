"""Identify this host, and find the address at which other hosts can reach it.

Host names are often unreliable when a cluster starts. A pod's name may resolve only seconds after the pod starts, and a
host's own name resolves to ``127.0.1.1`` on one distribution and to an ``ip6.arpa`` name on another. Therefore:

* A numeric address is used as given, without a forward or reverse lookup.
* A name is looked up again on each attempt, until it resolves or the timeout expires.
* Only ``localhost`` and loopback addresses imply loopback. Other hosts may reach this host under any other name.
* An endpoint is local if one of its addresses belongs to this host. The ``is_host`` setting overrides this.
* The address advertised to peers is ``--local-addr`` if set. Otherwise it is the local address of the store connection,
  which is known to have a route to other hosts. The site check replaces it if other hosts cannot connect to it.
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

from lmres.errors import ConfigError, StoreUnavailable
from lmres.system.advice import option_names

log = logging.getLogger("lmres")

IpAddress: TypeAlias = ipaddress.IPv4Address | ipaddress.IPv6Address

RETRY_FIRST_S: Final = 0.1
RETRY_MAX_S: Final = 2.0
WARN_AFTER_ATTEMPTS: Final = 4
"""Number of failed lookups before a warning is logged. The store's host may simply be starting a little later."""
MAX_NODE_ID_CHARS: Final = 128

MACHINE_ID_VARIABLE: Final = "LM_RESILIENCY_MACHINE_ID_PATH"

_MACHINE_ID_PATHS: Final = (Path("/etc/machine-id"), Path("/var/lib/dbus/machine-id"))


def default_node_id() -> str:
    """Derive a node id from the host name and the machine id.

    The id is stable across reboots, so the node keeps its record in the store. Neither input is unique by itself:
    containers of one image may share a machine id, and misconfigured hosts may share a name.

    Raises:
        ConfigError: If the machine id file that the user configured is unreadable or contains no id.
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
    """Return an identifier for the current boot and PID namespace, or "" if it is unavailable.

    A pid is only meaningful to processes that have the same identifier.
    """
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
    """Parse a numeric IP address, or return None if the text is a host name.

    The scope is dropped, and an IPv4-mapped IPv6 address is converted to IPv4.
    """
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
    """Resolve a host to its numeric addresses, retrying for up to ``timeout_s`` seconds.

    A single lookup blocks for as long as the system resolver allows (usually 5 to 20 s), so the call may exceed the
    timeout by that much.

    Raises:
        StoreUnavailable: If the name did not resolve in time.
        ConfigError: If the name is malformed.
    """
    if parse_address(host) is not None:
        return (host.strip("[]"),)

    import tenacity  # not at the top, because most commands resolve no name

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
    """Return whether any of an endpoint's addresses belongs to this host.

    Args:
        addresses: The endpoint's numeric addresses.
        override: The ``is_host`` setting, which takes precedence unless it is None.
    """
    if override is not None:
        return override
    host_addresses = set(map(parse_address, local_addresses())) - {None}
    # All of 127.0.0.0/8 is local, although interfaces list only 127.0.0.1.
    return any(is_loopback(text) or parse_address(text) in host_addresses for text in addresses)


def is_loopback(text: str) -> bool:
    address = parse_address(text)
    return address is not None and address.is_loopback


def is_loopback_host(host: str) -> bool:
    """Return whether this name or address refers to the loopback interface on every host."""
    return is_loopback(host) or host.lower().rstrip(".") in {"localhost", "localhost.localdomain", "ip6-localhost"}


def is_on_one_host(max_nodes: int, store_hosts: Iterable[str]) -> bool:
    """Return whether all agents of a run must be on this host, given its size and the hosts of its store."""
    return max_nodes == 1 or all(map(is_loopback_host, store_hosts))


def current_addresses(host: str) -> tuple[str, ...]:
    """Resolve a host without retrying. The result is empty if the lookup fails."""
    if parse_address(host) is not None:
        return (host.strip("[]"),)
    try:
        return system_lookup(host)
    except (OSError, UnicodeError):
        return ()


def is_local_host(host: str) -> bool:
    """Return whether a name or address currently belongs to this host."""
    return is_local_endpoint(current_addresses(host), override=None)


def gloo_interface(address: str) -> str | None:
    """Return the network interface that has ``address``, or None if gloo's default needs no override.

    By default, gloo listens on the first address that the host name resolves to, or on loopback if the name does not
    resolve. An override is needed when that gives a loopback address, which other hosts cannot reach.
    """
    hostname_addresses = current_addresses(socket.gethostname())
    if hostname_addresses and not is_loopback(hostname_addresses[0]):
        return None
    return interface_of(address)


def interface_of(address: str) -> str | None:
    """Return the network interface that has an address or name, unless that is loopback."""
    target_addresses = current_addresses(address)
    if all(map(is_loopback, target_addresses)):
        return None

    for interface, entries in psutil.net_if_addrs().items():
        if any(_strip_scope(entry.address) in target_addresses for entry in entries):
            return interface
    return None


def find_route(address: str) -> tuple[str, str] | None:
    """Return the source and the destination of packets to ``address``, or None if there is no route.

    No packet is sent, because connecting a UDP socket only selects a route.
    """
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((address, 9))
            return _strip_scope(probe.getsockname()[0]), _strip_scope(probe.getpeername()[0])
    except OSError:
        return None


def default_route_address(family: socket.AddressFamily) -> str | None:
    """Return the source address of the default route, or None if there is no such route."""
    # Addresses reserved for documentation (RFC 5737, RFC 3849): routed like any other, used by no host.
    route = find_route("192.0.2.1" if family == socket.AF_INET else "2001:db8::1")
    return None if route is None else route[0]


def free_port(requested_port: int = 0) -> int:
    """Reserve a free loopback port for a server that will bind it with SO_REUSEADDR.

    The server may take seconds to start. To keep the kernel from assigning the port to another socket in the meantime,
    this opens and closes a connection, which leaves the port in TIME_WAIT for a minute.

    Args:
        requested_port: The port to reserve, or 0 for any port.

    Raises:
        OSError: If the requested port is in use.
    """
    with socket.create_server(("127.0.0.1", requested_port)) as server, socket.create_connection(server.getsockname()):
        accepted, _ = server.accept()
        accepted.close()  # the end that closes first enters TIME_WAIT
        _, port = server.getsockname()
        return int(port)


def advertised_address(*, local_addr: str | None, endpoint_host: str, connected_address: str) -> str:
    """Choose the address at which peers should connect to this host.

    Args:
        local_addr: The value of ``--local-addr``, if the user set it.
        endpoint_host: The host part of the rendezvous endpoint.
        connected_address: The local address of the connection to the store.

    Raises:
        ConfigError: If ``local_addr`` is unusable, or ``connected_address`` is needed and is not numeric.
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
            f"found {connected_address!r} as this host's address, expected a numeric one; set "
            f"{option_names().torchrun('--local-addr')}"
        )
    if not connected.is_loopback:
        return str(connected)

    # This host runs the store, and its name resolves to 127.0.1.1. Peers need another address of the same family.
    host_addresses = [parse_address(text) for text in local_addresses() if not is_loopback(text)]
    candidates = [address for address in host_addresses if address is not None and address.version == connected.version]
    family = socket.AF_INET if connected.version == 4 else socket.AF_INET6
    routed = parse_address(default_route_address(family) or "")
    if routed in candidates:
        return str(routed)
    # A host that has only loopback has no peers on other hosts.
    return str(min(candidates, key=lambda address: (address.is_link_local, int(address)), default=connected))


def _validate_local_addr(local_addr: str) -> str | None:
    """Check ``--local-addr``, and return the address or name to advertise. Raises ConfigError if it is unusable.

    Returns None for a name that resolves to loopback only on this host, because the host would then listen on a
    different address than its peers connect to.
    """
    found = f"{option_names().torchrun('--local-addr')}: found {local_addr!r}"
    address = parse_address(local_addr)
    if address is not None:
        if address.is_unspecified:
            raise ConfigError(f"{found}; allowed: an address peers can connect to")
        return local_addr.strip("[]")

    if is_reverse_name(local_addr):
        raise ConfigError(f"{found}, a name for reverse DNS lookups; give a numeric address")
    try:
        addresses = system_lookup(local_addr)
    except (OSError, UnicodeError) as error:
        raise ConfigError(
            f"{found}, which does not resolve ({error}); give a numeric "
            f"address of this host, such as one that 'ip -brief address' shows"
        ) from error
    if not addresses:
        raise ConfigError(f"{found}, which has no address; give a numeric address")

    if is_loopback_host(local_addr) or not is_loopback(addresses[0]):
        return local_addr
    return None


def is_reverse_name(name: str) -> bool:
    """Return whether a name is in a reverse DNS zone. Such names do not resolve to an address."""
    return name.lower().rstrip(".").endswith((".ip6.arpa", ".in-addr.arpa"))


def _strip_scope(address: str) -> str:
    return address.split("%", 1)[0]


def _first_line(path: Path) -> str:
    try:
        with path.open(encoding="ascii", errors="replace") as file:
            return file.readline(256).strip()
    except OSError:
        return ""

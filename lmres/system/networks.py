"""Select a local address by interface name or subnet, and find out how this host reaches an address.

As with ``NCCL_SOCKET_IFNAME``, the same setting can then be used on all hosts.
"""

import fcntl
import ipaddress
import os
import socket
import struct
from pathlib import Path

import psutil

from lmres.system.addresses import IpAddress, current_addresses, find_route
from lmres.system.nccl_selector import is_selected

_PRIVATE_NETWORKS = tuple(
    map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"))
)
_SIOCGIFFLAGS = 0x8913
_IFF_RUNNING = 0x40
_IFREQ_FLAGS = struct.Struct("16sH22x")


def address_in_network(network: str) -> str | None:
    """Return this host's address in the given network, or None if no interface matches.

    An exact name match is preferred to a prefix match, and IPv4 to IPv6.

    Args:
        network: A comma-separated list in order of preference. Each entry is a subnet in CIDR notation, an interface
            name prefix, or ``=NAME`` for an exact name.
    """
    usable = _usable_addresses()
    for entry in map(str.strip, network.split(",")):
        for name, address in usable:
            if "/" in entry:
                matches = address in ipaddress.ip_network(entry, strict=False)
            else:
                matches = _matches_name(name, entry)
            if matches:
                return str(address)
    return None


def other_addresses(address: str) -> tuple[str, ...]:
    """Return this host's further addresses of the same family that may carry snapshots, fastest interface first.

    Snapshots are not encrypted. So an address must be private, or on an interface that the job's collectives use.
    """
    version = 6 if ":" in address else 4
    usable = sorted(_usable_addresses(), key=lambda entry: -_speed_mbps(entry[0]))
    others = (
        other
        for name, other in usable
        if other.version == version
        and not (other.is_loopback or other.is_link_local)
        and (any(other in network for network in _PRIVATE_NETWORKS) or _carries_collectives(name, other))
    )
    return tuple(text for text in dict.fromkeys(map(str, others)) if text != address)


def _carries_collectives(interface: str, address: IpAddress) -> bool:
    """Return whether the job has selected an interface for NCCL or gloo, or one of them would by default."""
    nccl_selector = os.environ.get("NCCL_SOCKET_IFNAME", "")
    gloo_names = os.environ.get("GLOO_SOCKET_IFNAME", "")
    if not nccl_selector and not gloo_names:
        return interface.startswith("ib") or str(address) in current_addresses(socket.gethostname())[:1]
    # A selector that only excludes, such as ``^docker``, does not say which of the other interfaces NCCL takes.
    is_named = nccl_selector[:1] not in ("", "^") and is_selected(nccl_selector, interface)
    return is_named or interface in gloo_names.split(",")


def source_address(address: str) -> str | None:
    """Return the local address from which this host reaches ``address``, or None if there is no route."""
    route = find_route(address)
    return None if route is None else route[0]


def is_own(address: str) -> bool:
    """Return whether an address or name belongs to an interface of this host."""
    route = find_route(address)
    return route is not None and route[0] == route[1]


def is_attached(address: str) -> bool:
    """Return whether a numeric address lies in the subnet of one of this host's interfaces."""
    target = ipaddress.ip_address(address)
    for entries in psutil.net_if_addrs().values():
        for entry in entries:
            if entry.family in (socket.AF_INET, socket.AF_INET6) and entry.netmask:
                own = ipaddress.ip_address(entry.address.partition("%")[0])
                differing_bits = (int(own) ^ int(target)) & int(ipaddress.ip_address(entry.netmask))
                if own.version == target.version and not differing_bits:
                    return True
    return False


def describe_missing_network(network: str) -> str:
    """Build a message saying that no interface matches ``network``, with a list of the available interfaces."""
    interfaces = ", ".join(f"{name} {address}" for name, address in _usable_addresses())
    return f"no interface that is up matches {network} (found: {interfaces:.200})"


def _matches_name(name: str, entry: str) -> bool:
    return entry == f"={name}" or name.startswith(entry)


def _is_running(interface: str) -> bool:
    """Return whether an interface is up and has a carrier. One whose driver does not answer counts as down.

    ``psutil.net_if_stats`` would raise for all interfaces if one of them fails.
    """
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            reply = fcntl.ioctl(sock, _SIOCGIFFLAGS, _IFREQ_FLAGS.pack(os.fsencode(interface), 0))
    except OSError:
        return False
    _, flags = _IFREQ_FLAGS.unpack(reply)
    return bool(flags & _IFF_RUNNING)


def _speed_mbps(interface: str) -> int:
    """Return the speed of an interface's link, or 0 if it is unknown."""
    device, _, _ = interface.partition(":")  # eth0:1 is an alias of eth0
    try:
        return max(0, int(Path("/sys/class/net", device, "speed").read_bytes()))
    except (OSError, ValueError):
        return 0


def _usable_addresses() -> list[tuple[str, IpAddress]]:
    """Return ``(interface, address)`` pairs for the interfaces that are up.

    Link-local IPv6 addresses are skipped, because they would need the peer's scope id.
    """
    entries_by_name = psutil.net_if_addrs()

    usable: list[tuple[str, IpAddress]] = []
    for name in sorted(filter(_is_running, entries_by_name)):
        addresses = []
        for entry in entries_by_name[name]:
            if entry.family not in (socket.AF_INET, socket.AF_INET6):
                continue
            without_scope, _, _ = entry.address.partition("%")
            address = ipaddress.ip_address(without_scope)
            if address.version == 4 or not address.is_link_local:
                addresses.append(address)

        addresses.sort(key=lambda address: address.version)
        usable += [(name, address) for address in addresses]
    return usable

"""Select a local address by interface name or subnet, and find out how this host reaches an address.

As with ``NCCL_SOCKET_IFNAME``, the same setting can then be used on all hosts.
"""

import ipaddress
import socket

import psutil

from lmres.system.addresses import IpAddress, find_route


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
    """Return this host's further addresses of the same family that other hosts might reach, fastest interface first."""
    version = 6 if ":" in address else 4
    speeds = {name: state.speed for name, state in psutil.net_if_stats().items()}
    usable = sorted(_usable_addresses(), key=lambda entry: -speeds.get(entry[0], 0))
    others = (
        other for _, other in usable if other.version == version and not (other.is_loopback or other.is_link_local)
    )
    return tuple(text for text in dict.fromkeys(map(str, others)) if text != address)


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


def _usable_addresses() -> list[tuple[str, IpAddress]]:
    """Return ``(interface, address)`` pairs for the interfaces that are up.

    Link-local IPv6 addresses are skipped, because they would need the peer's scope id.
    """
    down = {name for name, state in psutil.net_if_stats().items() if not state.isup}
    entries_by_name = psutil.net_if_addrs()

    usable: list[tuple[str, IpAddress]] = []
    for name in sorted(entries_by_name.keys() - down):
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

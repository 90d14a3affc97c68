"""Find this host's address in a network that is named alike for all hosts, as ``NCCL_SOCKET_IFNAME`` does."""

import ipaddress
import socket

import psutil

from lmres.system.addresses import IpAddress


def address_in_network(network: str) -> str | None:
    """Return this host's address in the first of the entries that it has; None if there is none.

    A whole name comes before a longer one, and IPv4 before IPv6. A name after ``=`` must be whole.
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


def describe_missing_network(network: str) -> str:
    """Say that this host lacks the network, and what it has."""
    interfaces = ", ".join(f"{name} {address}" for name, address in _usable_addresses())
    return f"no interface that is up matches {network} (found: {interfaces:.200})"


def _matches_name(name: str, entry: str) -> bool:
    return entry == f"={name}" or name.startswith(entry)


def _usable_addresses() -> list[tuple[str, IpAddress]]:
    """Return the addresses of the interfaces that are up. A link-local one of IPv6 would need the peer's scope."""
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

"""Find this host's address in a network that is named alike for all hosts, as ``NCCL_SOCKET_IFNAME`` does."""

import ipaddress
import socket

import psutil

from lmres.system.addresses import IpAddress


def address_in(network: str) -> str | None:
    """Return this host's address in the first of the entries that it has; None if there is none.

    A whole name comes before a longer one, and IPv4 before IPv6. A name after ``=`` must be whole.
    """
    usable = _usable()
    for entry in map(str.strip, network.split(",")):
        for name, address in usable:
            if address in ipaddress.ip_network(entry, False) if "/" in entry else _has_name(name, entry):
                return str(address)
    return None


def absence(network: str) -> str:
    """Say that this host lacks the network, and what it has."""
    found = ", ".join(f"{name} {address}" for name, address in _usable())
    return f"no interface that is up matches {network} (found: {found:.200})"


def _has_name(name: str, entry: str) -> bool:
    return entry == f"={name}" or name.startswith(entry)


def _usable() -> list[tuple[str, IpAddress]]:
    """Return the addresses of the interfaces that are up. A link-local one of IPv6 would need the peer's scope."""
    down = {name for name, state in psutil.net_if_stats().items() if not state.isup}
    found = [
        (name, ipaddress.ip_address(each.address.partition("%")[0]))
        for name, entries in psutil.net_if_addrs().items()
        for each in entries
        if name not in down and each.family in (socket.AF_INET, socket.AF_INET6)
    ]
    usable = [(name, address) for name, address in found if address.version == 4 or not address.is_link_local]
    return sorted(usable, key=lambda each: (each[0], each[1].version))

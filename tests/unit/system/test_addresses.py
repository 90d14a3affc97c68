from __future__ import annotations

import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from lmres.errors import ConfigError, StoreUnavailable
from lmres.rendezvous.options import is_valid_node_id
from lmres.system import addresses as host
from lmres.system.addresses import advertised_address, default_node_id, is_local_endpoint, resolve

LOCAL = frozenset({"127.0.0.1", "::1", "10.0.0.5", "192.168.1.5", "169.254.1.1", "fe80::1", "fd00::5"})
Lookup = Callable[[str], list[str]]


def never(name: str) -> list[str]:
    raise AssertionError(f"{name} was looked up")


def system(*, lookup: Lookup = never, local: frozenset[str] = LOCAL, route: str | None = None) -> Any:
    """Replace this host's resolver, interfaces and default route in a ``with`` block."""
    return mock.patch.multiple(
        host,
        system_lookup=lambda name: tuple(lookup(name)),
        local_addresses=lambda: local,
        default_route_address=lambda _: route,
    )


def advertised(connected: str, endpoint_host: str = "host-a", local_addr: str | None = None, **changes: Any) -> str:
    """Return the address of a host that has reached the endpoint from this one."""
    with system(**changes):
        return advertised_address(connected_address=connected, endpoint_host=endpoint_host, local_addr=local_addr)


def resolved(name: str, *, timeout_s: float, lookup: Lookup) -> tuple[str, ...]:
    with system(lookup=lookup):
        return resolve(name, timeout_s=timeout_s)


def unknown(name: str) -> list[str]:
    raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")


class LateName:
    """A name that starts to resolve at its third lookup."""

    def __init__(self) -> None:
        self.lookups = 0

    def __call__(self, name: str) -> list[str]:
        self.lookups += 1
        if self.lookups == 1:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [] if self.lookups == 2 else ["10.0.0.9", "10.0.0.8"]


def test_a_name_that_resolves_late_is_looked_up_anew() -> None:
    late, slept = LateName(), list[float]()
    with mock.patch("tenacity.nap.time", mock.Mock(sleep=slept.append)):
        assert resolved("pod-0.svc", timeout_s=60, lookup=late) == ("10.0.0.9", "10.0.0.8")
    assert late.lookups == 3
    assert len(slept) == 2 and all(0 <= each <= host.RETRY_MAX_S for each in slept)


def test_a_name_that_never_resolves_ends_in_time_with_the_reason() -> None:
    with pytest.raises(StoreUnavailable, match=r"'nowhere'.*\b0 s.*not known.*numeric"):
        resolved("nowhere", timeout_s=0, lookup=unknown)


@pytest.mark.parametrize("text", ["10.0.0.1", "::1", "fe80::1%eth0"])
def test_a_numeric_address_is_never_looked_up(text: str) -> None:
    assert resolved(text, timeout_s=0, lookup=never) == (text,)
    assert resolved("[::1]", timeout_s=0, lookup=never) == ("::1",)


def test_a_name_that_can_not_be_one_is_not_tried_again() -> None:
    with pytest.raises(ConfigError, match="not a valid host name"):
        resolved("a" * 80 + ".x", timeout_s=60, lookup=lambda name: [name.encode("idna").decode()])


@pytest.mark.parametrize(
    ("addresses", "want"),
    [
        (["10.0.0.5"], True),
        (["10.0.0.6"], False),
        (["10.0.0.6", "10.0.0.5"], True),
        (["127.0.1.1"], True),
        (["::1"], True),
        (["fe80::1%eth3"], True),
        (["::ffff:10.0.0.5"], True),
        (["fd00:0:0::5"], True),
        ([], False),
    ],
)
def test_an_endpoint_is_local_by_address(addresses: list[str], want: bool) -> None:
    with system():
        assert is_local_endpoint(addresses, override=None) is want
        assert is_local_endpoint(addresses, override=True) is True
        assert is_local_endpoint(addresses, override=False) is False


@pytest.mark.parametrize(
    ("endpoint", "connected", "want"),
    [
        ("127.0.0.1", "127.0.0.1", "127.0.0.1"),
        ("::1", "::1", "::1"),
        ("localhost", "::1", "::1"),
        ("localhost", "127.0.0.1", "127.0.0.1"),
        ("host-a", "10.0.0.5", "10.0.0.5"),
        ("10.0.0.9", "192.168.1.5", "192.168.1.5"),
        ("host-a", "::ffff:10.0.0.5", "10.0.0.5"),
        ("host-a", "127.0.0.1", "10.0.0.5"),
        ("host-a", "127.0.1.1", "10.0.0.5"),
        ("host-a", "::1", "fd00::5"),
        ("10.0.0.5", "127.0.0.1", "10.0.0.5"),
    ],
)
def test_the_advertised_address(endpoint: str, connected: str, want: str) -> None:
    assert advertised(connected, endpoint_host=endpoint) == want


@pytest.mark.parametrize(
    ("route", "local", "want"),
    [
        ("192.168.1.5", LOCAL, "192.168.1.5"),
        ("127.0.0.1", LOCAL, "10.0.0.5"),
        ("8.8.8.8", LOCAL, "10.0.0.5"),
        (None, frozenset({"127.0.0.1", "169.254.1.1"}), "169.254.1.1"),
        (None, frozenset({"127.0.0.1", "fd00::5"}), "127.0.1.1"),
    ],
)
def test_the_default_route_chooses_among_several_interfaces(route: str | None, local: frozenset, want: str) -> None:
    assert advertised("127.0.1.1", local=local, route=route) == want


def chosen(local_addr: str, lookup: Lookup) -> str:
    return advertised("10.0.0.5", local_addr=local_addr, lookup=lookup)


def test_local_addr_wins() -> None:
    assert chosen("192.168.1.5", never) == "192.168.1.5"
    assert chosen("host-a-fast", lambda name: ["192.168.1.5"]) == "host-a-fast"
    assert chosen("localhost", lambda name: ["127.0.0.1"]) == "localhost"
    assert chosen("host-a", lambda name: ["127.0.1.1"]) == "10.0.0.5", "peers would not reach it on loopback"


@pytest.mark.parametrize("bad", ["nowhere", "0.0.0.0", "::", f"1.{'0.' * 31}ip6.arpa"])
def test_a_local_addr_that_can_not_be_used(bad: str) -> None:
    with pytest.raises(ConfigError, match="--local-addr: found"):
        chosen(bad, unknown)
    with pytest.raises(ConfigError, match="no address"):
        chosen("empty", lambda name: [])


@pytest.mark.parametrize("name", ["host", "host.example.org", "", "é ü", "x" * 300, "...", "a\ud800"])
def test_default_node_ids_are_valid_and_stable(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def node_id(machine: str) -> str:
        (tmp_path / "id").write_text(machine)
        return default_node_id()

    monkeypatch.setenv(host.MACHINE_ID_VARIABLE, str(tmp_path / "id"))
    monkeypatch.setattr(socket, "gethostname", lambda: name)
    assert is_valid_node_id(node_id("m"))
    assert node_id("m") == node_id("m")
    assert node_id("m") != node_id("n")


def test_this_host() -> None:
    addresses = host.local_addresses()
    assert addresses and all(host.parse_address(each) is not None and "%" not in each for each in addresses)
    assert is_valid_node_id(default_node_id())

"""Which further addresses of a host may carry snapshots."""

import errno
import ipaddress

import psutil
import pytest

from lmres.system import networks

INTERFACES = {"wg0": "10.8.0.2", "eth0": "203.0.113.5", "eth1": "192.168.1.5", "ib0": "198.51.100.5"}


@pytest.mark.parametrize(
    ("variables", "own_name", "expected"),
    [
        ({"NCCL_SOCKET_IFNAME": "wg"}, "eth0", ["eth1"]),
        ({"GLOO_SOCKET_IFNAME": "wg0"}, "eth0", ["eth1"]),
        ({"NCCL_SOCKET_IFNAME": "^docker"}, "wg0", ["eth1"]),
        ({"NCCL_SOCKET_IFNAME": "=eth0"}, "wg0", ["eth0", "eth1"]),
        ({"GLOO_SOCKET_IFNAME": "wg0,ib0"}, "wg0", ["eth1", "ib0"]),
        ({}, "wg0", ["eth1", "ib0"]),
        ({}, "eth0", ["eth0", "eth1", "ib0"]),
    ],
)
def test_a_public_address_is_offered_only_if_the_job_uses_it(monkeypatch, variables, own_name, expected):
    for name in ("NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME"):
        monkeypatch.setenv(name, variables.get(name, ""))
    usable = [(name, ipaddress.ip_address(address)) for name, address in INTERFACES.items()]
    monkeypatch.setattr(networks, "_usable_addresses", lambda: usable)
    monkeypatch.setattr(networks, "current_addresses", lambda _: (INTERFACES[own_name],))
    assert set(networks.other_addresses(INTERFACES["wg0"])) == {INTERFACES[name] for name in expected}


def test_an_interface_whose_driver_fails_hides_no_other(monkeypatch):
    def fail(*_):
        raise OSError(errno.EBUSY, "Device or resource busy")

    addresses = psutil.net_if_addrs()
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: {"broken0": addresses["lo"], **addresses})
    monkeypatch.setattr(psutil, "net_if_stats", fail)
    assert networks.address_in_network("broken0") is None
    assert networks.address_in_network("broken0,lo") == "127.0.0.1"
    assert "127.0.0.1" not in networks.other_addresses("10.0.0.1")

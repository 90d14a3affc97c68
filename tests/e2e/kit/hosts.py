"""Hosts made of network namespaces, joined by a bridge in a namespace of its own. Needs root and iproute2."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import psutil
import pytest

from tests.e2e.kit.forked import IN_NETWORK

GLOO = {"GLOO_SOCKET_IFNAME": "eth0"}  # all hosts here have one name, so gloo can not choose by it
IN_ORDER = {"hold_back_store_host": "false"}
"""For ``--rdzv-conf``: the hosts get their slots in the order of their start, also the store's host."""


def ip(*args: str) -> str:
    done = subprocess.run(["ip", *args], capture_output=True, text=True, timeout=20, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"ip {' '.join(args)}: {done.stderr.strip()}")
    return done.stdout


@dataclass
class Hosts:
    """``names`` have the addresses 10.77.0.1 and following."""

    tag: str
    names: tuple[str, ...]
    _filters: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def namespace(self, name: str) -> str:
        return f"{self.tag}-{name}"

    def address(self, name: str) -> str:
        return f"10.77.0.{self.names.index(name) + 1}"

    def prefix(self, name: str) -> list[str]:
        """What to put before a command to run it on this host."""
        return [*IN_NETWORK, self.namespace(name)]

    def named(self, name: str, folder: Path) -> list[str]:
        """What to put before a command to run it on this host, under its name, and with the names of all others.
        ``folder``: for the file with the names."""
        names = folder / "hosts"
        if not names.exists():  # running processes would find it empty while it is written again
            names.write_text("127.0.0.1 localhost\n" + "".join(f"{self.address(n)} {n}\n" for n in self.names))
        script = f'hostname {name} && mount --bind {names} /etc/hosts && exec "$@"'
        return [*self.prefix(name), "unshare", "--uts", "--mount", "sh", "-c", script, "-"]

    def end_all(self) -> None:
        """Kill every process on the hosts."""
        for name in self.names:
            self.kill(name)

    def kill(self, name: str, *, except_for: str | None = None) -> None:
        """Kill every process on this host, except those of the named program."""
        for pid in ip("netns", "pids", self.namespace(name)).split():
            with contextlib.suppress(psutil.NoSuchProcess):
                process = psutil.Process(int(pid))
                if process.name() != except_for:
                    process.kill()

    def cut(self, name: str) -> None:
        """The host's cable is pulled."""
        ip("-n", self.namespace("switch"), "link", "set", f"p-{name}", "down")

    def mend(self, name: str) -> None:
        ip("-n", self.namespace("switch"), "link", "set", f"p-{name}", "up")

    def add_data_network(self) -> None:
        """Give each host a second interface, ``data0``, on a switch of its own."""
        switch = self.namespace("switch")
        ip("-n", switch, "link", "add", "data", "type", "bridge")
        ip("-n", switch, "link", "set", "data", "up")
        for name in self.names:
            space = self.namespace(name)
            ip("-n", switch, "link", "add", f"q-{name}", "type", "veth", "peer", "name", "data0", "netns", space)
            ip("-n", space, "addr", "add", self.address(name).replace(".77.", ".78.") + "/24", "dev", "data0")
            ip("-n", space, "link", "set", "data0", "up")
            self.set_data_link(name, "up")

    def set_data_link(self, name: str, state: str) -> None:
        ip("-n", self.namespace("switch"), "link", "set", f"q-{name}", "master", "data", state)

    def split_off(self, *names: str) -> None:
        """These hosts reach each other, but no others."""
        for name in names:
            ip("-n", self.namespace("switch"), "link", "set", f"p-{name}", "master", "br1")

    def cut_link(self, *names: str) -> None:
        """These two hosts reach all others, but not each other."""
        for here, there in (names, names[::-1]):
            nobody = ("lladdr", "02:00:00:00:00:01", "dev", "eth0", "nud", "permanent")
            ip("-n", self.namespace(here), "neigh", "replace", self.address(there), *nobody)

    def lose(self, name: str, percent: int, *, sent: bool) -> None:
        """Lose so many of the packets that this host sends, or of those that it is sent. Skips the test without
        nftables."""
        if shutil.which("nft") is None:
            pytest.skip("no nft here to lose packets: apt-get install nftables")
        hook, device = ("output", "oifname") if sent else ("input", "iifname")
        rules = f"""
            table ip {hook}_links {{
                chain lossy {{
                    type filter hook {hook} priority 0;
                    {device} eth0 numgen random mod 100 0-{percent - 1} drop
                }}
            }}"""
        ip("netns", "exec", self.namespace(name), "nft", rules)

    def delay(self, name: str, delay_ms: int, folder: Path) -> None:
        """Let each packet take so much longer, in both directions. Skips the test without the programs of VDE.

        ::

            host ── bridge ── tap ── vde_switch ── wirefilter ── tap ── br0
        """
        for program, package in (("vde_switch", "vde-switch"), ("wirefilter", "vde-wirefilter")):
            if shutil.which(program) is None:
                pytest.skip(f"no {program} here to delay packets: apt-get install {package}")
        switch, plug = self.namespace("switch"), folder / f"vde-{name}"
        near, far, bridge = f"a-{name}", f"b-{name}", f"d-{name}"
        ip("-n", switch, "link", "add", bridge, "type", "bridge")
        for tap, master in ((near, bridge), (far, "br0")):
            ip("-n", switch, "tuntap", "add", tap, "mode", "tap")
            ip("-n", switch, "link", "set", tap, "master", master, "up")
        ip("-n", switch, "link", "set", bridge, "up")
        ip("-n", switch, "link", "set", f"p-{name}", "master", bridge)
        run = ["ip", "netns", "exec", switch]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, "start_new_session": True}
        command = [*run, "vde_switch", "--daemon", "--hub", "--tap", near, "--sock", str(plug)]
        subprocess.run(command, stdin=subprocess.DEVNULL, check=True, timeout=20, **quiet)
        # It ends when its input does.
        command = [*run, "wirefilter", "-v", f"{plug}:tap://{far}", "-d", str(delay_ms)]
        self._filters.append(subprocess.Popen(command, stdin=subprocess.PIPE, **quiet))

    def build(self) -> None:
        switch = self.namespace("switch")
        ip("netns", "add", switch)
        for bridge in ("br0", "br1"):
            ip("-n", switch, "link", "add", bridge, "type", "bridge")
            ip("-n", switch, "link", "set", bridge, "up")
        for name in self.names:
            space = self.namespace(name)
            ip("netns", "add", space)
            ip("-n", switch, "link", "add", f"p-{name}", "type", "veth", "peer", "name", "eth0", "netns", space)
            ip("-n", switch, "link", "set", f"p-{name}", "master", "br0", "up")
            ip("-n", space, "addr", "add", f"{self.address(name)}/24", "dev", "eth0")
            ip("-n", space, "link", "set", "eth0", "up")
            ip("-n", space, "link", "set", "lo", "up")

    def remove(self) -> None:
        switch = self.namespace("switch")
        found = subprocess.run(["ip", "netns", "pids", switch], capture_output=True, text=True, timeout=20, check=False)
        for pid in found.stdout.split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        for process in self._filters:
            process.wait(20)
        for name in (*self.names, "switch"):
            with contextlib.suppress(RuntimeError):
                ip("netns", "del", self.namespace(name))


@contextlib.contextmanager
def hosts(*names: str) -> Iterator[Hosts]:
    """Skips the test where namespaces can not be made."""
    if os.geteuid() != 0 or shutil.which("ip") is None:
        pytest.skip("network namespaces need root and iproute2")
    made = Hosts(tag=f"lm{os.getpid() % 100000}", names=names)
    try:
        try:
            made.build()
        except RuntimeError as error:
            pytest.skip(f"network namespaces can not be made here: {error}")
        yield made
    finally:
        made.remove()

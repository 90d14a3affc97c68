"""Real etcd members for tests. A test that needs them is skipped where no binary is installed."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import pytest

from lmres.drill.cluster import free_port, wait_until
from lmres.errors import StoreError
from lmres.store.address import EtcdAccess, StoreAddress
from lmres.store.etcd.client import EtcdStore
from lmres.store.etcd.http import MemberConnection
from lmres.store.tcp.wire import Role
from lmres.system.auth import Secret
from lmres.system.sockets import Deadline


def etcd_binary() -> str:
    """Return the path of etcd, or skip the test."""
    found = shutil.which("etcd")
    if found is None:
        pytest.skip("no etcd binary here: apt-get install etcd-server")
    return found


def client_of(*ports: int, role: Role = "agent", secret: Secret | None = None, **access: Any) -> EtcdStore:
    """Return a client of the members at these ports. The keys are kept for the whole test."""
    address = StoreAddress(
        type="etcd",
        endpoints=tuple(("127.0.0.1", port) for port in ports),
        run="run",
        etcd=EtcdAccess(**{"prefix": "/test", "keep_s": 3600, **access}),
    )
    return EtcdStore(address, client_id="a", role=role, secret=secret)


def answers(store: EtcdStore) -> bool:
    try:
        store.connect_probe(timeout_ms=1_000)
    except StoreError:
        return False
    return True


@dataclass
class EtcdMember:
    """One member, which can be killed and started again with its data."""

    folder: Path
    name: str = "a"
    scheme: str = "http"
    options: Sequence[str] = ()
    port: int = field(default_factory=free_port)
    peer_port: int = field(default_factory=free_port)
    cluster: str = ""
    process: subprocess.Popen[bytes] | None = None

    @property
    def peer_url(self) -> str:
        return f"http://127.0.0.1:{self.peer_port}"

    def start(self) -> None:
        url = f"{self.scheme}://127.0.0.1:{self.port}"
        options = {
            "name": self.name,
            "data-dir": str(self.folder / f"data-{self.name}"),
            "listen-client-urls": url,
            "advertise-client-urls": url,
            "listen-peer-urls": self.peer_url,
            "initial-advertise-peer-urls": self.peer_url,
            "initial-cluster": self.cluster or f"{self.name}={self.peer_url}",
        }
        with (self.folder / f"{self.name}.log").open("ab") as log:
            self.process = subprocess.Popen(
                [etcd_binary(), *(f"--{key}={value}" for key, value in options.items()), *self.options],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def signal(self, number: signal.Signals) -> None:
        assert self.process is not None
        os.kill(self.process.pid, number)

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait(10)


def wait_for_members(members: Sequence[EtcdMember], **access: Any) -> None:
    """Wait until each of them answers. ``access``: how a client gets in."""
    for member in members:
        store = client_of(member.port, **access)
        wait_until(f"member {member.name} of etcd answers", lambda store=store: answers(store))  # type: ignore[misc]
        store.close()


@contextlib.contextmanager
def running_etcd(
    folder: Path, *, members: int = 1, name: str = "", scheme: str = "http", options: Sequence[str] = (), **access: Any
) -> Iterator[list[EtcdMember]]:
    """Run a cluster, and wait until it answers. ``name``: how the names of its members begin. ``access``: how a client
    gets in."""
    started = [EtcdMember(folder, name=name + "abc"[i], scheme=scheme, options=options) for i in range(members)]
    cluster = ",".join(f"{member.name}={member.peer_url}" for member in started)
    try:
        for member in started:
            member.cluster = cluster
            member.start()
        wait_for_members(started, **access)
        yield started
    finally:
        for member in started:
            member.kill()


@dataclass
class Guarded:
    """A member that lets only some clients in. ``access``: the fields of EtcdAccess that it accepts."""

    member: EtcdMember
    access: dict[str, str]
    folder: Path


def make_certificates(folder: Path) -> dict[str, str]:
    """Make an authority, certificates for 127.0.0.1 and for two clients, and one that the authority has not signed.
    Return the access of the client without a name."""
    if shutil.which("openssl") is None:
        pytest.skip("no openssl here to make certificates")

    def make(name: str, *options: str) -> None:
        command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
        command += [
            "-days",
            "2",
            "-subj",
            "/O=lmres" if name == "client" else f"/CN={name}",
            "-keyout",
            f"{name}.key",
            "-out",
            f"{name}.crt",
            *options,
        ]
        subprocess.run(command, cwd=folder, check=True, capture_output=True, timeout=60)

    signed = ("-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "basicConstraints=critical,CA:false")
    make("ca")
    make("other")
    make("server", *signed, "-addext", "subjectAltName=IP:127.0.0.1")
    make("client", *signed)
    make("named", *signed)
    return {"ca_cert": f"{folder}/ca.crt", "cert": f"{folder}/client.crt", "key": f"{folder}/client.key"}


def enable_login(port: int, user: str, password: str, access: EtcdAccess) -> None:
    """Let the member ask for a user and a password. The user may do everything."""
    member = MemberConnection("127.0.0.1", port, access)
    member.open(Deadline(20_000), threading.Event())
    for path, message in (
        ("user/add", {"name": "root", "password": password}),
        ("user/add", {"name": user, "password": password}),
        ("role/add", {"name": "root"}),
        ("user/grant", {"user": "root", "role": "root"}),
        ("user/grant", {"user": user, "role": "root"}),
        ("enable", {}),
    ):
        member.post(f"/v3/auth/{path}", msgspec.json.encode(message), Deadline(20_000))
    member.close()

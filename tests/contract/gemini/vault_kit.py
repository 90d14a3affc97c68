"""Helpers for tests with real vault processes. Every byte of a snapshot shows its step, and every wait is bounded."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import tests
from lmres.errors import VaultAway
from lmres.gemini import vault_events
from lmres.gemini.client.agent import SOCKET_NAME, Vault
from lmres.gemini.client.mapped import Grant, RestoredSnapshot
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotInventory
from lmres.gemini.protocol.messages import Assignment, RestoreRequest, Seal, VaultOptions, VaultPeer
from lmres.system.daemon import start_detached
from tests.support.open_files import open_files
from tests.support.repository import ROOT
from tests.support.waiting import BOUND_S, until

if TYPE_CHECKING:  # the writers import this module, and must start fast
    import pytest

RUN = "run-1"
SIZE = 4 << 20

EventT = TypeVar("EventT", bound=vault_events.VaultEvent)


class Node:
    """One vault and its agent's client."""

    def __init__(self, folder: Path, name: str = "n0", **options: Any) -> None:
        self.folder = folder / name
        self.folder.mkdir(parents=True, exist_ok=True)
        self.name = name
        self.options = options
        self.events: list[vault_events.VaultEvent] = []
        self.vault = self.start()

    def start(self) -> Vault:
        return Vault.start(
            VaultOptions(run_id=RUN, node_id=self.name, address="127.0.0.1", **self.options),
            state_dir=self.folder,
            on_event=self.events.append,
        )

    @property
    def path(self) -> Path:
        return self.folder / SOCKET_NAME

    @property
    def peer(self) -> VaultPeer:
        return VaultPeer(node_id=self.name, address=self.vault.address, port=self.vault.port)

    def told(self, kind: type[EventT]) -> list[EventT]:
        return [event for event in list(self.events) if isinstance(event, kind)]

    def assign(self, generation: int, *ranks: int, **fields: Any) -> None:
        base: dict[str, Any] = {"world_size": max(1, len(ranks)), "topology": "t", "members": (self.name,)}
        self.vault.assign(Assignment(generation=generation, ranks=ranks, **(base | fields)))

    def connect(self, rank: int, generation: int) -> WorkerVault:
        return WorkerVault.connect(self.path, rank=rank, generation=generation)

    def reserving(self, rank: int, generation: int, size: int, own: int = 4096) -> WorkerVault:
        """Return a worker that has asked for slots with a shared and an own part of these sizes."""
        worker = self.connect(rank, generation)
        worker.reserve(shared_bytes=size, own_bytes=own)
        return worker

    def holdings(self, generation: int) -> SnapshotInventory:
        """Freeze the vault, and return what its agent would report."""
        me = {"node_id": self.name, "incarnation": "i", "address": self.vault.address, "port": self.vault.port}
        return SnapshotInventory(generation=generation, copies=self.vault.freeze(generation), **me)

    def status(self) -> dict[str, Any]:
        return self.vault.status()

    def safe_step(self) -> int:
        safe = self.status()["safe"]
        return -1 if safe is None else int(safe[0])

    def close(self) -> None:
        with contextlib.suppress(Exception):
            self.vault.shutdown()


class Group:
    """Vaults with one rank each. With ``copies`` 2 each vault's snapshots are copied to the next vault."""

    def __init__(self, folder: Path, count: int, *, copies: int = 2, standbys: int = 0, **options: Any) -> None:
        self.nodes = [Node(folder, f"n{n}", **options) for n in range(count + standbys)]
        self.count = count
        self.copies = copies

    def assign(self, generation: int, *, ranks_of: dict[int, tuple[int, ...]] | None = None, **fields: Any) -> None:
        active = self.nodes[: self.count]
        for n, node in enumerate(self.nodes):
            ranks = (ranks_of or {}).get(n, (n,) if n < self.count else ())
            peers = (self.nodes[(n + 1) % len(self.nodes)].peer,) if self.copies > 1 and ranks else ()
            node.assign(
                generation,
                *ranks,
                peers=peers,
                coordinator=None if n == 0 else self.nodes[0].peer,
                members=tuple(node.name for node in active) if n == 0 else (),
                **fields,
            )

    def workers(self, generation: int, size: int = SIZE) -> list[WorkerVault]:
        return [node.reserving(n, generation, size) for n, node in enumerate(self.nodes[: self.count])]

    def advance(self, workers: Iterable[WorkerVault], step: int, size: int = SIZE, *, alike: bool = False) -> None:
        """Let these workers capture a step, and wait until it is safe."""
        for worker in workers:
            capture(worker, step, size=size, alike=alike)
        self.until_safe(step)

    def until_safe(self, step: int) -> None:
        for node in self.nodes[: self.count]:
            until(lambda node=node: node.safe_step() == step, f"step {step} is safe at {node.name}")

    def freeze(self, generation: int) -> list[tuple[SnapshotInfo, ...]]:
        return [node.vault.freeze(generation) for node in self.nodes]

    def close(self) -> None:
        for node in self.nodes:
            node.close()


def shared_bytes(step: int, size: int, rank: int = 0) -> bytes:
    """Return bytes in which each eight bytes show rank and step."""
    word = (step * 1000 + rank).to_bytes(8, "little")
    return word * (size // 8)


def own_bytes(step: int, rank: int, size: int) -> bytes:
    word = (step * 1000 + 500 + rank).to_bytes(8, "little")
    return word * (size // 8)


def wait_grant(worker: WorkerVault, step: int | None = None) -> Grant:
    return until(lambda: worker.poll_grant(step), f"a grant for rank {worker.rank}")  # type: ignore[no-any-return]


def capture(
    worker: WorkerVault,
    step: int,
    *,
    size: int = 1 << 20,
    own: int = 4096,
    alike: bool = False,
    grant: Grant | None = None,
    topology: str = "t",
) -> None:
    """Write and seal the snapshot of a step. ``alike``: the shared part is the same for all ranks."""
    grant = grant or wait_grant(worker)
    rank = worker.rank
    grant.shared[:size] = shared_bytes(step, size, 0 if alike else rank)
    grant.own[:own] = own_bytes(step, rank, own)
    worker.seal(grant, Seal(step=step, shared_length=size, own_length=own, topology=topology))


def check_whole(copy: RestoredSnapshot, rank: int, *, alike: bool = False) -> None:
    step = copy.step
    assert bytes(copy.shared) == shared_bytes(step, len(copy.shared), 0 if alike else rank), f"torn at {step}"
    assert bytes(copy.own) == own_bytes(step, rank, len(copy.own)), f"torn at {step}"


def restored_whole(worker: WorkerVault, *, alike: bool = False) -> RestoredSnapshot:
    """Wait for the snapshot that the worker restores, and check each of its bytes."""
    found = worker.await_restore(BOUND_S)
    assert found is not None
    check_whole(found, worker.rank, alike=alike)
    return found


def restore(
    node: Node,
    generation: int,
    copies: tuple[SnapshotInfo, ...],
    key: tuple[int, int],
    ranks: tuple[int, ...],
    **fields: Any,
) -> None:
    """Prepare and assign, as an agent does after a plan."""
    manifests = tuple(copy for copy in copies if (copy.step, copy.origin) == key and copy.rank in ranks)
    sources = fields.pop("sources", ())
    node.vault.prepare(
        RestoreRequest(
            generation=generation, step=key[0], origin=key[1], ranks=ranks, sources=sources, manifests=manifests
        )
    )
    node.assign(generation, *ranks, safe=key, **fields)


WRITER = """
import sys, time
sys.path.insert(0, sys.argv[1])
from tests.contract.gemini.vault_kit import capture, wait_grant
from lmres.gemini.client.worker import WorkerVault
path, rank, generation, first, size = sys.argv[2], *map(int, sys.argv[3:7])
worker = WorkerVault.connect(path, rank=rank, generation=generation)
worker.reserve(shared_bytes=size, own_bytes=4096)
step = first
while True:
    capture(worker, step, size=size, grant=wait_grant(worker))
    if step == first:
        print("up", flush=True)
    step += 1
"""


def start_writer(node: Node, *, rank: int, generation: int, first: int, size: int) -> subprocess.Popen[bytes]:
    root = str(ROOT)
    arguments = [root, str(node.path), *map(str, (rank, generation, first, size))]
    return subprocess.Popen([sys.executable, "-c", WRITER, *arguments], stdout=subprocess.PIPE, start_new_session=True)


def kill(process: subprocess.Popen[bytes]) -> None:
    process.send_signal(signal.SIGKILL)
    process.wait(BOUND_S)
    if process.stdout is not None:
        process.stdout.close()


def open_segments(pid: int, size: int) -> list[int]:
    """Open the vault's segments of about this size through its process, and return the descriptors."""
    found = []
    for entry, target in open_files(pid).items():
        with contextlib.suppress(OSError):
            if "memfd:lmres (deleted)" in target and size <= entry.stat().st_size < size + (1 << 16):
                found.append(os.open(entry, os.O_RDWR))
    return found


def resident_bytes(pid: int) -> int:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) * 1024
    raise AssertionError("no VmRSS")


def group_of(stack: ExitStack, folder: Path, count: int, **options: Any) -> Group:
    """Return a group that ends with the test."""
    group = Group(folder, count, **options)
    stack.callback(group.close)
    return group


def kernel_bytes(node: Node) -> int:
    """Return the bytes of all pages in the vault's shared memory."""
    files = {}
    for entry, target in open_files(node.vault.pid).items():
        with contextlib.suppress(FileNotFoundError):
            if "memfd:" in target:
                found = entry.stat()
                files[found.st_ino] = found.st_blocks * 512
    return sum(files.values())


def capture_again(worker: WorkerVault, step: int, *, size: int = 1 << 20) -> None:
    """Capture a step as a program does that continues whatever happens to the vault."""

    def once() -> bool:
        with contextlib.suppress(VaultAway):
            if worker.poll_grant() is not None:
                capture(worker, step, size=size)
                return True
        return False

    until(once, f"step {step} is captured")


def replace_vault(monkeypatch: pytest.MonkeyPatch, module: str) -> None:
    """Let new vaults run this module of the tests."""

    def start(_: str, arguments: list[str], *, libraries: list[Any], **more: Any) -> Any:
        return start_detached(module, arguments, libraries=[*libraries, tests], **more)

    monkeypatch.setattr("lmres.gemini.client.agent.start_detached", start)


def node_of(stack: ExitStack, folder: Path, name: str = "n0", **options: Any) -> Node:
    """Return a vault that ends with the test."""
    return stack.enter_context(contextlib.closing(Node(folder, name, **options)))

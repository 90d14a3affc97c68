"""Compare the way of a sharded state through real vaults with a plain TCP stream and a plain copy in memory.

    python -m benchmarks.replication [--gb 2] [--runs 5] [--json FILE]

One rank, whose state no other rank has, and two vaults on the loopback network. It needs six times the state in memory.
All memory is touched before. Both sides of a comparison take turns, and the table shows medians:

- ``copy``: from the seal until the step is safe, with the digests in both vaults. The plain stream is ``sendfile`` and
  ``recv_into`` over one connection between two processes.
- ``transfer``: the part of that after the owner's digest, as the holder has timed it, with its check of the digest.
- ``restore``: from the order until a new worker has copied the state out of its own vault, with the check of the
  digest. The plain copy is one ``memcpy``.

``cpu`` compares the processor time of all processes, which says more than the clock on a busy host.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import random
import socket
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import psutil

from lmres.gemini.client.agent import SOCKET_NAME, Vault
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.memory import Segment
from lmres.gemini.protocol.messages import Assignment, RestoreRequest, Seal, VaultOptions, VaultPeer

CALL_BYTES = 4 << 20
OWN_BYTES = 4096
FIRST_ROUNDS = 2
BOUND_S = 120.0
Times = tuple[float, float]
"""Seconds on the clock, and of processor time."""


def wait(condition: Callable[[], object], what: str) -> None:
    end_s = time.monotonic() + BOUND_S
    while not condition():
        if time.monotonic() > end_s:
            raise SystemExit(f"not within {BOUND_S:g} s: {what}")
        time.sleep(0.002)


class Stream:
    """A process that sends the source over one connection whenever it is asked. Create it before any thread."""

    def __init__(self, stack: ExitStack, source: Segment, size: int) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.pid = os.fork()
            if not self.pid:
                try:
                    sock = listener.accept()[0]
                    while sock.recv(1):
                        at = 0
                        while at < size:
                            at += os.sendfile(sock.fileno(), source.fd, at, min(size - at, CALL_BYTES))
                finally:
                    os._exit(0)
            stack.callback(os.waitpid, self.pid, 0)
            self._sock = stack.enter_context(socket.create_connection(listener.getsockname()))

    def receive(self, target: memoryview) -> None:
        self._sock.sendall(b"?")
        at = 0
        while at < len(target):
            at += self._sock.recv_into(target[at : at + CALL_BYTES])


class Pair:
    """The vault of a rank, and the vault that holds its copies."""

    def __init__(self, stack: ExitStack, folder: Path, size: int) -> None:
        self._size = size
        self._socket = folder / "owner" / SOCKET_NAME
        self._generation = self._step = 1
        self.vaults = []
        self.transfers: list[Times] = []
        for name in ("owner", "holder"):
            (folder / name).mkdir()
            options = VaultOptions(run_id="benchmark", node_id=name, address="127.0.0.1", memory_limit_fraction=0.9)
            self.vaults.append(Vault.start(options, state_dir=folder / name, on_event=lambda *_: None))
            stack.callback(self.vaults[-1].shutdown)
        self._begin(None)
        stack.callback(self._end_worker)
        self._worker.reserve(shared_bytes=size, own_bytes=OWN_BYTES)

    def _end_worker(self) -> None:
        self._worker.close()

    def _begin(self, safe: tuple[int, int] | None) -> None:
        owner, holder = self.vaults
        first, second = (
            VaultPeer(node_id=name, address=vault.address, port=vault.port)
            for name, vault in (("owner", owner), ("holder", holder))
        )
        task = Assignment(generation=self._generation, ranks=(), world_size=1, topology="one rank", safe=safe)
        holder.assign(replace(task, coordinator=first))
        owner.assign(replace(task, ranks=(0,), peers=(second,), members=("owner",)))
        self._worker = WorkerVault.connect(self._socket, rank=0, generation=self._generation)

    def timed(self, work: Callable[[], object]) -> Times:
        others = psutil.Process().children()

        def cpu_s() -> float:
            return time.process_time() + sum(sum(each.cpu_times()[:2]) for each in others)

        began_cpu_s, began_s = cpu_s(), time.perf_counter()
        work()
        return time.perf_counter() - began_s, cpu_s() - began_cpu_s

    def copy(self, state: memoryview) -> Times:
        worker, self._step = self._worker, self._step + 1
        wait(worker.poll_grant, "a buffer")
        grant = worker.poll_grant()
        assert grant is not None
        state[:8] = self._step.to_bytes(8, "little")
        grant.shared[: self._size] = state

        def work() -> None:
            worker.seal(grant, Seal(step=self._step, shared_length=self._size, own_length=OWN_BYTES))
            # With two buffers the next grant comes when this step is safe. Only the first step finds an empty one.
            wait(worker.poll_grant, "the next buffer")
            wait(lambda: self.vaults[0].status()["safe"] == [self._step, self._generation], "the step is safe")

        times = self.timed(work)
        if self._step not in [copy.step for copy in self.vaults[1].snapshots()]:
            raise SystemExit(f"step {self._step} is safe without a copy: {self.vaults[0].status()['copies']}")
        self.transfers.append((self._size / self.vaults[1].status()["bytes_per_s"], math.nan))
        return times

    def restore(self, target: memoryview, origin: int) -> Times:
        self._end_worker()
        self._generation += 1

        def work() -> None:
            self.vaults[0].prepare(
                RestoreRequest(generation=self._generation, step=self._step, origin=origin, ranks=(0,))
            )
            self._begin((self._step, origin))
            found = self._worker.await_restore(BOUND_S)
            assert found is not None
            target[:] = found.shared

        return self.timed(work)

    @property
    def allocated(self) -> int:
        return sum(vault.status()["allocated_bytes"] for vault in self.vaults)


def measure(size: int, runs: int) -> tuple[dict[str, list[tuple[Times, Times]]], int]:
    """Return the times of ours and of the plain way in each run, and the bytes allocated after the warm-up."""
    source, other = Segment(size), Segment(size)
    for segment in (source, other):
        segment.populate()
    state, target, block = source.view(0, size), other.view(0, size), random.Random(1).randbytes(1 << 20)
    for start in range(0, size, len(block)):
        state[start : start + len(block)] = block[: size - start]

    def plain_copy() -> None:
        target[:] = state

    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        stream, pair = Stream(stack, source, size), Pair(stack, Path(folder), size)
        for _ in range(FIRST_ROUNDS):
            pair.copy(state)
        before = pair.allocated
        found = {"copy": [(pair.copy(state), pair.timed(lambda: stream.receive(target))) for _ in range(runs)]}
        found["transfer"] = list(zip(pair.transfers[-runs:], (plain for _, plain in found["copy"]), strict=True))
        found["restore"] = [(pair.restore(target, 1), pair.timed(plain_copy)) for _ in range(runs)]
        return found, pair.allocated - before


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--gb", type=float, default=2.0, help="the size of the state")
    parser.add_argument("--large", action="store_const", const=4.0, dest="gb", help="the same as --gb 4")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    found, allocated = measure(int(args.gb * 1e9), args.runs)
    print(f"{'':9}{'GB/s':>7}{'plain':>7}{'ratio':>7}{'cpu':>7}")
    for name, runs in found.items():
        ours, plain, ours_cpu, plain_cpu = (
            statistics.median(run[side][kind] for run in runs) for kind in (0, 1) for side in (0, 1)
        )
        print(f"{name:9}{args.gb / ours:7.2f}{args.gb / plain:7.2f}{plain / ours:7.2f}{plain_cpu / ours_cpu:7.2f}")
    print(f"allocated after the first {FIRST_ROUNDS} rounds: {allocated} bytes")
    if args.json is not None:
        args.json.write_text(json.dumps({"GB": args.gb, "runs_s": found, "allocated_bytes": allocated}, indent=1))


if __name__ == "__main__":
    main()

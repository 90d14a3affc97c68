"""Compare a transfer between two vaults with a bare ``sendfile`` and ``recv_into`` of the same bytes.

    python -m benchmarks.replication [--runs 7] [--large] [--json FILE]

Two processes on one host use the loopback network. The bytes are in a memfd; the receiver's memory is touched before.
Runs are interleaved, and the table shows medians:

- ``pull``: the vault's transfer, with requests, retries and a check of the digest
- ``pair``: the bare transfer over one connection
- ``best pair``: the fastest bare transfer over 1, 2 or 4 connections
- ``ratio``, ``to best``: speed of ``pull`` relative to ``pair``, and to ``best pair``
"""

from __future__ import annotations

import argparse
import contextlib
import json
import mmap
import multiprocessing
import os
import random
import socket
import statistics
import struct
import threading
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path

import xxhash

from lmres.gemini.memory import PartIndex, Segment
from lmres.gemini.protocol.inventory import StatePart
from lmres.gemini.vault.replication.transfer import PartServer, Puller

RUN = "benchmark"
CALL_BYTES = 4 << 20
RANGE = struct.Struct("!QQ")
CONNECTIONS = (1, 2, 4)


def send(length: int, pipe: Connection) -> None:
    """Run the sending process: a part server, and the bare sender, for the same bytes."""
    segment = Segment(length)
    block = random.Random(1).randbytes(1 << 20)
    with segment.view(0, length) as memory:
        for start in range(0, length, len(block)):
            memory[start : start + len(block)] = block[: length - start]
        part = StatePart(digest=xxhash.xxh3_128_hexdigest(memory), length=length)
    contents = PartIndex()
    contents.add(part, segment, rank=0)
    listener, bare_listener = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
    server = PartServer(contents, listener, run_id=RUN, log=print)
    pipe.send((part, server.port, bare_listener.getsockname()[1]))
    while True:
        threading.Thread(target=send_bare, args=(bare_listener.accept()[0], segment.fd), daemon=True).start()


def send_bare(sock: socket.socket, fd: int) -> None:
    with sock, contextlib.suppress(OSError):
        start, end = RANGE.unpack(sock.recv(RANGE.size, socket.MSG_WAITALL))
        while start < end:
            start += os.sendfile(sock.fileno(), fd, start, min(end - start, CALL_BYTES))


def receive_bare(port: int, into: memoryview, connections: int) -> float:
    def one(start: int, end: int) -> None:
        with socket.create_connection(("127.0.0.1", port)) as sock:
            sock.sendall(RANGE.pack(start, end))
            while start < end:
                start += sock.recv_into(into[start : min(end, start + CALL_BYTES)])

    edges = [len(into) * n // connections for n in range(connections + 1)]
    began = time.perf_counter()
    threads = [threading.Thread(target=one, args=edges[n : n + 2]) for n in range(connections)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return time.perf_counter() - began


def measure(length: int, runs: int) -> dict[str, list[float]]:
    """Return the seconds of each run, by kind of transfer."""
    near, far = multiprocessing.Pipe()
    sender = multiprocessing.get_context("spawn").Process(target=send, args=(length, far), daemon=True)
    sender.start()
    far.close()
    part, port, bare_port = near.recv()
    into = memoryview(mmap.mmap(-1, length))
    for start in range(0, length, mmap.PAGESIZE):
        into[start] = 1
    found: dict[str, list[float]] = {}
    with Puller("127.0.0.1", port, run_id=RUN) as puller:

        def pull() -> float:
            began = time.perf_counter()
            puller.pull(part, into)
            return time.perf_counter() - began

        todo: dict[str, Callable[[], float]] = {"pull": pull}
        for count in CONNECTIONS:
            todo[f"pair {count}"] = lambda count=count: receive_bare(bare_port, into, count)  # type: ignore[misc]
        for run in range(runs + 1):
            for name, one in todo.items():
                seconds = one()
                if run:  # the first warms up
                    found.setdefault(name, []).append(seconds)
    sender.kill()
    sender.join()
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--runs", type=int, default=7)
    parser.add_argument("--large", action="store_true", help="4 GB too (8 GB of memory)")
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    results = []
    print(
        f"{'GB':>5}{'pull s':>9}{'GB/s':>7}{'pair s':>9}{'GB/s':>7}{'best pair':>11}{'GB/s':>7}"
        f"{'ratio':>8}{'to best':>9}"
    )
    for gigabytes in (0.1, 1.0, 4.0) if args.large else (0.1, 1.0):
        runs = measure(int(gigabytes * 1e9), args.runs)
        middle = {name: statistics.median(seconds) for name, seconds in runs.items()}
        pull, pair = middle["pull"], middle["pair 1"]
        best = min(CONNECTIONS, key=lambda count: middle[f"pair {count}"])
        best_s = middle[f"pair {best}"]
        print(
            f"{gigabytes:5.1f}{pull:9.3f}{gigabytes / pull:7.2f}{pair:9.3f}{gigabytes / pair:7.2f}"
            f"{best_s:9.3f}/{best}{gigabytes / best_s:7.2f}{pair / pull:8.2f}{best_s / pull:9.2f}",
            flush=True,
        )
        results.append({"GB": gigabytes, "ratio": pair / pull, "ratio_to_best": best_s / pull, "runs_s": runs})
    if args.json is not None:
        args.json.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()

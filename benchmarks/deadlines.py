"""Measure how long calls with a deadline take when the other side never answers, and print that beside the aims.

    python -m benchmarks.deadlines [--etcd]

The tests check that each of these calls ends, and why. How soon depends on the machine, so it is measured here.
``--etcd`` adds the longest silence of three etcd members of which one is killed or frozen; this needs the environment
of ``tests/run.sh``. ``benchmarks.compare`` measures how soon faults are found.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import socket
import subprocess
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import Mock

from benchmarks.measure import show
from lmres.errors import LmresError, StoreUnavailable, TransferError
from lmres.gemini.protocol.inventory import StatePart
from lmres.gemini.vault.replication.transfer import Puller, PullLimits
from lmres.policy.schema import Policy
from lmres.rendezvous.workers.proctree import read_process
from lmres.rendezvous.workers.stop import stop_workers
from lmres.store.api import Put, Txn
from lmres.store.tcp.client import TcpStore

WRITE = Txn(success=(Put(key="n", value="1"),))
WATCHED_S = 6.0


def seconds_until(expected: type[LmresError], call: Callable[[], object]) -> float:
    began = time.monotonic()
    try:
        call()
    except expected:
        return time.monotonic() - began
    raise LmresError(f"the call returned, expected {expected.__name__}")


def silent_store() -> float:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        store = TcpStore(silent.getsockname(), client_id="a")
        with contextlib.closing(store):
            return seconds_until(StoreUnavailable, lambda: store.transact(WRITE, timeout_ms=400))


def silent_vault() -> float:
    part, into = StatePart(digest="0" * 32, length=1024), memoryview(bytearray(1024))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        puller = Puller(*silent.getsockname(), run_id="run", limits=PullLimits(idle_s=0.3, attempts=3))
        with contextlib.closing(puller):
            return seconds_until(TransferError, lambda: puller.pull(part, into))


class Stubborn:
    """A worker that ignores SIGTERM."""

    attached, progress = None, Mock()

    def __init__(self) -> None:
        command = ["sh", "-c", "trap '' TERM; echo; exec sleep 60"]
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True)
        assert self._process.stdout is not None
        with self._process.stdout as output:
            output.readline()
        entry = read_process(self._process.pid)
        assert entry is not None
        self.pid, self.token, self.started_ticks = entry.pid, uuid.uuid4().hex, entry.started

    def exit_status(self) -> int | None:
        return self._process.poll()


def stubborn_workers() -> float:
    workers = [Stubborn() for _ in range(3)]
    began = time.monotonic()
    stop_workers(workers, 1.0)
    return time.monotonic() - began


def etcd_silence(number: signal.Signals) -> float:
    """Send the signal to each member in turn, and return the longest time between two writes."""
    from tests.contract.store.etcd_members import client_of, running_etcd, wait_for_members

    longest_s = 0.0
    with TemporaryDirectory() as folder, running_etcd(Path(folder), members=3) as members:
        store = client_of(*(member.port for member in members))
        for member in members:
            store.transact(WRITE, timeout_ms=20_000)
            member.signal(number)
            began = answered = time.monotonic()
            while time.monotonic() < began + WATCHED_S:
                try:
                    store.transact(WRITE, timeout_ms=2_000)
                    longest_s, answered = max(longest_s, time.monotonic() - answered), time.monotonic()
                except StoreUnavailable:
                    longest_s = max(longest_s, time.monotonic() - answered)
                time.sleep(0.05)
            member.kill()
            member.start()
            wait_for_members(members)
        store.close()
    return longest_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--etcd", action="store_true")
    with_etcd = parser.parse_args().etcd
    figures = [
        ("a call to a silent store, timeout 0.4 s", silent_store(), 0.6),
        ("a pull from a silent vault, 3 attempts of 0.3 s", silent_vault(), 2.0),
        ("stopping 3 workers that ignore SIGTERM, grace 1 s", stubborn_workers(), 2.0),
    ]
    if with_etcd:
        lease_s = Policy().heartbeat.full_timeout_s
        figures.append(("longest silence of etcd, a member killed", etcd_silence(signal.SIGKILL), lease_s))
        figures.append(("longest silence of etcd, a member frozen", etcd_silence(signal.SIGSTOP), lease_s))
    show([["", "seconds", "aim: below"], *([what, f"{took_s:.2f}", f"{aim_s:g}"] for what, took_s, aim_s in figures)])


if __name__ == "__main__":
    main()

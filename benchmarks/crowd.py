"""Let hundreds of agents join one run at the same moment, against a real store, and count their requests.

    python -m benchmarks.crowd [--agents 50 100 200 500] [--stores tcp etcd] [--json FILE]

Each agent runs the shipped client, rounds and decisions in two threads, as in torchrun, but it has no workers. All
agents share one process here, so they send heartbeats only every ``BEAT_S``, and the times are upper limits.
``requests`` and ``most``: mean and maximum of an agent, from its start until all are in the formed group. ``store_s``:
processor time of the store.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import resource
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from lmres.cli.text import table
from lmres.drill.cluster import free_port, wait_until
from lmres.errors import StoreError, StoreLost
from lmres.policy.schema import Recovery
from lmres.rendezvous.agent.driver import Driver
from lmres.rendezvous.agent.store_watch import StoreWatch
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.records import Keys, Member, RunConfig
from lmres.rendezvous.protocol.rounds import AgentSettings, Inputs, Outcome
from lmres.store.address import StoreAddress
from lmres.store.api import Store, Txn, TxnResult
from lmres.store.client import StoreClient
from lmres.store.open import open_store
from lmres.store.tcp.spawn import bind_endpoint, start_server

BEAT_S, LEASE_S = 30.0, 900.0
FORM_S = 900.0
REQUEST_MS = 900_000
"""The agents here share one processor and wait for it, not for the store."""
SWITCH_S = 0.2
"""With Python's default of 5 ms, hundreds of waiting threads keep the processor busy with waking up."""


@dataclass(frozen=True, slots=True)
class Counted:
    """A store that counts the requests of an agent."""

    agent: Crowded
    store: Store

    def transact(self, txn: Txn, *, timeout_ms: int) -> TxnResult:
        self.agent.requests += 1
        return self.store.transact(txn, timeout_ms=REQUEST_MS)

    def wait(self, prefixes: tuple[str, ...], *, after_revision: int, timeout_ms: int) -> bool:
        self.agent.requests += 1
        return self.store.wait(prefixes, after_revision=after_revision, timeout_ms=timeout_ms)

    def clone(self) -> Counted:
        return Counted(self.agent, self.store.clone())

    def close(self) -> None:
        self.store.close()


@dataclass(slots=True)
class Crowded:
    """One agent without workers. ``requests``: those that it has sent, with the waits for changes."""

    number: int
    agents: int
    beat_s: float
    stores: tuple[StoreClient, StoreClient]
    begin: threading.Event
    over: threading.Event
    requests: int = 0
    outcome: Outcome | None = None
    errors: list[BaseException] = field(default_factory=list)
    _agent: Agent = field(init=False)
    _watch: StoreWatch = field(init=False)
    _woken: threading.Event = field(default_factory=threading.Event)

    def __post_init__(self) -> None:
        name = f"node-{self.number:04d}"
        me = Member(
            node_id=name,
            incarnation=f"{name}.1",
            address=f"10.0.{self.number >> 8}.{self.number & 255}",
            host=name,
            boot_id=name,
            pid=1000,
            pid_start=0,
            failure_domain=name,
        )
        config = RunConfig(
            min_nodes=self.agents,
            max_nodes=self.agents,
            local_world_size=1,
            role="default",
            heartbeat_interval_ms=round(self.beat_s * 1000),
            heartbeat_timeout_ms=round(LEASE_S * 1000),
            policy=None,
            written_by=name,
            version="benchmark",
        )
        settings = AgentSettings(
            keys=Keys(run="crowd"),
            me=me,
            config=config,
            recovery=Recovery(),
            join_timeout_ms=round(FORM_S * 1000),
            form_timeout_ms=round(FORM_S * 1000),
        )
        self._agent = Agent(settings=settings, new_incarnation=lambda: f"{name}.2", process_is_dead=lambda _: False)
        self._watch = StoreWatch(Counted(self, self.stores[1]), self._agent, wake=self._woken.set, retry_s=self.beat_s)

    def start(self) -> tuple[threading.Thread, ...]:
        threads = tuple(
            threading.Thread(target=self._guarded, args=(b,), daemon=True) for b in (self._run, self._watch.run)
        )
        for thread in threads:
            thread.start()
        return threads

    def _guarded(self, body: Callable[[], None]) -> None:
        self.begin.wait()
        try:
            body()
        except BaseException as error:
            self.errors.append(error)

    def _run(self) -> None:
        driver = Driver(
            agent=self._agent,
            store=Counted(self, self.stores[0]),
            inputs=lambda: Inputs(now_ms=time.monotonic_ns() // 1_000_000, waiting=True, master_port=20_000),
            sleep=self._pause,
            endpoint="the store",
            read_timeout_s=FORM_S,
            heartbeat_interval_s=self.beat_s,
            heartbeat_timeout_s=LEASE_S,
        )
        while not self.over.is_set():
            self.outcome, _ = driver.round()
            self._watch.follow(self._agent)
            self._woken.wait(self.outcome.next_ms / 1000)
            self._woken.clear()

    def _pause(self, seconds: float) -> None:
        """Wait between two tries. At the end the connection is closed under a round, which must not try on."""
        if self.over.wait(seconds):
            raise StoreLost("the measurement is over")

    def close(self) -> None:
        self._woken.set()
        self._watch.stop()
        for store in self.stores:
            store.close()


def join(address: StoreAddress, agents: int, beat_s: float = BEAT_S) -> dict[str, Any]:
    """Let so many agents join at once. Return the requests per agent and the seconds until the group has formed."""
    before_s = sys.getswitchinterval()
    begin, over = threading.Event(), threading.Event()
    clients = [open_store(address, client_id=f"client-{n}") for n in range(agents)]
    crowd = [
        Crowded(number=n, agents=agents, beat_s=beat_s, stores=(store, store.clone()), begin=begin, over=over)
        for n, store in enumerate(clients)
    ]
    threads = [thread for one in crowd for thread in one.start()]

    def all_formed() -> bool:
        errors = [error for one in crowd for error in one.errors]
        if errors:
            raise errors[0]
        return all(one.outcome is not None and one.outcome.formed is not None for one in crowd)

    sys.setswitchinterval(SWITCH_S)
    began = time.monotonic()
    begin.set()
    try:
        wait_until(f"{agents} agents in one group", all_formed, FORM_S)
        took_s, requests = time.monotonic() - began, [one.requests for one in crowd]
    finally:
        sys.setswitchinterval(before_s)
        over.set()
        for one in crowd:
            one.close()
        for thread in threads:
            thread.join(20)
    slots = {one.outcome.slot for one in crowd if one.outcome is not None}
    assert slots == set(range(agents)), "each agent has its own slot"
    return {"agents": agents, "requests": sum(requests) / agents, "most": max(requests), "seconds": took_s}


@contextlib.contextmanager
def running(kind: str, folder: Path) -> Iterator[tuple[StoreAddress, psutil.Process]]:
    """Run a store of this type. Yield its address and its process."""
    port = free_port()
    if kind == "tcp":
        listener = bind_endpoint(["127.0.0.1"], port)
        assert listener is not None
        process = start_server(listener, log_path=folder / "store.log")
    else:
        binary = shutil.which("etcd")
        if binary is None:
            raise SystemExit("no etcd here: apt-get install etcd-server")
        urls = {"listen-client-urls": port, "advertise-client-urls": port, "listen-peer-urls": free_port()}
        flags = [f"--{name}=http://127.0.0.1:{number}" for name, number in urls.items()]
        with (folder / "etcd.log").open("wb") as log:
            process = subprocess.Popen([binary, f"--data-dir={folder / 'data'}", *flags], stdout=log, stderr=log)
    address = StoreAddress(type="etcd" if kind == "etcd" else "tcp", endpoints=(("127.0.0.1", port),), run="crowd")
    try:
        client = open_store(address, client_id="first", role="observer")
        wait_until("the store answers", lambda: _answers(client))
        client.close()
        yield address, psutil.Process(process.pid)
    finally:
        process.kill()
        process.wait()


def _answers(client: StoreClient) -> bool:
    try:
        client.connect_probe(timeout_ms=1_000)
    except StoreError:
        return False
    return True


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--agents", type=int, nargs="+", default=[50, 100, 200, 500])
    parser.add_argument("--stores", nargs="+", choices=["tcp", "etcd"], default=["tcp", "etcd"])
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    results = []
    for kind in options.stores:
        for agents in options.agents:
            with tempfile.TemporaryDirectory() as folder, running(kind, Path(folder)) as (address, process):
                found = {"store": kind, **join(address, agents)}
                found["store_s"] = sum(process.cpu_times()[:2])
                results.append(found)
            print(found, file=sys.stderr, flush=True)
    keys = list(results[0])
    rows = [[f"{r[k]:.1f}" if isinstance(r[k], float) else str(r[k]) for k in keys] for r in results]
    print("\n".join(table([keys, *rows], width=10_000)))
    if options.json:
        options.json.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()

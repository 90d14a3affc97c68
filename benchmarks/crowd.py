"""Run up to a thousand agents against a real store, and measure what a heartbeat costs.

    python -m benchmarks.crowd [--runs 64:1,100 1024:1] [--stores tcp etcd] [--json FILE]
    python -m benchmarks.crowd --join 256 1024

Each agent runs the real client, control cycles and planner in two threads, as in torchrun. It has no workers or vault,
but writes records of real size (``real_size``). ``64:1,100`` lets 64 hosts form a group, and measures ``HEARTBEATS``
heartbeats after the first recovery and after the hundredth. In a recovery one worker crashes, and all others follow.

All agents share one process here. So the heartbeats are slowed (``slowed``) to the rate of 64 hosts in all, and
the agents share the records that they decode while a group forms.

- ``bytes``, ``agent_ms``, ``store_ms``: traffic and processor time for each agent and heartbeat, and each ``x`` times
  that of the store's first row.
- ``observer_bytes``: the same for one of the eight agents that watch all others.
- ``recovery_bytes``: an agent's traffic in the last recovery. ``keys``: those in the store.

``--join`` counts the store's work from the start of all agents at once until they are in the formed group. Each ``x``
is the ratio to the store's first row.

- ``requests``: with the waits for changes. ``records``: those in the answers.
- ``plan_bytes``: the keys and values of the plan and its roster in the answers. ``bytes``: those of all other records.
- ``traffic``: all bytes on the agents' connections. ``store_s``: processor time of the store. ``form_s``: the duration.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import json
import resource
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import Any
from unittest import mock

import psutil

from benchmarks.real_size import RANKS, holdings_of, lease_of, member_of
from lmres.cli.text import format_table
from lmres.drill.cluster import free_port, wait_until
from lmres.errors import StoreError, StoreLost
from lmres.policy.schema import Recovery
from lmres.rendezvous.agent.driver import WATCH_TIMEOUT_MS, CycleDriver, StoreWatch
from lmres.rendezvous.phases import PHASES
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.codec import decode
from lmres.rendezvous.protocol.control_cycle import AgentSettings, CycleInputs, CycleOutcome, FreezeVault
from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Evidence, Recovered, Roster, RunConfig, RunKeys
from lmres.store.address import StoreAddress
from lmres.store.api import Range, Store, StoreClient, Txn, TxnResult
from lmres.store.etcd import changes
from lmres.store.open import open_store
from lmres.store.tcp.server import bind_endpoint, start_server

BEAT_S, LEASE_S = 200.0, 900.0
"""A start is measured without heartbeats, whose number would depend on the speed of the machine."""
REAL_BEAT_S, REAL_HOSTS = 0.5, 64
HEARTBEATS = 1_024
STEPS = 2_500
"""Of one generation."""
FORM_S = 900.0
REQUEST_MS = 900_000
"""The agents here share one processor and wait for it, not for the store."""
SWITCH_S = 0.2
"""With Python's default of 5 ms, hundreds of waiting threads keep the processor busy with waking up."""
_THREAD = threading.local()
_KEYS = RunKeys(run="crowd")
_PLANS = (_KEYS.key(Plan), _KEYS.key(Roster))
_KEPT = Checkpointing(enabled=True, directory="/durable")


@dataclass(frozen=True, slots=True)
class Counted:
    """A store that counts the requests of an agent, and what it reads."""

    agent: Crowded
    store: Store

    def transact(self, txn: Txn, *, timeout_ms: int) -> TxnResult:
        result, work = self.store.transact(txn, timeout_ms=REQUEST_MS), self.agent.work
        work["requests"] += 1
        for entry in (entry for entries in result.reads for entry in entries):
            work["records"] += 1
            work["plan_bytes" if entry.key.startswith(_PLANS) else "bytes"] += len(entry.key) + len(entry.value)
        return result

    def wait(self, prefixes: tuple[str, ...], *, after_revision: int, timeout_ms: int) -> bool:
        self.agent.work["requests"] += 1
        return self.store.wait(prefixes, after_revision=after_revision, timeout_ms=timeout_ms)

    def clone(self) -> Counted:
        return Counted(self.agent, self.store.clone())

    def close(self) -> None:
        self.store.close()


@dataclass(slots=True)
class Crowded:
    """One agent without workers. ``work``: what it has asked of the store, as ``--join`` reports it."""

    number: int
    agents: int
    beat_s: float
    kept: Checkpointing
    stores: tuple[StoreClient, StoreClient]
    begin: threading.Event
    over: threading.Event
    work: Counter[str] = field(default_factory=Counter)
    rounds: int = 0
    traffic: int = 0
    outcome: CycleOutcome | None = None
    errors: list[BaseException] = field(default_factory=list)
    host: CycleInputs = field(default_factory=lambda: CycleInputs(now_ms=0, waiting=True, master_port=20_000))
    _crashes_in: int = -1
    _agent: Agent = field(init=False)
    _watch: StoreWatch = field(init=False)
    _woken: threading.Event = field(default_factory=threading.Event)

    def __post_init__(self) -> None:
        me = member_of(self.number)
        config = RunConfig(
            min_nodes=self.agents,
            max_nodes=self.agents,
            local_world_size=RANKS,
            role="default",
            heartbeat_interval_ms=round(self.beat_s * 1000),
            heartbeat_timeout_ms=round(LEASE_S * 1000),
            policy=None,
            written_by=me.node_id,
            version="benchmark",
        )
        settings = AgentSettings(
            keys=_KEYS,
            me=me,
            config=config,
            recovery=Recovery(node_strikes=100),
            join_timeout_ms=round(FORM_S * 1000),
            form_timeout_ms=round(FORM_S * 1000),
            files_timeout_ms=round(FORM_S * 1000),
            checkpointing=self.kept,
        )
        self._agent = Agent(settings=settings, new_incarnation=lambda: "again", process_is_dead=lambda _: False)
        watched = Counted(self, self.stores[1])
        self._watch = StoreWatch(watched, self._agent, wake=self._woken.set, retry_s=self.beat_s)

    def start(self) -> tuple[threading.Thread, ...]:
        threads = tuple(
            threading.Thread(target=self._guarded, args=(b,), daemon=True) for b in (self._run, self._watch.run)
        )
        for thread in threads:
            thread.start()
        return threads

    def crash(self) -> None:
        """Let a worker of this host fail."""
        self._crashes_in = self.host.workers_generation
        self._woken.set()

    def _guarded(self, body: Callable[[], None]) -> None:
        _THREAD.agent = self
        self.begin.wait()
        try:
            body()
        except BaseException as error:
            self.errors.append(error)

    def _run(self) -> None:
        driver = CycleDriver(
            agent=self._agent,
            store=Counted(self, self.stores[0]),
            get_inputs=lambda: replace(self.host, now_ms=time.monotonic_ns() // 1_000_000),
            sleep=self._pause,
            endpoint="the store",
            read_timeout_s=FORM_S,
            heartbeat_interval_s=self.beat_s,
            heartbeat_timeout_s=LEASE_S,
        )
        while not self.over.is_set():
            self.outcome, _ = driver.run_cycle()
            self.rounds += 1
            self._watch.on_cycle(self._agent)
            before, self.host = self.host, self._host_after(self.outcome)
            if self.host is before or not self.kept.enabled:
                self._woken.wait(self.outcome.next_cycle_ms / 1000)
                self._woken.clear()

    def _host_after(self, outcome: CycleOutcome) -> CycleInputs:
        """Return the state of the host after it has executed the commands of a control cycle."""
        host, me, plan, freeze = self.host, self._agent.me, outcome.plan, outcome.find_command(FreezeVault)
        generation = plan.generation if plan is not None else 0
        step = generation * STEPS
        if outcome.formed is not None and host.workers_generation < generation:
            phases: dict[str, float | None] = dict.fromkeys(PHASES, 1.234)
            report = Recovered(generation=generation, node_id=me.node_id, cause="a crash", phases=phases, level="exact")
            facts, lease = (report,) if generation > 1 else (), lease_of(outcome.slot, step)
            return replace(
                host, waiting=False, workers_generation=generation, inventory=None, reports=facts, lease=lease
            )
        if host.workers_generation < generation and not host.waiting:
            return replace(host, waiting=True)
        is_first = self._crashes_in == generation
        is_asked = is_first or (freeze is not None and freeze.generation == generation)
        if not is_asked or (host.inventory is not None and host.inventory.generation == generation):
            return host
        held = holdings_of(me, plan, generation, step)
        if outcome.slot is None:
            return replace(host, inventory=held)
        cause = Cause(
            failure_class="process_crash",
            node_id=me.node_id,
            incarnation=me.incarnation,
            host=me.host,
            detail="killed by SIGKILL" if is_first else "RuntimeError: Connection closed by peer",
            rank=outcome.slot * RANKS,
            step=step,
        )
        evidence = Evidence(
            generation=generation,
            reporter=me.node_id,
            incarnation=me.incarnation,
            weight="primary" if is_first else "secondary",
            cause=cause,
            boot_id=me.boot_id,
            at_ms=0,
        )
        return replace(host, inventory=held, reports=(evidence,))

    def _pause(self, seconds: float) -> None:
        """Wait before a retry. At shutdown the connection closes during a control cycle, which must not retry."""
        if self.over.wait(seconds):
            raise StoreLost("the measurement is over")

    def close(self) -> None:
        self._woken.set()
        self._watch.stop()
        for store in self.stores:
            store.close()


@contextlib.contextmanager
def formed(address: StoreAddress, agents: int, beat_s: float, kept: Checkpointing) -> Iterator[list[Crowded]]:
    """Let so many agents join at once, and yield them when the group has formed."""
    before_s = sys.getswitchinterval()
    begin, over = threading.Event(), threading.Event()
    clients = [open_store(address, client_id=f"client-{n}") for n in range(agents)]
    crowd = [
        Crowded(n, agents, beat_s, kept, stores=(store, store.clone()), begin=begin, over=over)
        for n, store in enumerate(clients)
    ]
    for store in (store for one in crowd for store in one.stores):
        store.connect_probe(timeout_ms=REQUEST_MS)  # a thread that waits for the processor would greet too late
    threads = [thread for one in crowd for thread in one.start()]
    sys.setswitchinterval(SWITCH_S)
    begin.set()
    try:
        _await_generation(crowd, 1)
        assert {one.outcome.slot for one in crowd if one.outcome} == set(range(agents)), "each agent has its own slot"
        yield crowd
    finally:
        sys.setswitchinterval(before_s)
        over.set()
        for one in crowd:
            one.close()
        for thread in threads:
            thread.join(20)


def _await_generation(crowd: Sequence[Crowded], generation: int) -> None:
    def all_train() -> bool:
        errors = [error for one in crowd for error in one.errors]
        ends = [one.outcome.end for one in crowd if one.outcome is not None and one.outcome.end is not None]
        if errors or ends:
            raise errors[0] if errors else SystemExit(f"an agent has ended: {ends[0]}")
        return all(one.host.workers_generation == generation for one in crowd)

    wait_until(f"{len(crowd)} agents in generation {generation}", all_train, FORM_S)


def join(address: StoreAddress, store: psutil.Process, agents: int) -> dict[str, Any]:
    """Let so many agents join at once. Return the store's work until the group has formed."""
    began_s, used_s = time.monotonic(), sum(store.cpu_times()[:2])
    with _in_one_process(agents, round(BEAT_S * 1000)), formed(address, agents, BEAT_S, _KEPT) as crowd:
        counts = ("requests", "records", "bytes", "plan_bytes")
        return {
            "agents": agents,
            **{name: sum(one.work[name] for one in crowd) for name in counts},
            "traffic": sum(one.traffic for one in crowd),
            "store_s": sum(store.cpu_times()[:2]) - used_s,
            "form_s": time.monotonic() - began_s,
        }


@contextlib.contextmanager
def _in_one_process(hosts: int, watch_ms: int) -> Iterator[None]:
    """Count the traffic, and lift the limits that an agent would break only by waiting for the processor."""
    with (
        _counted_traffic(),
        # Records never change, so the agents can share them. None is read during the heartbeats that are measured.
        mock.patch("lmres.rendezvous.protocol.view.decode", lru_cache(maxsize=4 * hosts)(decode)),
        mock.patch("lmres.rendezvous.agent.driver.WATCH_TIMEOUT_MS", watch_ms),
        mock.patch.object(changes, "WATCH_TIMEOUT_MS", REQUEST_MS),
        mock.patch("lmres.rendezvous.protocol.timing.INVENTORY_TIMEOUT_MS", REQUEST_MS),
    ):
        yield


def heartbeats(
    address: StoreAddress, store: psutil.Process, hosts: int, recoveries: Sequence[int]
) -> Iterator[dict[str, Any]]:
    """Yield the cost of a heartbeat after each of these numbers of recoveries."""
    slowed, began_s = max(1.0, hosts / REAL_HOSTS), time.monotonic()
    with (
        _in_one_process(hosts, round(WATCH_TIMEOUT_MS * slowed)),
        formed(address, hosts, REAL_BEAT_S * slowed, _KEPT) as crowd,
    ):
        print(f"{hosts} hosts have formed a group in {time.monotonic() - began_s:.0f} s", file=sys.stderr, flush=True)
        for number in range(1, max(recoveries) + 1):
            before = sum(one.traffic for one in crowd)
            crowd[-number % hosts].crash()
            _await_generation(crowd, number + 1)
            traffic = (sum(one.traffic for one in crowd) - before) // hosts
            plan = crowd[0].outcome and crowd[0].outcome.plan
            assert plan and plan.recovery_step == number * STEPS, f"the state is restored: {plan and plan.reason}"
            if number in recoveries:
                found = {"hosts": hosts, "recoveries": number, "slowed": slowed, **_idle_cost(crowd, store)}
                yield {**found, "recovery_bytes": traffic, "keys": _keys(address)}


def _idle_cost(crowd: Sequence[Crowded], store: psutil.Process) -> dict[str, Any]:
    observer = next(one for one in crowd if one.outcome is not None and one.outcome.slot == 0)

    def after(rounds: int) -> tuple[float, ...]:
        wanted = [one.rounds + rounds for one in crowd]
        while any(one.rounds < least for one, least in zip(crowd, wanted, strict=True)):
            time.sleep(crowd[0].beat_s / 2)
            _await_generation(crowd, observer.host.workers_generation)
        sums = sum(one.rounds for one in crowd), sum(one.traffic for one in crowd)
        return (*sums, time.process_time(), sum(store.cpu_times()[:2]), observer.rounds, observer.traffic)

    begin = after(2)  # the last reports are read, and the watches are open
    end = after(max(2, HEARTBEATS // len(crowd)))
    beats, traffic, agents_s, store_s, own_beats, own_traffic = (b - a for a, b in zip(begin, end, strict=True))
    return {
        "bytes": round(traffic / beats),
        "agent_ms": 1000 * agents_s / beats,
        "store_ms": 1000 * store_s / beats,
        "observer_bytes": round(own_traffic / own_beats),
    }


def _keys(address: StoreAddress) -> int:
    with contextlib.closing(open_store(address, client_id="keys", role="observer")) as client:
        return len(client.transact(Txn(success=(Range(prefix=""),)), timeout_ms=REQUEST_MS).reads[0])


@contextlib.contextmanager
def _counted_traffic() -> Iterator[None]:
    """Count the bytes that each agent sends and receives."""

    def counting(name: str, size: Callable[[Any, Any], int]) -> Any:
        plain = getattr(socket.socket, name)

        def call(sock: socket.socket, given: Any, *more: Any) -> Any:
            result = plain(sock, given, *more)
            if (agent := getattr(_THREAD, "agent", None)) is not None:
                agent.traffic += size(given, result)
            return result

        return mock.patch.object(socket.socket, name, call)

    with (
        counting("sendall", lambda data, _: len(data)),
        counting("send", lambda _, count: count),
        counting("recv", lambda _, data: len(data)),
        counting("recv_into", lambda _, count: count),
    ):
        yield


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


def _run_of(text: str) -> tuple[int, list[int]]:
    hosts, _, recoveries = text.partition(":")
    return int(hosts), [int(number) for number in recoveries.split(",")]


def _rows(kind: str, options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    first: dict[str, Any] = {}
    for hosts, recoveries in [(agents, []) for agents in options.join] or options.runs:
        gc.collect()
        with tempfile.TemporaryDirectory() as folder, running(kind, Path(folder)) as (address, process):
            for row in (
                heartbeats(address, process, hosts, recoveries) if recoveries else [join(address, process, hosts)]
            ):
                first = first or row
                names = ("bytes", "agent_ms", "store_ms") if recoveries else list(row)[1:]
                yield row | {f"{name}_x": row[name] / first[name] for name in names}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    runs = [(64, [1, 100]), (1024, [1])]
    parser.add_argument("--runs", type=_run_of, nargs="+", default=runs, metavar="HOSTS:RECOVERIES")
    parser.add_argument("--join", "--agents", type=int, nargs="+", default=[], metavar="AGENTS")
    parser.add_argument("--stores", nargs="+", choices=["tcp", "etcd"], default=["tcp", "etcd"])
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    gc.disable()  # it would go through the records of all agents, where a real one has only its own
    results = []
    for kind in options.stores:
        for row in _rows(kind, options):
            results.append({"store": kind, **row})
            print(results[-1], file=sys.stderr, flush=True)
    keys = list(results[0])
    rows = [[f"{r[k]:.2f}" if isinstance(r[k], float) else str(r[k]) for k in keys] for r in results]
    print("\n".join(format_table([keys, *rows], width=10_000)))
    if options.json:
        options.json.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()

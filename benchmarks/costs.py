"""Measure what ``lmres`` costs without failures, and some times that are not a whole recovery.

Each part is a function of the products, the number of runs and a folder. It returns its result for the JSON file and
the rows of its table. Its docstring is the title of the table.
"""

from __future__ import annotations

import socket
import statistics
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import psutil

from benchmarks.measure import Case, cell, one, summary
from benchmarks.products import HERE, START_S, Product
from benchmarks.trial import Trial
from lmres.drill.cluster import C10D, wait_until

POLICY = "schema_version: 1\nobserve: {log_level: debug}\n"
SLEEPS = str(HERE / "sleeps.py")
LIBRARY = "transformers.models.llama.modeling_llama"
REST_S = 30.0
AGENTS = 8

Products = Mapping[str, Product]
Part = Callable[[Products, int, Path], tuple[dict[str, Any], list[list[str]]]]


def _ratio(value: float | None, base: float | None) -> str:
    return f"{value / base:.3f}" if value is not None and base else "-"


def imports(by_name: Products, runs: int, top: Path) -> tuple[dict[str, Any], list[list[str]]]:
    """Seconds to the next step after a worker was killed, for a program that imports torch and transformers."""
    found: dict[str, list[dict[str, Any]]] = {}
    for name in ("lmres", "c10d"):
        look = [by_name[name].python, "-c", f"import {LIBRARY}"]
        if subprocess.run(look, capture_output=True, timeout=300, check=False).returncode != 0:
            return {}, [["not run: transformers is not installed"]]
    for number in range(runs):
        for name in ("lmres", "c10d"):
            env = {"TRIAL_IMPORTS": LIBRARY}
            run = one(by_name[name], Case("crash"), top / f"{name}-{number}", 120.0, env)
            found.setdefault(name, []).append(run)
    table = {name: summary(all_runs) for name, all_runs in found.items()}
    rows = [["product", "step s", "min to max", "runs", "to c10d"]]
    for name, row in table.items():
        span = "-" if row["median"] is None else f"{row['min']:.2f} to {row['max']:.2f}"
        share = f"{row['recovered']}/{row['runs']}"
        rows.append([name, cell(row["median"]), span, share, _ratio(row["median"], table["c10d"]["median"])])
    return {"runs": found, "summary": table}, rows


def warm(by_name: Products, runs: int, top: Path) -> tuple[dict[str, Any], list[list[str]]]:
    """Seconds to the next step after a worker was killed, with cold and with warm workers."""
    found: dict[str, list[dict[str, Any]]] = {"cold": [], "warm": []}
    for number in range(runs):
        for name, values in found.items():
            policy = f"{POLICY}workers: {{warm: {str(name == 'warm').lower()}}}\n"
            with Trial(top / f"{name}-{number}", policy=policy, python=by_name["lmres"].python) as trial:
                trial.form("a", "b", "c")
                trial.wait_training(2, START_S)
                if name == "warm":
                    trial.wait_warm(START_S)
                after = trial.resumed(trial.kill_worker(trial.agents[1]), START_S)
                values.append({"step_s": None if after is None else after.step_s})
    table = {name: summary(values) for name, values in found.items()}
    rows = [["workers", "step s", "to cold"]]
    rows += [[name, cell(row["median"]), _ratio(row["median"], table["cold"]["median"])] for name, row in table.items()]
    return {"runs": found, "summary": table}, rows


def launch(by_name: Products, runs: int, top: Path) -> tuple[dict[str, Any], list[list[str]]]:
    """Seconds from the start of two agents until both workers have made a step."""
    found: dict[str, list[float]] = {"lmres": [], "c10d": []}
    for number in range(runs):
        for name, values in found.items():
            with Trial(top / f"{name}-{number}", nnodes="2:2", policy=POLICY, python=by_name[name].python) as trial:
                began = time.time()
                for agent in "ab":
                    trial.start(agent, args=C10D if name == "c10d" else None)
                trial.wait_training(2, START_S)
                first: dict[int, float] = {}
                for line in trial.lines("step"):
                    first.setdefault(line.pid, line.at_s)
                values.append(max(first.values()) - began)
    medians = {name: statistics.median(values) for name, values in found.items()}
    rows = [["product", "s", "min to max", "to c10d"]]
    for name, values in found.items():
        span = f"{min(values):.2f} to {max(values):.2f}"
        rows.append([name, cell(medians[name]), span, _ratio(medians[name], medians["c10d"])])
    return {"runs_s": found, "ratio": medians["lmres"] / medians["c10d"]}, rows


def decision(by_name: Products, runs: int, top: Path) -> tuple[dict[str, Any], list[list[str]]]:
    """Time from the first fault_detected to plan_committed after a worker was killed: 8 agents, sleeping programs."""
    found: list[dict[str, float]] = []
    python = by_name["lmres"].python
    with Trial(top, nnodes=f"{AGENTS}:{AGENTS}", program=[SLEEPS], policy=POLICY, python=python) as trial:
        trial.form(*"abcdefgh"[:AGENTS])
        time.sleep(10)
        for number in range(max(runs, 3)):
            generation = number + 1
            victim = trial.agents[1 + number % (AGENTS - 1)]
            killed = trial.kill_worker(victim)

            def planned(generation: int = generation) -> dict[str, Any] | None:
                return next(iter(trial.all_events("plan_committed", to_generation=generation + 1)), None)

            plan = wait_until("a plan", planned, START_S)
            fault = trial.all_events("fault_detected", generation=generation)[0]
            found.append({"notice_s": fault["time"] - killed, "decide_s": plan["time"] - fault["time"]})
            alive = (generation + 1) * AGENTS
            wait_until("all workers again", lambda alive=alive: len(trial.lines("life")) >= alive, START_S)  # type: ignore[misc]
            time.sleep(5)
    rows = [["", "ms", "min to max"]]
    for key, name in (("notice_s", "fault to notice"), ("decide_s", "notice to commit")):
        values = [run[key] * 1000 for run in found]
        rows.append([name, f"{statistics.median(values):.0f}", f"{min(values):.0f} to {max(values):.0f}"])
    return {"runs": found}, rows


# -- at rest ----------------------------------------------------------------------------------------------------------


class CountingProxy:
    """A proxy for a port of this host. It counts the messages from its clients."""

    def __init__(self, port: int) -> None:
        self.messages = 0
        self._port = port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = int(self._listener.getsockname()[1])
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            try:
                near, _ = self._listener.accept()
                far = socket.create_connection(("127.0.0.1", self._port))
            except OSError:
                return
            for source, sink, counts in ((near, far, True), (far, near, False)):
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self._carry, args=(source, sink, counts), daemon=True).start()

    def _carry(self, source: socket.socket, sink: socket.socket, counts: bool) -> None:
        try:
            while data := source.recv(1 << 20):
                self.messages += counts  # a request arrives in one piece
                sink.sendall(data)
        except OSError:
            pass
        finally:
            for end in (source, sink):
                end.close()

    def close(self) -> None:
        self._listener.close()


_PARTS = {"gemini.vault.main": "vault", "guardian": "guardian", "store": "store"}


def _processes(trial: Trial) -> dict[tuple[str, str], psutil.Process]:
    """Return the processes by agent and part, without the training workers."""
    workers = {t.pid for t in trial.lines("life")}
    stores = {agent.store_pid() for agent in trial.agents}
    found: dict[tuple[str, str], psutil.Process] = {}
    for agent in trial.agents:
        process = psutil.Process(agent.process.pid)
        found[agent.name, "agent"] = process
        for child in process.children(recursive=True):
            if child.pid in workers:
                continue
            words = " ".join(child.cmdline())
            part = "store" if child.pid in stores else _part(words)
            found[agent.name, f"{part} {child.pid}"] = child
    return found


def _part(words: str) -> str:
    return next((part for mark, part in _PARTS.items() if mark in words), "fork server")


def rest(by_name: Products, runs: int, top: Path) -> tuple[dict[str, Any], list[list[str]]]:
    """Load of idle agents (two active, one standby, default policy, sleeping programs)."""
    proxies: dict[str, CountingProxy] = {}

    with Trial(top, program=[SLEEPS], policy=POLICY, python=by_name["lmres"].python) as trial:
        trial.start("a").wait_event("agent_joined")
        for name in "bc":
            proxies[name] = CountingProxy(trial.port)
            endpoint = f"127.0.0.1:{proxies[name].port}"
            trial.start(name, args={"--rdzv-endpoint": endpoint}, conf={"is_host": "false"}).wait_event("agent_joined")
        time.sleep(20)
        processes = _processes(trial)
        before = {key: sum(p.cpu_times()[:2]) for key, p in processes.items()}
        sent = {name: proxy.messages for name, proxy in proxies.items()}
        began = time.monotonic()
        time.sleep(REST_S)
        lasted_s = time.monotonic() - began
        used: dict[str, dict[str, float]] = {}
        for (name, part), process in processes.items():
            share = 100 * (sum(process.cpu_times()[:2]) - before[name, part]) / lasted_s
            kind = part.rstrip("0123456789 ")
            row = used.setdefault("store" if kind == "store" else name, {})
            row[kind] = row.get(kind, 0.0) + share
        rates = {name: (proxy.messages - sent[name]) / lasted_s for name, proxy in proxies.items()}
    for proxy in proxies.values():
        proxy.close()
    parts = sorted({part for row in used.values() for part in row})
    rows = [["", *(f"{part} %" for part in parts), "together %", "requests/s"]]
    for name, row in used.items():
        cells = [f"{row[part]:.2f}" if part in row else "-" for part in parts]
        rows.append([name, *cells, f"{sum(row.values()):.2f}", f"{rates[name]:.1f}" if name in rates else "-"])
    return {"cpu_percent": used, "requests_per_s": rates}, rows


PARTS: dict[str, Part] = {
    "imports": imports,
    "warm": warm,
    "launch": launch,
    "decision": decision,
    "rest": rest,
}

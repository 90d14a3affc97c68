"""Measure the API of quorum mode beside torchft, with one program that computes all the time.

    python -m benchmarks.quorum_api [--only pause tuned_pause ddp hsdp local_sgd diloco heal] [--widths N ...]
                                    [--pairs N] [--json FILE]

Needs a Python environment with ``torchft-nightly``; without it nothing is measured. Each library runs with its own
lighthouse and its default settings. The libraries take turns, and ``ratio`` is the median of the ratios of these pairs.
The model has four square layers. Its batch of 8 is small, so that the libraries account for much of a step.

- ``pause``: one of three DDP replicas is killed. The time until both survivors have committed a step without it, but
  at most 10 s: torchft sometimes waits for the timeout of its process group, a minute.
- ``tuned_pause``: the same with a ``join_timeout_ms`` of 100 instead of the 60,000 of ``torchft_lighthouse``. torchft
  then does not wait for the heartbeat timeout, but also drops a healthy replica that is late by 100 ms.
- ``ddp``, ``hsdp``, ``local_sgd``, ``diloco``: the mean time of an optimizer step with two replicas, in blocks of about
  a second. An HSDP replica has two ranks. The last two algorithms synchronize every five steps. ``processor time`` is
  the sum over all processes of the library.
- ``heal``: a second replica joins one that trains with Adam. Width 2048 gives a state of 200 MB, and 4608 of 1 GB.
  ``first step`` lasts from its request until the end of its first optimizer step. That includes ``wait for donor``,
  until the state is requested from the donor's program, and the work of an ordinary step such as ``next step``.
  ``state loaded`` ends when ``load_state_dict`` returns: before the forward pass with ``lmres.quorum``, and after the
  backward pass with torchft. ``donor's stall`` is the donor's longest step meanwhile.
"""

from __future__ import annotations

import argparse
import importlib
import importlib.util
import itertools
import json
import math
import multiprocessing
import os
import runpy
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from benchmarks.measure import show
from benchmarks.products import HERE
from lmres.drill.cluster import ClusterError, exit_on_signals, free_port, wait_until

LIBRARIES = "lmres.quorum", "torchft"
SYNC_EVERY = {"ddp": 1, "hsdp": 1, "local_sgd": 5, "diloco": 5}
WIDTHS = {"pause": (512,), "tuned_pause": (512,), **dict.fromkeys(SYNC_EVERY, (512, 2048)), "heal": (2048, 4608)}
PAIRS = {"pause": 5, "tuned_pause": 5, **dict.fromkeys(SYNC_EVERY, 7), "heal": 5}
PRELOADED = "torch._dynamo", "torch.distributed.fsdp", "benchmarks.measure"
"""All processes are forked from one that has imported these modules and the libraries, which saves minutes."""
BLOCK_S = 0.7
FIRST_STEPS = 3
FOREVER = 10**9
TIMEOUT_S = 120.0
MAX_PAUSE_S = 10.0
JOIN_TIMEOUT_MS = 60_000
TUNED_JOIN_TIMEOUT_MS = 100
LOG_TAIL_CHARS = 3000
Figures = dict[str, float]
"""The seconds that one turn of a library has measured, by name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The options of ``programs/replicated.py`` that all replicas share."""

    library: str
    width: int
    algorithm: str = "ddp"
    optimizer: str = "SGD"
    min_replicas: int = 2
    sync_every: int = 1


class Rank(NamedTuple):
    """A running process, and the pipe to its standard input."""

    process: BaseProcess
    stdin: Connection


def run_child(target: Callable[[], None], stdin: Connection, log: Path) -> None:
    """Call ``target`` with redirected standard streams."""
    with log.open("a") as output, os.fdopen(stdin.fileno(), closefd=False) as sys.stdin:
        os.dup2(output.fileno(), sys.stdout.fileno())
        os.dup2(output.fileno(), sys.stderr.fileno())
        target()


def run_lighthouse(settings: Settings, address: str, join_timeout_ms: int, ready: Path) -> None:
    """Serve until the standard input is closed.

    Args:
        settings: Selects the library and the minimum number of replicas.
        address: The ``host:port`` to listen on.
        join_timeout_ms: How long a quorum waits for a replica whose heartbeat has not expired.
        ready: A file that is created once the server listens.
    """
    coordination = importlib.import_module(f"{settings.library}.coordination")
    server = coordination.LighthouseServer(address, settings.min_replicas, join_timeout_ms)
    ready.touch()
    sys.stdin.read()
    server.shutdown()


def run_rank(options: dict[str, object], env: dict[str, str]) -> None:
    os.environ.update(env)
    sys.argv[1:] = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
    runpy.run_path(str(HERE / "replicated.py"), run_name="__main__")


class Replicas(ExitStack):
    """The lighthouse and the replicas of one library. Leaving the context kills them."""

    def __init__(self, settings: Settings, join_timeout_ms: int = JOIN_TIMEOUT_MS) -> None:
        super().__init__()
        self._settings = settings
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self._address = f"127.0.0.1:{free_port()}"
        self._ranks: dict[int, list[Rank]] = {}
        self._processes: list[psutil.Process] = []
        self._fork(partial(run_lighthouse, settings, self._address, join_timeout_ms, self._folder / "lighthouse"))

    def _fork(self, target: Callable[[], None]) -> Rank:
        reader, writer = multiprocessing.Pipe(duplex=False)
        context = multiprocessing.get_context("forkserver")
        process = context.Process(target=run_child, args=(target, reader, self._folder / "log"))
        with reader:
            process.start()
        self._processes.append(psutil.Process(process.pid))
        self.callback(writer.close)
        self.callback(process.join)
        self.callback(process.kill)
        return Rank(process, writer)

    def start(self, *slots: int) -> None:
        """Start replicas, and wait until they have finished their setup."""
        wait_until("the lighthouse", (self._folder / "lighthouse").exists, TIMEOUT_S)
        num_ranks = 2 if self._settings.algorithm == "hsdp" else 1
        for slot in slots:
            env = {
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": str(free_port()),
                "WORLD_SIZE": str(num_ranks),
                "TORCHFT_LIGHTHOUSE": f"http://{self._address}",
            }
            self._ranks[slot] = []
            for rank in range(num_ranks):
                notes = self._folder / f"{slot}.{rank}"
                notes.touch()
                options = {**asdict(self._settings), "slot": slot, "notes": notes}
                self._ranks[slot].append(self._fork(partial(run_rank, options, {**env, "RANK": str(rank)})))
        for slot in slots:
            self.wait(slot, "ready")

    def train(self, steps: int, *slots: int) -> None:
        """Tell replicas to commit this many steps."""
        for slot in slots:
            for rank in self._ranks[slot]:
                os.write(rank.stdin.fileno(), f"{steps}\n".encode())

    def kill(self, slot: int) -> None:
        for rank in self._ranks.pop(slot):
            rank.process.kill()

    def wait(
        self, slot: int, event: str, count: int = 1, *, after_s: float = 0.0, size: int = 0, until_s: float = math.inf
    ) -> list[float]:
        """Wait for events of a replica, and return the Unix times of all that match.

        Args:
            slot: The replica.
            event: The name of the event in the program's notes.
            count: How many events to wait for.
            after_s: Only later events match.
            size: If not 0, only steps with this number of replicas match.
            until_s: The Unix time at which to return even with fewer events.
        """
        times: list[float] = []
        partial_line = ""

        def has_enough() -> bool:
            nonlocal partial_line
            if not all(rank.process.is_alive() for ranks in self._ranks.values() for rank in ranks):
                log_tail = (self._folder / "log").read_text()[-LOG_TAIL_CHARS:]
                raise ClusterError(f"a process of {self._settings} has exited:\n{log_tail}")
            *lines, partial_line = (partial_line + notes.read()).split("\n")
            for name, time_s, replicas in map(str.split, lines):
                if name == event and float(time_s) > after_s and size in (0, int(replicas)):
                    times.append(float(time_s))
            return len(times) >= count or time.time() > until_s

        with (self._folder / f"{slot}.0").open() as notes:
            wait_until(f"{event} in replica {slot} of {self._settings}", has_enough, TIMEOUT_S)
        return times

    def time_steps(self, steps: int) -> Figures:
        """Commit this many steps after one that aligns the replicas, and return the means per optimizer step."""
        helpers = [child for process in self._processes for child in process.children()]

        def processor_s() -> float:
            return math.fsum(sum(process.cpu_times()[:2]) for process in (*self._processes, *helpers))

        before_s = processor_s()
        start_s = time.time()
        self.train(steps + 1, *self._ranks)
        for slot in self._ranks:
            self.wait(slot, "done", after_s=start_s)
        times = self.wait(0, "step", steps + 1, after_s=start_s, size=len(self._ranks))
        return {
            "step": (times[-1] - times[0]) / steps / self._settings.sync_every,
            "processor time": (processor_s() - before_s) / (steps + 1) / self._settings.sync_every,
        }


def take_turns(measure: Callable[[str, float], Figures], pairs: int) -> list[dict[str, Any]]:
    """Measure the libraries in alternating order, and return a row for each figure.

    Args:
        measure: Takes a library and a phase from 0 to 1, which says when in a step a fault or a request occurs. Both
            libraries get the same phases, which are evenly spaced.
        pairs: The number of turns of each library.
    """
    turns: dict[str, list[Figures]] = {library: [] for library in LIBRARIES}
    for pair in range(pairs):
        for library in sorted(LIBRARIES, reverse=pair % 2 == 1):
            turns[library].append(measure(library, (pair + 0.5) / pairs))

    rows = []
    for name in turns["torchft"][0]:
        seconds = {library: [figures[name] for figures in turns[library]] for library in LIBRARIES}
        ratios = [ours / theirs for ours, theirs in zip(*seconds.values(), strict=True)]
        rows.append({"figure": name, "seconds": seconds, "ratios": ratios})
    return rows


def compare_steps(algorithm: str, width: int, pairs: int) -> list[dict[str, Any]]:
    """Measure the step time in short blocks. Each library keeps its processes, which idle during the other's block."""
    sync_every = SYNC_EVERY[algorithm]
    with ExitStack() as stack:
        runs = {}
        for library in LIBRARIES:
            settings = Settings(library=library, width=width, algorithm=algorithm, sync_every=sync_every)
            run = stack.enter_context(Replicas(settings))
            run.start(0, 1)
            run.train(FIRST_STEPS, 0, 1)
            for slot in 0, 1:
                run.wait(slot, "done")
            runs[library] = run
        step_s = sync_every * statistics.mean(run.time_steps(2)["step"] for run in runs.values())
        steps = max(2, round(BLOCK_S / step_s))
        return take_turns(lambda library, _: runs[library].time_steps(steps), pairs)


def sleep_until_phase(step_times: list[float], phase: float) -> None:
    """Sleep until this fraction of a step has passed, assuming that steps take as long as the last one."""
    step_s = step_times[-1] - step_times[-2]
    time.sleep((step_times[-1] + phase * step_s - time.time()) % step_s)


def compare_pauses(width: int, join_timeout_ms: int, pairs: int) -> list[dict[str, Any]]:
    """Kill one of three replicas, with new processes in each turn."""

    def measure(library: str, phase: float) -> Figures:
        with Replicas(Settings(library=library, width=width), join_timeout_ms) as run:
            run.start(0, 1, 2)
            run.train(FOREVER, 0, 1, 2)
            sleep_until_phase(run.wait(2, "step", 3 * FIRST_STEPS, size=3), phase)
            killed_s = time.time()
            run.kill(2)
            until_s = killed_s + MAX_PAUSE_S
            steps = [run.wait(slot, "step", after_s=killed_s, size=2, until_s=until_s) for slot in (0, 1)]
        return {"next step": max(min(times, default=until_s) for times in steps) - killed_s}

    return take_turns(measure, pairs)


def measure_heal(width: int, library: str, phase: float) -> Figures:
    """Let a second replica join one that trains."""
    with Replicas(Settings(library=library, width=width, optimizer="Adam", min_replicas=1)) as run:
        run.start(0)
        run.train(FOREVER, 0)
        run.wait(0, "step")  # torchft's first quorum would wait for a second replica that sends heartbeats
        run.start(1)
        run.wait(0, "step", after_s=time.time())
        sleep_until_phase(run.wait(0, "step", 2), phase)
        run.train(FOREVER, 1)
        healed_s, next_s = run.wait(1, "step", 2)[:2]
        (request_s,) = run.wait(1, "begin")
        donate_s = run.wait(0, "donate", after_s=request_s)[0]
        loaded_s = run.wait(1, "loaded")[0]
        run.wait(0, "step", after_s=healed_s)
        donor_steps = itertools.pairwise(run.wait(0, "step"))
    return {
        "first step": healed_s - request_s,
        "wait for donor": donate_s - request_s,
        "state loaded": loaded_s - request_s,
        "next step": next_s - healed_s,
        "donor's stall": max(end - start for start, end in donor_steps if end > request_s and start < healed_s),
    }


def compare(case: str, width: int, pairs: int) -> list[dict[str, Any]]:
    if case == "pause":
        return compare_pauses(width, JOIN_TIMEOUT_MS, pairs)
    if case == "tuned_pause":
        return compare_pauses(width, TUNED_JOIN_TIMEOUT_MS, pairs)
    if case == "heal":
        return take_turns(partial(measure_heal, width), pairs)
    return compare_steps(case, width, pairs)


def format_row(row: dict[str, Any]) -> list[str]:
    medians = [f"{1000 * statistics.median(row['seconds'][library]):.1f}" for library in LIBRARIES]
    ratios = row["ratios"]
    spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
    return [row["case"], str(row["width"]), row["figure"], *medians, f"{statistics.median(ratios):.2f}", spread]


def main() -> None:
    exit_on_signals()
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--only", nargs="+", choices=WIDTHS, default=list(WIDTHS))
    parser.add_argument("--widths", type=int, nargs="+")
    parser.add_argument("--pairs", type=int)
    parser.add_argument("--json", type=Path)
    given = parser.parse_args()
    if importlib.util.find_spec("torchft") is None:
        print("skipped: torchft is not installed")
        return

    os.environ.update(OMP_NUM_THREADS="1", TORCHFT_USE_OTEL="false")
    multiprocessing.set_forkserver_preload([*PRELOADED, *(f"{library}.local_sgd" for library in LIBRARIES)])
    rows: list[dict[str, Any]] = []
    for case in given.only:
        for width in given.widths or WIDTHS[case]:
            for row in compare(case, width, given.pairs or PAIRS[case]):
                rows.append({"case": case, "width": width, **row})
                print(*format_row(rows[-1]), sep="  ", flush=True)
    header = ["case", "width", "figure", *(f"{library} ms" for library in LIBRARIES), "ratio", "all ratios"]
    show([header, *map(format_row, rows)])
    if given.json is not None:
        given.json.write_text(json.dumps(rows))


if __name__ == "__main__":
    main()

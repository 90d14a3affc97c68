"""Search the best settings of each rival for ``benchmarks/finish.py``, and run each rival once at its defaults.

    python -m benchmarks.finish_search --rival torchft=PYTHON --rival nvrx=PYTHON [--only NAME ...] [--minutes N]

All runs are recorded in ``benchmarks/finish_settings.json``, and the same command continues an interrupted search.
Delete that file to search again.

**Safe** settings are the shortest timeouts that evict nobody in the healthy run. They are found by bisection, one
timeout after the other, while the later ones have their defaults. torchft can outlast a pause in its collective or in
its next quorum, so both orders are tried, and the result that gets through the first round's faults sooner is chosen.
One clean run suffices, and an eviction that the length of its pause does not explain is given a second try, so chance
works in the rival's favor. Only that choice and torchft's run at its defaults need a quiet machine.

**Aggressive** settings are two to twelve steps long. They get one healthy run, which counts their evictions.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.finish_products import DEFAULTS, Timeouts, add_arguments, rival, versions
from benchmarks.finish_report import SETTINGS
from benchmarks.finish_run import SETTLE_STEPS, run_healthy, run_with_faults, time_save
from benchmarks.finish_score import KINDS, OUTAGE_S, PAUSE_S, PAUSES, STEP_S, STEPS, best_interval, schedule, total_s
from lmres.drill.cluster import exit_on_signals
from lmres.system.atomic_files import write_atomically

SETTINGS_FILE = Path(__file__).with_name("finish_settings.json")
SECONDS = (1.0, 2.0, 3.0, 4.0, 5.0, 7.0, 9.5, 10.5, 11.0, 12.0, 15.0)
"""The values that are tried for a safe timeout."""
SHORTEST = {("torchft", "join"): 0.5, ("torchrun", "heartbeat"): OUTAGE_S + 2}
"""The timeouts with another shortest value. With a join timeout below the duration of a step, torchft's replicas keep
leaving each other out once one has been late. ``c10d``'s heartbeats are up to two seconds apart. It drops a late host
for good without stopping its worker, so no healthy run shows that, but the group then cannot restart after a hang."""
AGGRESSIVE = {
    "torchrun": {"collective": 1.0, "heartbeat": 3.0},
    "nvrx": {"collective": 1.0, "hang": 1.0},
    "torchft": {"collective": 0.5, "join": 0.5, "heartbeat": 0.5},
}
ORDERS = {
    "torchrun": [{"collective": 10.5, "heartbeat": 5.0}],
    "nvrx": [{"collective": 10.5, "hang": 11.0}],
    "torchft": [
        {"collective": 1.0, "join": 10.5, "heartbeat": 4.0},
        {"join": 0.5, "collective": 10.5, "heartbeat": 1.0},
    ],
}
"""The orders in which a rival's timeouts are shortened, each with the value that is tried first."""


class OutOfTimeError(Exception):
    """The search must not begin another run."""


def shortest(values: Sequence[float], guess: float, is_safe: Callable[[float], bool]) -> float | None:
    """Return the first safe one of the ascending values. It bisects, beginning with the guess and its neighbor."""
    low, high = 0, len(values)
    middle = values.index(guess)
    while low < high:
        if is_safe(values[middle]):
            high, neighbor = middle, middle - 1
        else:
            low = neighbor = middle + 1
        middle = neighbor if values[middle] == guess else (low + high) // 2
    return values[low] if low < len(values) else None


class Search:
    """Makes the runs that the file lacks. Thread-safe."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.deadline_s = time.monotonic() + 60 * options.minutes
        self._options = options
        self._writing = threading.Lock()
        self._jobs = threading.Semaphore(options.jobs)
        if SETTINGS_FILE.exists():
            self._found = json.loads(SETTINGS_FILE.read_text())
        else:
            save_s = round(time_save(), 4)
            save_every = best_interval(save_s, STEPS / len(KINDS), STEP_S)
            self._found = {"save_s": save_s, "save_every": save_every, "rivals": {}, "runs": {}}
        for name in options.only:
            self._found["rivals"].setdefault(name, {"versions": versions(name, options.pythons)})

    def find(self, name: str, setting: str) -> None:
        """Record a rival's setting, with its run at the defaults or its evictions in the healthy run."""
        if setting == "defaults":
            result = {"timeouts": DEFAULTS[name], "run": self._run(name, DEFAULTS[name], "faults")}
        elif setting == "aggressive":
            result = {"timeouts": AGGRESSIVE[name], "evictions": self._run(name, AGGRESSIVE[name], "all pauses")}
        else:
            with ThreadPoolExecutor() as threads:
                best, *others = threads.map(partial(self._safe, name), ORDERS[name])
            if others:
                best = min(best, *others, key=partial(self._recovering_s, name))
            result = {"timeouts": best, "evictions": self._healthy(name, best)}
        self._record(self._found["rivals"][name], setting, result)

    def _safe(self, name: str, guesses: dict[str, float]) -> Timeouts:
        timeouts = DEFAULTS[name]
        for key, guess in guesses.items():
            timeouts = self._shorten(name, timeouts, key, guess)
        return timeouts

    def _shorten(self, name: str, timeouts: Timeouts, key: str, guess: float) -> Timeouts:
        def is_safe(value: float) -> bool:
            return not self._healthy(name, {**timeouts, key: value}, changed_s=value)

        least = SHORTEST.get((name, key), SECONDS[0])
        value = shortest([least, *(each for each in SECONDS if each > least)], guess, is_safe)
        return {**timeouts, key: value or timeouts[key]}

    def _healthy(self, name: str, timeouts: Timeouts, changed_s: float = math.inf) -> list[str]:
        """Return the pauses that evicted a worker. ``changed_s`` is the timeout that is being tried."""
        evictions = self._run(name, timeouts, "pauses")
        if evictions and changed_s > (OUTAGE_S if evictions == ["outage"] else PAUSE_S):
            return self._run(name, timeouts, "pauses again")
        return evictions

    def _recovering_s(self, name: str, timeouts: Timeouts) -> float:
        run = self._run(name, timeouts, "faults")
        return total_s(run) - run["faults"][0]["at_s"] if run["faults"] else math.inf

    def _run(self, name: str, timeouts: Timeouts, kind: str) -> Any:
        key = " ".join([name, *(f"{each}={value}" for each, value in timeouts.items()), kind])
        if key in self._found["runs"]:
            return self._found["runs"][key]
        product = rival(name, timeouts, self._options.pythons, self._found["save_every"])
        logs = self._options.folder and self._options.folder / key.replace(" ", "_")
        with self._jobs:
            if time.monotonic() > self.deadline_s:
                raise OutOfTimeError
            if kind == "faults":
                result: Any = run_with_faults(product, schedule(0), logs)
            else:
                ends_early = kind != "all pauses"
                result = run_healthy(product, list(PAUSES), logs, first_step=SETTLE_STEPS, ends_early=ends_early)
        print(f"{key}: {result}", file=sys.stderr, flush=True)
        self._record(self._found["runs"], key, result)
        return result

    def _record(self, table: dict[str, Any], key: str, value: Any) -> None:
        with self._writing:
            table[key] = value
            write_atomically(SETTINGS_FILE, f"{json.dumps(self._found, indent=1)}\n".encode(), mode=0o644)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_arguments(parser, list(DEFAULTS))
    parser.add_argument("--jobs", type=int, default=1, help="runs that may overlap")
    options = parser.parse_args()
    exit_on_signals()
    try:
        search = Search(options)
    except ValueError as error:
        sys.exit(str(error))
    with ThreadPoolExecutor(len(SETTINGS) * len(options.only)) as threads:
        tasks = [threads.submit(search.find, name, setting) for setting in SETTINGS for name in options.only]
        try:
            for task in tasks:
                task.result()
        except OutOfTimeError:
            sys.exit("the time is over; the same command continues the search")
        finally:
            search.deadline_s = -math.inf


if __name__ == "__main__":
    main()

"""Measure the API of quorum mode beside torchft and plain DDP, with one program that computes all the time.

    python -m benchmarks.quorum_api [--widths 512 3584] [--rounds 10] [--kills 5] [--json FILE]
    python -m benchmarks.quorum_api --heals 3 [--widths 2048 4608] [--json FILE]

Needs a Python environment with ``torchft-nightly``; without it nothing is measured. 512 gives a model with 1 million
parameters, 3584 one with 50 million, whose state has 200 MB.

- ``step ms``: median time of a step with two replicas. The libraries take turns in short blocks, in the same processes.
- ``ratio``: the median of its ratios to plain DDP in the same round
- ``next step s``: from the kill of one of three replicas to the next step that the others commit; median and longest
- ``heal s``: from the first step of its successor, which gets the state, to the commit of that step
- ``stall s``: the longest step of the others meanwhile

With ``--heals`` only the last two are measured, so often for each library, in turns: a second replica joins one that
trains with Adam. 2048 gives a state of 200 MB, 4608 of 1 GB. ``alone s`` is the first one's step just before.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.measure import show
from benchmarks.products import HERE
from lmres.drill.cluster import exit_on_signals, free_port, wait_until

LIBRARIES = "plain", "lmres.quorum", "torchft"
LIGHTHOUSE = "import sys, torchft._torchft as t; s = t.LighthouseServer(bind=sys.argv[1], min_replicas={}); input()"
BLOCK_S = 1.0
FIRST_STEPS = 4
FOR_EVER = 10**9
START_S = 300.0
Note = tuple[str, float, int]


class Replicas:
    """The processes of one library, each with one replica. ``least``: without so many, training waits."""

    def __init__(
        self, library: str, size: int, width: int, folder: Path, *, optimizer: str = "SGD", least: int = 2
    ) -> None:
        folder.mkdir()
        self._library, self._folder, self._arguments = library, folder, [str(width), optimizer, str(least)]
        port = free_port()
        self._env = {
            **os.environ,
            "OMP_NUM_THREADS": "1",
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(port),
            "WORLD_SIZE": str(size),
            "LMRES_QUORUM_ENDPOINT": f"127.0.0.1:{port}",
            "TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{port}",
        }
        self._lighthouse = None
        if library == "torchft":
            command = [sys.executable, "-c", LIGHTHOUSE.format(least), f"127.0.0.1:{port}"]
            self._lighthouse = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self.processes = [self.start(slot) for slot in range(size)]

    def __enter__(self) -> Replicas:
        return self

    def __exit__(self, *error: object) -> None:
        for process in [*self.processes, self._lighthouse]:
            if process is not None:
                process.kill()
                process.wait()

    def start(self, slot: int) -> subprocess.Popen[bytes]:
        command = [sys.executable, str(HERE / "replicated.py"), self._library, str(self._folder), str(slot)]
        with (self._folder / f"{slot}.log").open("a") as log:
            return subprocess.Popen(
                [*command, *self._arguments],
                env={**self._env, "RANK": str(slot)},
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )

    def run(self, steps: int, slot: int | None = None) -> None:
        """Let all replicas, or one, make so many steps."""
        for process in self.processes if slot is None else [self.processes[slot]]:
            assert process.stdin is not None
            process.stdin.write(f"{steps}\n".encode())
            process.stdin.flush()

    def notes(self, slot: int) -> list[Note]:
        file = self._folder / str(slot)
        lines = file.read_text().split("\n")[:-1] if file.exists() else []
        return [(step, float(moment), int(size)) for step, moment, size in (line.split() for line in lines)]

    def block(self, steps: int) -> list[float]:
        """Make steps, and return their times in ms without the first, which waits for all replicas."""
        before = [len(self.notes(slot)) for slot in range(len(self.processes))]
        self.run(steps)

        def is_over() -> bool:
            return all("done" in [what for what, _, _ in self.notes(slot)[seen:]] for slot, seen in enumerate(before))

        wait_until(f"steps of {self._library}", is_over, START_S)
        times = [moment for what, moment, _ in self.notes(0)[before[0] :] if what.isdigit()]
        return [(b - a) * 1000 for a, b in itertools.pairwise(times)]

    def heal(self, slot: int, seen: int = 0) -> tuple[float, float]:
        """Return the time of a new replica's first step, and the longest step of slot 0 meanwhile, in seconds.
        ``seen``: the number of notes from earlier processes in its slot."""
        wait_until("the new replica", lambda: len(self.notes(slot)) > seen + 2, START_S)
        _, (_, join_s, _), (_, healed_s, _) = self.notes(slot)[seen : seen + 3]
        wait_until("the next step of the others", lambda: self.notes(0)[-1][1] > healed_s, START_S)
        times = [at for _, at, _ in self.notes(0)]
        return healed_s - join_s, max(b - a for a, b in itertools.pairwise(times) if b > join_s and a < healed_s)


def steps_beside(width: int, rounds: int, folder: Path) -> dict[str, dict[str, float]]:
    """Let the libraries take turns, and return their step times."""
    medians: dict[str, list[float]] = {library: [] for library in LIBRARIES}
    with ExitStack() as stack:
        runs = {
            library: stack.enter_context(Replicas(library, 2, width, folder / f"{width} {library}"))
            for library in LIBRARIES
        }
        for run in runs.values():
            run.block(FIRST_STEPS)
        steps = max(FIRST_STEPS, int(BLOCK_S * 1000 / statistics.median(runs["plain"].block(FIRST_STEPS))))
        for _ in range(rounds):
            for library in random.sample(LIBRARIES, len(LIBRARIES)):
                medians[library].append(statistics.median(runs[library].block(steps)))
    return {
        library: {
            "step ms": round(statistics.median(found), 1),
            "ratio": round(statistics.median(a / b for a, b in zip(found, medians["plain"], strict=True)), 2),
        }
        for library, found in medians.items()
    }


def kills(library: str, width: int, count: int, folder: Path) -> dict[str, float]:
    """Kill one of three replicas again and again, and start it anew."""
    waits, heals, stalls = [], [], []
    with Replicas(library, 3, width, folder / f"{width} {library} kills") as run:
        run.run(FOR_EVER)
        others = [0, 1]

        def whole() -> bool:
            return all(notes and notes[-1][2] == 3 for notes in map(run.notes, range(3)))

        wait_until("three replicas", whole, START_S)
        for _ in range(count):
            time.sleep(1 + random.random())
            killed_s = time.time()
            run.processes[2].send_signal(signal.SIGKILL)
            run.processes[2].wait()
            seen = len(run.notes(2))

            def after(killed_s: float = killed_s) -> list[float]:
                found = [[at for _, at, size in run.notes(slot) if at > killed_s and size == 2] for slot in others]
                return [times[0] for times in found if times]

            wait_until("a step of the others", lambda: len(after()) == len(others), START_S)
            waits.append(max(after()) - killed_s)
            run.processes[2] = run.start(2)
            run.run(FOR_EVER, 2)
            heal_s, stall_s = run.heal(2, seen)
            heals.append(heal_s)
            stalls.append(stall_s)
    return {
        "next step s": round(statistics.median(waits), 2),
        "longest": round(max(waits), 2),
        "heal s": round(statistics.median(heals), 2),
        "stall s": round(statistics.median(stalls), 2),
    }


def one_heal(library: str, width: int, folder: Path) -> dict[str, float]:
    """Let a second replica join one that trains."""
    with Replicas(library, 2, width, folder, optimizer="Adam", least=1) as run:
        wait_until("the models", lambda: run.notes(0) and run.notes(1), START_S)
        run.run(FOR_EVER, 0)
        (_, before_s, _), (_, after_s, _) = wait_until("two steps", lambda: run.notes(0)[3:] and run.notes(0), START_S)[
            2:4
        ]
        run.run(FOR_EVER, 1)
        heal_s, stall_s = run.heal(1)
    return {"alone s": after_s - before_s, "heal s": heal_s, "stall s": stall_s}


def heals_beside(width: int, count: int, folder: Path) -> list[dict[str, Any]]:
    """Let the libraries take turns, and return a row of medians for each."""
    found: dict[str, list[dict[str, float]]] = {library: [] for library in LIBRARIES[1:]}
    for turn in range(count):
        for library in sorted(found, reverse=turn % 2 == 1):
            found[library].append(one_heal(library, width, folder / f"{width} {library} {turn}"))
            print(width, library, found[library][-1], flush=True)
    return [
        {"width": width, "library": library}
        | {name: round(statistics.median(each[name] for each in heals), 2) for name in heals[0]}
        for library, heals in found.items()
    ]


def main() -> None:
    exit_on_signals()
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--widths", type=int, nargs="+")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--kills", type=int, default=5)
    parser.add_argument("--heals", type=int, default=0)
    parser.add_argument("--json", type=Path)
    given = parser.parse_args()
    done = subprocess.run([sys.executable, "-c", "import torchft"], capture_output=True, text=True, check=False)
    if done.returncode:
        print(f"skipped: torchft can not be imported ({done.stderr.strip().splitlines()[-1]})")
        return
    rows: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory() as temporary:
        for width in given.widths or ([2048, 4608] if given.heals else [512, 3584]):
            if given.heals:
                rows += heals_beside(width, given.heals, Path(temporary))
                continue
            found = steps_beside(width, given.rounds, Path(temporary)) if given.rounds else {}
            for library in LIBRARIES:
                row = {"width": width, "library": library, **found.get(library, {})}
                if given.kills and library != "plain":
                    row |= kills(library, width, given.kills, Path(temporary))
                rows.append(row)
                print(row, flush=True)
    names = list(dict.fromkeys(name for row in rows for name in row))
    show([names, *[[str(row.get(name, "-")) for name in names] for row in rows]])
    if given.json is not None:
        given.json.write_text(json.dumps(rows))


if __name__ == "__main__":
    main()

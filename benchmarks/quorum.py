"""Kill replicas in ``mode: quorum``, and measure how long the others wait.

    python -m benchmarks.quorum [--kills 20] [--every 4] [--replicas 3] [--width 512] [--json FILE]
                                [--against PYTHON]

Each kill hits a random worker at a random moment. The next one comes after ``--every`` seconds on average, and when the
lost worker is back. 512 gives a model with 1 million parameters, 3584 one with 50 million.
``--against`` takes turns with another version of ``lmres``: this one, the other twice, and this one again.

- ``step``: median time of a step in ms
- ``death``: the longest step of the others within a second after the kill, in ms: median and longest of all kills
- ``return``: the same for the moment at which the new worker takes part
- ``away``: how long the replica was missing, in seconds
- ``kept``: the share of the steps that the others would have made without the kills, in percent
- ``batches``: the share of the batches of these steps that were trained; those of a missing replica are not

``benchmarks.healing`` measures the return of a large state. ``benchmarks.quorum_api`` measures programs with the API of
quorum mode, beside torchft.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.measure import show
from benchmarks.products import HERE
from lmres.drill.cluster import Cluster, exit_on_signals, wait_until

AROUND_S = 1.0
SETTLE_S = 1.0
TAIL_BYTES = 128


class Kill(NamedTuple):
    """A worker was killed. Times are Unix seconds; the others belong to the span that counts for this kill."""

    rank: int
    pid: int
    began: float
    killed: float
    ended: float


def notes(folder: Path, rank: int) -> list[tuple[int, float]]:
    """Return process and time of each step of a rank."""
    file = folder / str(rank)
    lines = file.read_text().split("\n")[:-1] if file.exists() else []
    return [(int(pid), float(moment)) for pid, moment in (line.split() for line in lines)]


def longest(times: list[float], moment: float) -> float:
    """Return the longest step that was made in the second after this moment, in ms."""
    pairs = itertools.pairwise(times)
    return max((after - before) * 1000 for before, after in pairs if after > moment and before < moment + AROUND_S)


@contextmanager
def training(replicas: int, width: int, kills: int, python: str = sys.executable) -> Iterator[Path]:
    """Run the program until the block ends, and yield the folder of its notes."""
    exit_on_signals()
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary, "notes")
        folder.mkdir()
        program = (str(HERE / "replicas.py"), str(folder), str(width))
        policy = "schema_version: 1\nmode: quorum\n"
        agents = Cluster(Path(temporary, "run"), nnodes=f"{replicas}:{replicas}", program=program, policy=policy)
        agents.max_restarts, agents.python = kills, python
        with agents:
            for i in range(replicas):
                agents.start(f"n{i}")
            yield folder
            (folder / "stop").touch()
            codes = [node.wait_exit() for node in agents.nodes.values()]
            assert not any(codes), f"exit codes {codes}"


def last_pid(folder: Path, rank: int) -> int:
    """Return the process that has made the newest step. To read all notes would slow the training."""
    with (folder / str(rank)).open("rb") as file:
        file.seek(-TAIL_BYTES, os.SEEK_END)
        return int(file.read().split(b"\n")[-2].split()[0])


def kill_one(folder: Path, rank: int, every_s: float) -> Kill:
    began = time.time()
    time.sleep(SETTLE_S + random.random())
    pid, killed = last_pid(folder, rank), time.time()
    os.kill(pid, signal.SIGKILL)
    wait_until("the new worker", lambda: last_pid(folder, rank) != pid)
    time.sleep(max(SETTLE_S, every_s - (time.time() - began)))
    return Kill(rank=rank, pid=pid, began=began, killed=killed, ended=time.time())


def measure(replicas: int, kills: int, width: int, every_s: float, python: str = sys.executable) -> dict[str, float]:
    with training(replicas, width, kills, python) as folder:
        wait_until("the first steps", lambda: all(len(notes(folder, rank)) > 20 for rank in range(replicas)))
        made = [kill_one(folder, random.randrange(replicas), every_s) for _ in range(kills)]
        noted = [notes(folder, rank) for rank in range(replicas)]
    deaths, returns, aways = [], [], []
    steps, undisturbed = [], []
    for rank, pid, began, killed, ended in made:
        back = next(moment for new, moment in noted[rank] if new != pid and moment > killed)
        times = [moment for _, moment in noted[(rank + 1) % replicas] if moment <= ended]
        deaths.append(longest(times, killed))
        returns.append(longest(times, back - 0.5))
        aways.append(back - killed)
        mine = [(after, after - before) for before, after in itertools.pairwise(times) if after > began]
        steps += [length for _, length in mine]
        undisturbed += [s for end, s in mine if not any(0 < end - at < AROUND_S for at in (killed, back - 0.5))]
    batches = sum(made[0].began < moment <= made[-1].ended for each in noted for _, moment in each)
    return {
        "replicas": replicas,
        "width": width,
        "kills": kills,
        "step ms": round(statistics.median(undisturbed) * 1000, 1),
        "death ms": round(statistics.median(deaths)),
        "longest": round(max(deaths)),
        "return ms": round(statistics.median(returns)),
        "longest ": round(max(returns)),
        "away s": round(statistics.median(aways), 1),
        "kept %": round(100 * statistics.mean(undisturbed) / statistics.mean(steps), 1),
        "batches %": round(100 * batches / (replicas * len(steps)), 1),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--every", type=float, default=4)
    parser.add_argument("--replicas", type=int, default=3)
    parser.add_argument("--width", type=int, default=512)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--against", type=os.path.abspath, metavar="PYTHON")
    given = parser.parse_args()
    output = given.json and given.json.absolute()
    os.chdir(HERE)  # in the top folder, each Python would import the lmres that lies there
    pythons = {"this": sys.executable, "other": given.against}
    turns = ["this", "other", "other", "this"] if given.against else ["this"]
    rows = [measure(given.replicas, given.kills, given.width, given.every, pythons[name]) for name in turns]
    show([["", *rows[0]], *([name, *map(str, row.values())] for name, row in zip(turns, rows, strict=True))])
    if output is not None:
        output.write_text(json.dumps(rows if given.against else rows[0]))


if __name__ == "__main__":
    main()

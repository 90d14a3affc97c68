"""Run work on the ranks of a group, or a whole training in processes."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.torch_store import RunStore
from tests.e2e.kit.forked import run_python
from tests.support.memory_store import MemoryStore

T = TypeVar("T")


def on_all(size: int, work: Callable[[GlooGroup], T]) -> list[T]:
    """Return what ``work`` returns on each rank of a new group.

    All ranks connect first, and stay until all are done. A rank that left early would break the group of the others.
    """
    store = MemoryStore()

    def connect(rank: int) -> GlooGroup:
        return GlooGroup(RunStore(store.clone(), "/groups/"), rank, size)

    with ThreadPoolExecutor(size) as pool:
        groups = list(pool.map(connect, range(size)))
        return list(pool.map(work, groups))


def launch(method: str, out: Path, slots: int, steps: int, *kills: str) -> None:
    """Run a training of ``launcher.py``, which must end well."""
    command = ["-m", "tests.contract.quorum.launcher", method, str(out), str(slots), str(steps), *kills]
    done = run_python(command, timeout=280)
    logs = "\n".join(f"{path.name}: {path.read_text()[-3000:]}" for path in sorted(out.glob("*.log")))
    assert done.returncode == 0, f"{done.stdout}{done.stderr}\n{logs}"


def train(method: str, out: Path, slots: int, steps: int, *kills: str) -> dict[int, dict[int, list[str]]]:
    """Run a training and return the digests by step and slot."""
    launch(method, out, slots, steps, *kills)
    digests: dict[int, dict[int, list[str]]] = defaultdict(lambda: defaultdict(list))
    for slot in range(slots):
        for line in (out / f"{slot}.jsonl").read_text().splitlines():
            note = json.loads(line)
            digests[note["step"]][slot].append(note["digest"])
    return digests


def unequal_steps(digests: dict[int, dict[int, list[str]]]) -> list[int]:
    """Return the steps after which the replicas were not equal."""
    return [step for step, found in digests.items() if len({d for each in found.values() for d in each}) > 1]

"""A lighthouse, and replicas of ``programs/quorum_lighthouse.py`` in processes of their own."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lmres.quorum.coordination import LighthouseServer
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.forked import start_python
from tests.e2e.kit.running import PROGRAMS

TIMEOUT_S = 2.0
STEPS = 10


class Replica:
    """One process. It may have been started for a slot that others had before."""

    def __init__(self, folder: Path, slot: int, env: dict[str, str]) -> None:
        self.slot, self._file = slot, folder / f"{slot}.jsonl"
        self._file.touch()
        self._read, self._notes = self._file.stat().st_size, list[dict[str, Any]]()
        with (folder / f"{slot}.log").open("ab") as log:
            arguments = [str(PROGRAMS / "quorum_lighthouse.py"), str(folder), str(slot)]
            self.process = start_python(arguments, env, log.fileno(), log.fileno(), imported=("lmres.quorum.manager",))

    @property
    def notes(self) -> list[dict[str, Any]]:
        with self._file.open("rb") as file:
            file.seek(self._read)
            *lines, _ = file.read().split(b"\n")
        self._read += sum(len(line) + 1 for line in lines)
        self._notes += (note for note in map(json.loads, lines) if note["pid"] == self.process.pid)
        return self._notes

    @property
    def step(self) -> int:
        return self.notes[-1]["step"] if self.notes else 0

    def freeze(self) -> None:
        """Stop its heartbeat too, as a frozen container does."""
        os.killpg(self.process.pid, signal.SIGSTOP)

    def wake(self) -> None:
        os.killpg(self.process.pid, signal.SIGCONT)

    def kill(self) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait(60)


class Training:
    """``started``: all processes so far."""

    def __init__(self, folder: Path, env: dict[str, str]) -> None:
        self.folder, self._env = folder, env
        self.started: list[Replica] = []

    def start(self, slot: int) -> Replica:
        self.started.append(Replica(self.folder, slot, self._env))
        return self.started[-1]

    def log(self, slot: int) -> str:
        return (self.folder / f"{slot}.log").read_text()

    def hold(self, place: str) -> None:
        """Block the next replica that reaches this point of a heal."""
        (self.folder / f"hold {place}").touch()

    def held(self, place: str) -> Replica | None:
        slots = [int(file.name.split()[1]) for file in self.folder.glob(f"{place} *")]
        return next((each for each in reversed(self.started) if each.slot in slots), None)

    def release(self, place: str) -> None:
        for file in (self.folder / f"hold {place}", *self.folder.glob(f"{place} *")):
            file.unlink(missing_ok=True)

    def wait_together(self, *replicas: Replica) -> None:
        """Wait until these, and no others, have made some more steps together."""
        before = [len(each.notes) for each in replicas]

        def have_stepped() -> bool:
            assert [each.process.poll() for each in replicas] == [None] * len(replicas)
            news = (each.notes[at:] for each, at in zip(replicas, before, strict=True))
            return all(sum(note["replicas"] == len(replicas) for note in new) >= STEPS for new in news)

        wait_until(f"steps of the replicas {[each.slot for each in replicas]}", have_stepped, 60)

    def end(self, *replicas: Replica) -> None:
        """Check that these go on together, and end with the same weights."""
        self.wait_together(*replicas)
        (self.folder / "stop").touch()
        assert [each.process.wait(60) for each in replicas] == [0] * len(replicas)
        assert len({(each.step, each.notes[-1]["digest"]) for each in replicas}) == 1


@contextmanager
def training(folder: Path, **env: str) -> Iterator[Training]:
    server = LighthouseServer("127.0.0.1:0", 1)
    own = {"LIGHTHOUSE": server.address(), "LMRES_QUORUM_LOCAL_ADDR": "127.0.0.1", "TIMEOUT_S": str(TIMEOUT_S)}
    run = Training(folder, {**os.environ, "OMP_NUM_THREADS": "1", **own, **env})
    try:
        yield run
    except Exception as error:
        logs = (f"{log.name}:\n{log.read_text()[-3000:]}" for log in sorted(folder.glob("*.log")))
        raise AssertionError("\n".join([repr(error), *logs])) from error
    finally:
        for replica in run.started:
            replica.kill()
        server.shutdown()

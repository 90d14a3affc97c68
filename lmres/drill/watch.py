"""What a run on this host has reported so far: the events of its agents, and the steps of its program."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from lmres.drill.cluster import Cluster, GrowingFile, T
from lmres.drill.score import StepSeen
from lmres.observer.events import EventFields

NAMES = frozenset(
    {"fault_detected", "plan_committed", "generation_started", "training_resumed", "resume_degraded", "run_finished"}
)


def parse_step(line: str) -> StepSeen | None:
    """Return the step if the line is ``step NUMBER TIME``, or ``step NUMBER TIME PID DIGEST``."""
    with contextlib.suppress(ValueError):
        word, number, at_s, *more = line.split(" ")
        pid, digest = more or ("0", "")
        if word == "step":
            return StepSeen(at_s=float(at_s), number=int(number), pid=int(pid), digest=digest)
    return None


def parse_event(line: str) -> EventFields | None:
    """Return the event if it matters for a drill. An agent that is killed may leave half a line."""
    with contextlib.suppress(ValueError):
        event: EventFields = json.loads(line)
        return event if event["event"] in NAMES else None
    return None


@dataclass(slots=True)
class DrillWatch:
    """Reads each line once. A program that does not print its steps is asked with ``newest_step``."""

    cluster: Cluster
    newest_step: Callable[[], int | None] | None = None
    events: list[EventFields] = field(default_factory=list)
    steps: list[StepSeen] = field(default_factory=list)
    _event_files: dict[Path, GrowingFile[EventFields | None]] = field(default_factory=dict)
    _logs: dict[Path, GrowingFile[StepSeen | None]] = field(default_factory=dict)

    def read(self) -> None:
        for node in list(self.cluster.nodes.values()):
            self.events += _new(self._event_files, node.state_dir / "events.jsonl", parse_event)
            if self.newest_step is None:
                self.steps += _new(self._logs, node.log_path, parse_step)
        if self.newest_step is not None:
            number = self.newest_step()
            if number is not None and (not self.steps or self.steps[-1].number != number):
                self.steps.append(StepSeen(at_s=time.time(), number=number))

    def newest(self, name: str, **match: object) -> EventFields | None:
        """Return the newest event with this name and these fields."""
        found = (e for e in self.events if e["event"] == name and all(e.get(k) == v for k, v in match.items()))
        return max(found, key=lambda e: float(e["time"]), default=None)


def _new(files: dict[Path, GrowingFile[T | None]], path: Path, parse: Callable[[str], T | None]) -> list[T]:
    return [item for item in files.setdefault(path, GrowingFile(path, parse)).new() if item is not None]

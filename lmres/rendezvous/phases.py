"""Measure how long each phase of a recovery took on this node, for the event ``recovery_completed``.

The phases follow each other, and each ends with an event:

- detect: the agent notices the failure
- decide: the plan is committed
- stop: the old workers have ended
- rendezvous: the new group is formed
- start: the new workers have started, imported their modules and set the program up
- restore: the loops seek their step and the state is restored (None if there was none to restore)
- first_step: the workers complete their first optimizer step

A phase that this node can not see is None, for example without the bootstrap in the workers. If the first step is not
seen, the total ends with the start of the workers.
"""

from __future__ import annotations

from dataclasses import dataclass

PHASES = ("detect_s", "decide_s", "stop_s", "rendezvous_s", "start_s", "restore_s", "first_step_s", "total_s")


@dataclass(slots=True)
class Marks:
    """Times of one recovery, in ms of this host's monotonic clock; None until they happen."""

    generation: int
    cause: str
    detect_ms: int | None
    noticed_ms: int
    planned_ms: int
    stopped_ms: int | None = None
    formed_ms: int | None = None
    started_ms: int | None = None
    set_up_ms: int | None = None
    restored_ms: int | None = None
    first_step_ms: int | None = None

    def phases(self) -> dict[str, float | None]:
        """Return the seconds of each phase, in the order of ``PHASES``."""
        stopped = self.stopped_ms if self.stopped_ms is not None else self.planned_ms
        set_up = self.started_ms and max(self.started_ms, self.set_up_ms or 0)
        spans = (
            self.detect_ms,
            _span(self.noticed_ms, self.planned_ms),
            _span(self.planned_ms, stopped),
            _span(stopped, self.formed_ms),
            _span(self.formed_ms, set_up),
            _span(set_up, self.restored_ms),
            _span(self.restored_ms if self.restored_ms is not None else set_up, self.first_step_ms),
            self._total(),
        )
        return {name: None if span is None else max(0, span) / 1000 for name, span in zip(PHASES, spans, strict=True)}

    def _total(self) -> int | None:
        end = self.first_step_ms if self.first_step_ms is not None else self.started_ms
        seen = _span(self.noticed_ms, end)
        return None if seen is None else seen + (self.detect_ms or 0)


def _span(start: int | None, end: int | None) -> int | None:
    return None if start is None or end is None else end - start

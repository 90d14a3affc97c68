"""Measure how long each phase of a recovery took on this node, for the event ``recovery_completed``.

The phases follow each other, and each ends with an event (``PHASE_ENDS``).

A phase that this node can not see is None, for example without the bootstrap in the workers. If the first step is not
seen, the total ends with the start of the workers.

The last three phases are also split by what the workers were doing: the *parts of the start*.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

PHASE_ENDS = {
    "detect_s": "the failure is noticed",
    "decide_s": "the plan is committed",
    "stop_s": "the old workers have ended",
    "rendezvous_s": "the new group is formed",
    "start_s": "the new workers have started, imported their modules and reached their first forward",
    "restore_s": "the loops have sought their step and the state is restored. The first moments, or without"
    " `detection.enabled` all of the seeking, count as `start_s`",
    "first_step_s": "the workers have completed their first optimizer step",
    "total_s": "that step, counted from the failure",
}
PHASES = tuple(PHASE_ENDS)
PART_PLACES = {
    "imports": "the start of Python, or an import",
    "process_group": "`init_process_group` or `new_group`",
    "model": "torch's code that builds, initializes and shards modules and optimizers",
    "own_checkpoint": "`torch.load`, `torch.distributed.checkpoint`, safetensors, or a `load_state_dict`",
    "data": "a loader of torch or torchdata, or a data set of Hugging Face or Megatron",
    "compilation": "`torch.compile`, Triton, or the build of an extension",
    "restore": "the wait for the state, and the resume",
    "computing": "a forward, a backward or an optimizer step",
    "other": "anything else, such as the program's own code",
}
START_PARTS = {
    "imports": "warm workers (workers.warm) shorten this; if a start was cold, the agent's log says why",
    "process_group": "create fewer groups, and check that the hosts' names resolve quickly",
    "model": "build the model on the meta device, and skip its random initialization if LMRES_RESUME_STEP is not 0",
    "own_checkpoint": (
        "load it in place with torch.distributed.checkpoint, and do not use the weights before the loop; then it is"
        " read in full only if it is newer than the snapshot"
    ),
    "data": "keep the data's index in a file, and give a stream state_dict() and load_state_dict()",
    "compilation": (
        "give the run a secret_file, so that a standby gets the compilers' caches; compile the repeated block instead"
        " of the whole model, since each start traces it again"
    ),
    "restore": "keep large data out of the loop's variables; a state from another host or from files takes longer",
    "computing": "this is the first step, and each forward of the set-up; skip those if LMRES_RESUME_STEP is not 0",
    "other": "this is the program's own set-up; profile it, for example with py-spy",
}
"""Each with what would shorten it."""
_WITH_WAITING = ("process_group", "computing", "other")
"""In these parts a rank also waits for slower ones."""


def combined(reports: Iterable[Mapping[str, float]]) -> dict[str, float]:
    """Return the parts of several workers or nodes as one: the longest time of each, but the shortest where ranks wait
    for each other. Empty if none has reported."""
    known = [each for each in reports if each]
    return {
        part: round((min if part in _WITH_WAITING else max)(each.get(part, 0.0) for each in known), 3)
        for part in (START_PARTS if known else ())
    }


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
    start_parts: dict[int, dict[str, float]] = field(default_factory=dict)
    """In seconds, by rank."""
    attempts: int = 1
    """The plans since training last made a step, including this one."""
    first_failure_ms: int | None = None
    """If there were earlier attempts, when the failure happened that stopped the training."""

    @property
    def stopped_since_ms(self) -> int:
        """When training stopped: at this attempt's failure, or at an earlier one that no step has followed."""
        if self.first_failure_ms is not None:
            return self.first_failure_ms
        return self.noticed_ms - (self.detect_ms or 0)

    @property
    def earlier_s(self) -> float:
        """The seconds that earlier attempts have taken before ``total_s`` begins."""
        return (self.noticed_ms - (self.detect_ms or 0) - self.stopped_since_ms) / 1000

    def note_parts(self, rank: int, parts: Mapping[str, float], began_ms: int) -> None:
        """Keep a worker's report. Until ``began_ms`` it has started Python and imported torch."""
        before_s = max(0, _span(self.formed_ms, began_ms) or 0) / 1000
        self.start_parts[rank] = {**parts, "imports": parts.get("imports", 0.0) + before_s}

    def phases(self) -> dict[str, float | None]:
        """Return the seconds of each phase, in the order of ``PHASES``."""
        stopped = self.stopped_ms if self.stopped_ms is not None else self.planned_ms
        set_up = self.started_ms and max(self.started_ms, self.set_up_ms or 0)
        seen = _span(self.noticed_ms, self.first_step_ms if self.first_step_ms is not None else self.started_ms)
        spans = (
            self.detect_ms,
            _span(self.noticed_ms, self.planned_ms),
            _span(self.planned_ms, stopped),
            _span(stopped, self.formed_ms),
            _span(self.formed_ms, set_up),
            _span(set_up, self.restored_ms),
            _span(self.restored_ms if self.restored_ms is not None else set_up, self.first_step_ms),
            None if seen is None else seen + (self.detect_ms or 0),
        )
        return {name: None if span is None else max(0, span) / 1000 for name, span in zip(PHASES, spans, strict=True)}


def _span(start: int | None, end: int | None) -> int | None:
    if start is None or end is None:
        return None
    return end - start

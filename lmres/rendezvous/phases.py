"""Measure the duration of each phase of a recovery on this node, for the ``recovery_completed`` event.

The phases are consecutive, and ``PHASE_ENDS`` says where each ends. A phase that the node cannot observe, for example
because the workers run without the bootstrap, has a duration of None. If the first step is not observed, the total ends
when the workers start.

The last three phases are also broken down by worker activity, such as imports or compilation. These activities are
called *start parts*.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

PHASE_ENDS = {
    "detect_s": "the failure is detected",
    "decide_s": "the plan is committed",
    "stop_s": "the old workers have exited",
    "rendezvous_s": "the new worker group is formed",
    "start_s": "the new workers have started, imported their modules and reached their first forward pass",
    "restore_s": "the position in the training loop and the training state are restored. Some or all of the seek to"
    " that position counts as `start_s`",
    "first_step_s": "the workers have completed their first optimizer step",
    "total_s": "the first optimizer step, counted from the failure",
}
PHASES = tuple(PHASE_ENDS)
START_PART_DESCRIPTIONS = {
    "imports": "Python startup and imports",
    "process_group": "`init_process_group` or `new_group`",
    "model": "torch's code that builds, initializes and shards modules and optimizers",
    "own_checkpoint": "`torch.load`, `torch.distributed.checkpoint`, safetensors, or a `load_state_dict`",
    "data": "a torch or torchdata data loader, or a Hugging Face or Megatron dataset",
    "compilation": "`torch.compile`, Triton, or building an extension",
    "restore": "waiting for the snapshot, and resuming from it",
    "computing": "a forward pass, a backward pass or an optimizer step",
    "other": "anything else, such as the program's own code",
}
START_PART_ADVICE = {
    "imports": "warm workers (workers.warm) shorten this; if a start was cold, the agent's log says why",
    "process_group": "create fewer process groups, and check that host names resolve quickly",
    "model": "build the model on the meta device, and skip its random initialization if LMRES_RESUME_STEP is not 0",
    "own_checkpoint": (
        "load the program's checkpoint in place with torch.distributed.checkpoint, and do not use the weights before"
        " the training loop; the checkpoint is then read in full only if it is newer than the snapshot"
    ),
    "data": "cache the dataset index in a file, and implement state_dict() and load_state_dict() on streaming datasets",
    "compilation": (
        "if the run is not private, set secret_file, so that standbys receive the compiler caches; compile the"
        " repeated block instead of the whole model, since every start traces it again"
    ),
    "restore": "keep large data out of the training loop's variables; restoring from another host or from a checkpoint"
    " takes longer",
    "computing": "this covers the first step and any forward passes before the training loop; skip those passes if"
    " LMRES_RESUME_STEP is not 0",
    "other": "this is the program's own setup code; profile it, for example with py-spy",
}
"""Advice on how to shorten each start part."""
_SYNCHRONIZING_PARTS = ("process_group", "computing", "other")
"""The start parts whose duration includes waiting for slower ranks."""


def merge_start_parts(reports: Iterable[Mapping[str, float]]) -> dict[str, float]:
    """Merge the startup time breakdowns of several workers or nodes.

    Returns:
        The maximum duration of each start part, or the minimum for parts in which ranks wait for each other. Empty if
        no breakdown was reported.
    """
    nonempty_reports = [report for report in reports if report]
    if not nonempty_reports:
        return {}

    seconds_by_part = {}
    for part in START_PART_ADVICE:
        durations = [report.get(part, 0.0) for report in nonempty_reports]
        if part in _SYNCHRONIZING_PARTS:
            seconds_by_part[part] = round(min(durations), 3)
        else:
            seconds_by_part[part] = round(max(durations), 3)
    return seconds_by_part


@dataclass(slots=True)
class RecoveryTimestamps:
    """The milestones of one recovery on this host's monotonic clock. A milestone is None until it is reached.

    Attributes:
        detect_ms: The duration from the failure to its detection at ``detected_ms``, or None if unknown.
    """

    generation: int
    cause: str
    detect_ms: int | None
    detected_ms: int
    planned_ms: int
    stopped_ms: int | None = None
    formed_ms: int | None = None
    started_ms: int | None = None
    setup_done_ms: int | None = None
    restored_ms: int | None = None
    first_step_ms: int | None = None
    start_parts: dict[int, dict[str, float]] = field(default_factory=dict)
    """The seconds spent in each start part, by rank."""
    attempts: int = 1
    """The number of plans since training last completed a step, including this recovery's plan."""
    first_failure_ms: int | None = None
    """The time of the failure that first interrupted training, if there were earlier attempts."""

    @property
    def downtime_start_ms(self) -> int:
        """When training stopped: the time of the first failure since the last completed step."""
        if self.first_failure_ms is not None:
            return self.first_failure_ms
        return self.detected_ms - (self.detect_ms or 0)

    @property
    def earlier_attempts_s(self) -> float:
        """The seconds spent on earlier attempts, which ``total_s`` does not include."""
        failure_ms = self.detected_ms - (self.detect_ms or 0)
        return (failure_ms - self.downtime_start_ms) / 1000

    def record_start_parts(self, rank: int, parts: Mapping[str, float], began_ms: int) -> None:
        """Record a worker's startup time breakdown.

        Args:
            rank: The worker's rank.
            parts: The seconds that the worker spent in each start part.
            began_ms: When the worker began measuring. The time before that, spent starting Python and importing torch,
                is added to ``imports``.
        """
        startup_ms = _duration_ms(self.formed_ms, began_ms) or 0
        imports_s = parts.get("imports", 0.0) + max(0, startup_ms) / 1000
        self.start_parts[rank] = {**parts, "imports": imports_s}

    def phase_durations(self) -> dict[str, float | None]:
        """Return the seconds of each phase, in the order of ``PHASES``."""
        stopped_ms = max(self.planned_ms, self.stopped_ms or 0)  # a readmitted node has stopped its workers long ago
        setup_done_ms = self.started_ms
        if setup_done_ms:
            setup_done_ms = max(setup_done_ms, self.setup_done_ms or 0)
        resumed_ms = self.restored_ms if self.restored_ms is not None else setup_done_ms
        end_ms = self.first_step_ms if self.first_step_ms is not None else self.started_ms

        total_ms = _duration_ms(self.detected_ms, end_ms)
        if total_ms is not None:
            total_ms += self.detect_ms or 0

        spans_ms = (
            self.detect_ms,
            _duration_ms(self.detected_ms, self.planned_ms),
            _duration_ms(self.planned_ms, stopped_ms),
            _duration_ms(stopped_ms, self.formed_ms),
            _duration_ms(self.formed_ms, setup_done_ms),
            _duration_ms(setup_done_ms, self.restored_ms),
            _duration_ms(resumed_ms, self.first_step_ms),
            total_ms,
        )
        return {name: _to_seconds(span_ms) for name, span_ms in zip(PHASES, spans_ms, strict=True)}


def _to_seconds(span_ms: int | None) -> float | None:
    if span_ms is None:
        return None
    return max(0, span_ms) / 1000


def _duration_ms(start: int | None, end: int | None) -> int | None:
    if start is None or end is None:
        return None
    return end - start

"""What ``lmres rehearse`` and the workers of its runs tell each other, through the files of one folder.

The command writes a ``Script`` before each job. The workers append their records to one file, each in a single write.
"""

import dataclasses
import json
from dataclasses import dataclass, field
from typing import Literal

import msgspec

SCRIPT_FILE = "script.json"
RECORDS_FILE = "steps.jsonl"
RUN_ID = "rehearsal"
Value = bool | int | float | str | None
"""A variable's value. A string describes an object, and never is one of the program's own strings."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """Something that happens once to one worker.

    Attributes:
        kind: The place in the training, for the report.
        action: Whether the worker is killed, the job is preempted, or the worker only sleeps.
        rank: The rank at which it happens.
        step: The number of completed steps at that time.
        inferences: If not 0, it happens at this forward pass without training after the step. Otherwise it happens
            after the program's next save if ``kind`` says so, or at once.
    """

    kind: Literal["in_epoch", "epoch_end", "evaluation", "own_checkpoint", "preemption"]
    action: Literal["kill", "preempt", "sleep"]
    rank: int
    step: int
    inferences: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Script:
    """The instructions for the workers of one run.

    Attributes:
        steps: The number of steps after which the program is ended, or None to let it finish.
        start_step: The step from which they count. None stands for the step at which the process starts to train.
        run_id: The training that gets the faults, if the command launches several.
        faults: The faults, in the order of their steps.
        snapshot_steps: The steps that get a snapshot. From a much older one, a resume would hide a loss of state.
    """

    steps: int | None = None
    start_step: int | None = None
    run_id: str = ""
    faults: tuple[Fault, ...] = ()
    snapshot_steps: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class _Record:
    run_id: str
    rank: int
    time_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Began(_Record):
    """A process begins to train after ``step``. ``is_declared``: it calls ``restore`` and ``end_step``."""

    step: int
    is_declared: bool


@dataclass(frozen=True, slots=True)
class Reading:
    """One quantity of a step: a text that is equal only for equal bits, and a number that is close for close values."""

    exact: str
    number: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Step(_Record):
    """A completed step.

    Attributes:
        readings: The batch, the loss, the learning rate, the weights and the optimizer state, by these names.
        variables: The program's variables that have changed since this process's previous step.
        loader_positions: The number of batches that the program has taken from each data loader, by its length.
    """

    step: int
    readings: dict[str, Reading]
    variables: dict[str, Value] = field(default_factory=dict)
    loader_positions: dict[int, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Interlude(_Record):
    """The forward passes without training, and the saves, between ``step`` and the next one or the program's exit."""

    step: int
    inferences: int
    has_saved: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Struck(_Record):
    """The fault with this index in the script happens now."""

    index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Blind(_Record):
    """The worker is no longer protected, and so records no more steps. That is normal once its generation has ended."""

    generation: int
    reason: str


Record = Began | Step | Interlude | Struck | Blind
_TYPES: dict[str, type[Record]] = {cls.__name__: cls for cls in (Began, Step, Interlude, Struck, Blind)}


def encode_record(record: Record) -> str:
    """Return a record's line. The standard library's JSON is used because a loss may be NaN."""
    return json.dumps({"record": type(record).__name__, **dataclasses.asdict(record)}) + "\n"


def decode_record(line: str) -> Record:
    fields = json.loads(line)
    return msgspec.convert(fields, _TYPES[fields["record"]], str_keys=True)

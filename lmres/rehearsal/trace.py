"""The steps of one run, put together from the records of its workers."""

import statistics
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise

from lmres.link.rehearsal import Began, Interlude, Record, Step, Struck, Value


@dataclass(slots=True)
class Process:
    """One start of a rank, with the steps that it has completed."""

    began: Began
    steps: list[Step] = field(default_factory=list)

    def variables_at(self, step: int) -> dict[str, Value]:
        variables: dict[str, Value] = {}
        for record in self.steps:
            if record.step <= step:
                variables |= record.variables
        return variables

    def changing_variables(self) -> set[str]:
        return {name for record in self.steps[1:] for name in record.variables}


@dataclass(slots=True)
class Trace:
    """The first training that a command has run. Of a step that was repeated, the last execution counts.

    Attributes:
        run_id: The id of that training, or an empty string until it has made a step.
        processes: The starts of each rank, in order.
        struck: The faults that have happened, by their index in the script.
    """

    run_id: str = ""
    processes: dict[int, list[Process]] = field(default_factory=lambda: defaultdict(list))
    struck: dict[int, Struck] = field(default_factory=dict)
    _interludes: list[Interlude] = field(default_factory=list)
    _began: dict[int, Began] = field(default_factory=dict)

    def add(self, records: Iterable[Record]) -> None:
        for record in records:
            if self.run_id and record.run_id != self.run_id:
                continue
            if isinstance(record, Began):
                self._began[record.rank] = record
            elif isinstance(record, Step):
                self.run_id = record.run_id
                if began := self._began.pop(record.rank, None):
                    self.processes[record.rank].append(Process(began))
                self.processes[record.rank][-1].steps.append(record)
            elif isinstance(record, Interlude):
                self._interludes.append(record)
            elif isinstance(record, Struck):
                self.struck[record.index] = record

    @property
    def ranks(self) -> list[int]:
        return sorted(self.processes)

    @property
    def start_step(self) -> int:
        """The number of steps that the program had made before, as when it continues from its own checkpoint."""
        return self.processes[self.ranks[0]][-1].began.step if self.processes else 0

    @property
    def last_step(self) -> int:
        return max((processes[-1].steps[-1].step for processes in self.processes.values()), default=0)

    @property
    def is_declared(self) -> bool:
        return any(processes[-1].began.is_declared for processes in self.processes.values())

    def steps(self, rank: int) -> dict[int, Step]:
        """Return the steps that make up a rank's training, in order."""
        steps: dict[int, Step] = {}
        for process in self.processes.get(rank, ()):
            steps = {number: step for number, step in steps.items() if number <= process.began.step}
            steps |= {step.step: step for step in process.steps}
        return steps

    def process_of(self, rank: int, step: int) -> Process:
        """Return the process whose execution of a step counts."""
        processes = self.processes[rank]
        return next((process for process in reversed(processes) if process.began.step < step), processes[0])

    # -- the course of a run without faults ----------------------------------------------------------------------------

    def epoch_ends(self) -> list[int]:
        """Return the steps after which the training loader starts again, or else a variable named for epochs rises."""
        steps = list(self.steps(self.ranks[0]).values())
        for length in steps[0].loader_positions:
            positions = [step.loader_positions.get(length, 0) for step in steps]
            if ends := _ends_of_counter(positions):
                return [steps[index].step for index in ends]

        changes: dict[str, list[int]] = defaultdict(list)
        for previous, step in pairwise(steps):
            for name, value in step.variables.items():
                if "epoch" in name.lower() and type(value) is int:
                    changes[name].append(previous.step)
        occasional = [ends for ends in changes.values() if 2 * len(ends) <= len(steps)]
        return max(occasional, key=len, default=[])

    def evaluations(self) -> dict[int, tuple[int, int]]:
        """Return the steps that an evaluation follows, each with a rank and the number of a forward pass in it.

        Forward passes without training that most steps have, such as a teacher's, are no evaluation.
        """
        found = {}
        for rank in self.ranks:
            counts = dict.fromkeys(self.steps(rank), 0)
            counts |= {each.step: each.inferences for each in self._interludes if each.rank == rank}
            usual = statistics.median_low(counts.values())
            for step, count in counts.items():
                if count > usual and step > self.start_step:
                    found[step] = rank, (usual + count + 1) // 2
        return dict(sorted(found.items()))

    def own_checkpoints(self) -> dict[int, int]:
        """Return the steps after which the program saves a checkpoint, each with a rank that does."""
        return dict(sorted((each.step, each.rank) for each in self._interludes if each.has_saved))


def _ends_of_counter(positions: list[int]) -> list[int]:
    """Return the indices after which a position falls, if it rises in most other steps."""
    ends = [index for index, (before, after) in enumerate(pairwise(positions)) if after < before]
    rises = sum(after > before for before, after in pairwise(positions))
    return ends if 2 * rises >= len(positions) - 1 else []

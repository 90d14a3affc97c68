"""Judge a run in quorum mode by the records that its program has printed.

Such a run leaves out batches, so no other run has the same weights. The oracle instead computes each rank's batches,
and the evaluations of the recorded weights, from the program's own definitions. Each problem starts with its kind.
"""

from __future__ import annotations

import itertools
import json
import math
import re
from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from tests.generated.quorum import snippets
from tests.generated.quorum.choices import LAST_STEP, STEPS, SYNC_EVERY, Program
from tests.generated.quorum.source import RECORD, reference_source_of

TOLERANCE = 1e-5
"""Relative. The order of a sum changes its last bits."""
UNRECORDED_STEPS = 2
"""A rank's counters are recorded in the background, and not after each of several fast steps."""


@dataclass(frozen=True)
class Record:
    """A line of the program's output.

    Attributes:
        kind: ``step`` after an update; ``shard`` before, and ``evaluation`` after, the collective of an evaluation;
            ``end`` after the training.
        local: The rank-local value before and after the step.
        gathered: A checksum of each rank's part of a contrastive gather.
    """

    kind: str
    rank: int
    step: int
    pid: int
    weights: list[float]
    epoch: int = 0
    samples: list[int] = field(default_factory=list)
    local: list[float] = field(default_factory=list)
    gathered: list[float] = field(default_factory=list)
    value: float = 0.0


@dataclass(frozen=True)
class Observed:
    """A run that has ended with exit code 0.

    Attributes:
        records: In the order of their printing.
        untrained_share: What lmres has reported.
        best: The weights in ``best.pt``, if it exists.
    """

    records: list[Record]
    untrained_share: float | None
    best: list[float] | None

    def of_kind(self, kind: str) -> list[Record]:
        return [record for record in self.records if record.kind == kind]


def read_records(log: str) -> list[Record]:
    return [Record(**json.loads(text)) for text in re.findall(rf"{RECORD}(\{{.*\}})$", log, re.MULTILINE)]


class Reference:
    """What a program computes under plain torchrun."""

    def __init__(self, program: Program) -> None:
        self._program = program
        self._names: dict[str, Any] = {}
        exec(reference_source_of(program), self._names)

    def batches(self, rank: int) -> Iterator[tuple[int, list[int]]]:
        """Yield the epoch and the samples of each batch of a rank."""
        return self._names["batches_of_rank"](rank)

    def units(self, epoch: int, samples: Sequence[int]) -> list[Hashable]:
        """Split samples into the parts that occur only once in a training."""
        if self._program["data"] in snippets.WRAPPING:
            return []
        if self._program["data"] in snippets.WITH_REPLACEMENT:
            size = self._names["BATCH"]
            return [tuple(samples[start : start + size]) for start in range(0, len(samples), size)]
        return [(epoch, sample) for sample in samples]

    def evaluate(self, weights_by_rank: Sequence[list[float]]) -> float:
        errors = []
        for rank, weights in enumerate(weights_by_rank):
            model = self._names["make_model"]()
            torch.nn.utils.vector_to_parameters(torch.tensor(weights), model.parameters())
            errors.append(self._names["validation_errors"](model, rank))
        return torch.cat(errors).mean().item()


def lasting_steps(program: Program, run: Observed) -> list[Record]:
    """Return the step records without those that a return of all replicas to a snapshot has undone.

    A rank without the fault shows such a return. Steps that the victim alone repeats therefore stay twice.
    """
    witness = (program.victim + 1) % program.replicas
    kept: list[Record] = []
    first_repeated = LAST_STEP + 1
    for record in run.of_kind("step"):
        own = [index for index, each in enumerate(kept) if each.rank == witness] if record.rank == witness else []
        if own and kept[own[-1]].step >= record.step:
            first_repeated = min(first_repeated, record.step)
            kept = [each for index, each in enumerate(kept) if each.step < record.step or index > own[-1]]
        kept.append(record)
    newest = {(record.rank, record.step): record for record in kept}
    return [record for record in kept if record.step < first_repeated or newest[record.rank, record.step] is record]


def _sample_problems(program: Program, reference: Reference, steps: Sequence[Record]) -> Iterator[str]:
    owners = {
        unit: rank
        for rank in range(program.replicas)
        for epoch, samples in reference.batches(rank)
        for unit in reference.units(epoch, samples)
    }
    counts: Counter[Hashable] = Counter()
    for record in steps:
        where = f"rank {record.rank} in step {record.step}"
        epoch = (record.step - 1) // STEPS
        units = reference.units(epoch, record.samples)
        counts.update(units)
        if record.epoch != epoch:
            yield f"position: {where} is in epoch {record.epoch} instead of {epoch}"
        if any(owners.get(unit, record.rank) != record.rank for unit in units):
            yield f"foreign samples: {where} has another rank's samples {record.samples}"
        if any(counts[unit] > 1 for unit in units):
            yield f"trained twice: {where} repeats samples of {record.samples}"
        if len(set(record.gathered)) < len(record.gathered):
            yield f"gathered twice: {where} has gathered the same features for two ranks"


def _wrap_problems(program: Program, reference: Reference, run: Observed) -> Iterator[str]:
    """Each step continues in the rank's shard where the last one has ended.

    A new process may instead repeat the last steps of its rank, which were not recorded yet, or leave out the step in
    which the rank was lost. After a return of all replicas to a snapshot, it may continue from that step.
    """
    for rank in range(program.replicas) if program["data"] in snippets.WRAPPING else ():
        order = list(dict.fromkeys(sample for _, samples in reference.batches(rank) for sample in samples))
        records = [record for record in run.of_kind("step") if record.rank == rank]
        for index, record in enumerate(records):
            where = f"rank {rank} in step {record.step}"
            if not set(record.samples) <= set(order):
                yield f"foreign samples: {where} has {record.samples}"
                break
            earlier = records[:index]
            ends = [order.index(each.samples[-1]) + 1 for each in earlier]
            starts = ends[-1:] or [0]
            if earlier and earlier[-1].pid != record.pid:
                starts = [*[0, *ends][-1 - UNRECORDED_STEPS :], ends[-1] + len(record.samples)]
                starts += [end for each, end in zip(earlier, ends, strict=True) if each.step == record.step - 1]
            if record.samples[0] not in {order[start % len(order)] for start in starts}:
                yield f"own position: {where} has {record.samples}, after {[each.samples for each in earlier[-1:]]}"


def _rank_local_problems(program: Program, run: Observed) -> Iterator[str]:
    """A step must continue from a value that its rank has had. That value may be as old as a snapshot."""
    initial = [0.0] if program["rank_local"] in snippets.RESET_EACH_EPOCH else []
    held = {rank: set(initial) for rank in range(program.replicas)}
    for record in run.of_kind("step"):
        if record.local:
            before, after = record.local
            if record.step > 1 and before not in held[record.rank]:
                owners = [f"rank {rank}" for rank, values in held.items() if before in values]
                origin = owners[0] if owners else "no earlier step"
                yield f"rank-local value: rank {record.rank} in step {record.step} continues from {before}, of {origin}"
            held[record.rank].add(after)


def _true_value(program: Program, reference: Reference, run: Observed, evaluation: Record) -> float:
    """Return the value of an evaluation, or NaN if it has none because a rank with weights of its own took no part."""
    if program["algorithm"] == "ddp":
        return reference.evaluate([evaluation.weights] * program.replicas)
    shards = [record for record in run.of_kind("shard") if record.step == evaluation.step]
    weights = [[each.weights for each in shards if each.rank == rank] for rank in range(program.replicas)]
    weights[evaluation.rank] = [evaluation.weights]
    values = map(reference.evaluate, itertools.product(*weights))  # several if the step was repeated
    return min(values, key=lambda value: abs(value - evaluation.value), default=math.nan)


def _evaluation_problems(program: Program, reference: Reference, run: Observed) -> Iterator[str]:
    evaluations = [(each, _true_value(program, reference, run, each)) for each in run.of_kind("evaluation")]
    for record, value in evaluations:
        if not math.isclose(record.value, value, rel_tol=TOLERANCE):
            where = f"rank {record.rank} after step {record.step}"
            yield f"evaluation: {where} has {record.value:.6f} instead of {value:.6f}"
    newest = {record.step: value for record, value in evaluations}
    if sorted(newest) != program.evaluated_steps:
        yield f"evaluation: after the steps {sorted(newest)} instead of {program.evaluated_steps}"

    known = [value for value in newest.values() if not math.isnan(value)]
    if program["best"] != "none" and known:
        saved = [(record.step, value) for record, value in evaluations if record.weights == run.best]
        if not saved:
            yield "best.pt: is missing, or has weights that were not evaluated"
        elif all(value > min(known) * (1 + TOLERANCE) for _, value in saved):
            yield f"best.pt: has step {saved[0][0]} with {saved[0][1]:.6f}, but the best value is {min(known):.6f}"


def _untrained_counts(program: Program, steps: Sequence[Record]) -> set[int]:
    """Return the number of steps of single replicas that the model lacks; several if the records leave a doubt."""
    count = program.replicas * LAST_STEP - len({(each.rank, each.step) for each in steps})
    victim = [record for record in steps if record.rank == program.victim]
    last = max((record.step for record in victim if record.pid == victim[0].pid), default=0)
    if program["algorithm"] == "ddp":
        # After its backward pass, the victim has contributed to a step of which it has no record.
        return {count, max(count - 1, 0)} if program["point"] == "backward" else {count}

    # The steps since the last averaging are lost with the victim, unless it has continued from its own weights.
    counts = {count + (last - 1) % SYNC_EVERY + 1}
    if last % SYNC_EVERY == 0 or last == LAST_STEP or any(record.step == last + 1 for record in victim):
        counts.add(count)
    return counts


def _share_problems(program: Program, run: Observed, steps: Sequence[Record]) -> Iterator[str]:
    total = program.replicas * LAST_STEP
    counts = _untrained_counts(program, steps)
    if run.untrained_share is None or not any(math.isclose(run.untrained_share * total, each) for each in counts):
        reported = "nothing" if run.untrained_share is None else f"{run.untrained_share * total:.1f}"
        yield f"untrained share: lmres reports {reported} of {total} batches instead of {max(counts)}"


def _weight_problems(run: Observed, steps: Sequence[Record]) -> Iterator[str]:
    if missing := set(range(1, LAST_STEP + 1)) - {record.step for record in steps}:
        yield f"position: no replica has run step {min(missing)}"
    ends = {record.rank: record for record in run.of_kind("end")}
    if not ends or any(record.step != LAST_STEP for record in ends.values()):
        yield f"position: the ranks end after the steps {[record.step for record in ends.values()]}"
    if len({tuple(record.weights) for record in ends.values()}) > 1:
        yield "weights: the replicas end with different weights"
    # A replica that returns after the others have finished does not train. Rank 0 must, because it saves the result.
    finishers = {0} | {record.rank for record in steps if record.step == LAST_STEP}
    if absent := finishers - ends.keys():
        yield f"weights: rank {min(absent)} has not reached the end of the program"


def problems(program: Program, run: Observed) -> list[str]:
    """Return the first problem of each kind, with the number of the others."""
    reference = Reference(program)
    steps = lasting_steps(program, run)
    by_kind: dict[str, list[str]] = {}
    for problem in itertools.chain(
        _sample_problems(program, reference, steps),
        _wrap_problems(program, reference, run),
        _rank_local_problems(program, run),
        _evaluation_problems(program, reference, run),
        _share_problems(program, run, steps),
        _weight_problems(run, steps),
    ):
        by_kind.setdefault(problem.partition(":")[0], []).append(problem)
    return [first + (f" (and {len(more)} more)" if more else "") for first, *more in by_kind.values()]


def describe_outage(program: Program, run: Observed) -> list[str]:
    """Return what the fault has cost, which shows whether a seed has tested a replica's absence and return."""
    steps = lasting_steps(program, run)
    own = {record.step for record in steps if record.rank == program.victim}
    pids = {record.pid for record in run.records if record.rank == program.victim}
    repeated = len(run.of_kind("step")) - len(steps)
    return [
        f"missed {LAST_STEP - len(own)} steps" if len(own) < LAST_STEP else "missed no step",
        "returned" if len(pids) > 1 else "did not return",
        f"all replicas repeated steps ({repeated} batches)" if repeated else "no step was repeated",
    ]

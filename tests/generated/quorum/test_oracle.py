"""The oracle of quorum mode names each planted error, and accepts an outage and a return to a common snapshot."""

import itertools
from dataclasses import replace

import pytest

from tests.generated.quorum import oracle
from tests.generated.quorum.choices import AXES, LAST_STEP, draw
from tests.generated.quorum.oracle import Observed, Record, Reference
from tests.generated.quorum.source import source_of

CHOICES = {
    "replicas": "2",
    "algorithm": "ddp",
    "data": "sliced_order",
    "rank_local": "tokens",
    "update": "plain",
    "evaluation": "each_epoch",
    "best": "all_ranks",
    "victim": "last",
    "point": "step",
}
PROGRAM = draw(0, CHOICES)
OUTAGE = range(27, 33)


def weights_after(step):
    return [step / 100] * 16


def run_of(program, outage=OUTAGE):
    """Return a right run, in which rank 1 misses the steps of the outage."""
    reference = Reference(program)
    batches = [list(reference.batches(rank)) for rank in (0, 1)]
    tokens = [0, 1000]
    records, values = [], {}
    for step, rank in itertools.product(range(1, LAST_STEP + 1), (0, 1)):
        if rank == 1 and step in outage:
            continue
        epoch, samples = batches[rank][step - 1]
        record = Record("step", rank, step, rank + 2 * (rank == 1 and step >= OUTAGE.start), weights_after(step))
        records.append(replace(record, epoch=epoch, samples=samples, local=[tokens[rank], tokens[rank] + 1]))
        tokens[rank] += 1
        if step in program.evaluated_steps:
            values[step] = reference.evaluate([record.weights] * 2)
            records += [replace(record, kind="shard"), replace(record, kind="evaluation", value=values[step])]
        if step == LAST_STEP:
            records.append(replace(record, kind="end"))
    return Observed(records, len(outage) / (2 * LAST_STEP), weights_after(min(values, key=values.get)))


def find(run, kind, rank, step):
    return next(each for each in run.of_kind(kind) if (each.rank, each.step) == (rank, step))


def changed(run, key, **changes):
    record = find(run, *key)
    return replace(run, records=[replace(each, **changes) if each is record else each for each in run.records])


def without(run, kind, step, ranks=(0, 1)):
    records = [each for each in run.records if (each.kind, each.step) != (kind, step) or each.rank not in ranks]
    return replace(run, records=records)


def kinds(program, run):
    return [problem.partition(":")[0] for problem in oracle.problems(program, run)]


HEALED = ("step", 1, OUTAGE.stop)
PLANTED = {
    "the donor's samples": (
        lambda run: changed(run, HEALED, samples=find(run, "step", 0, OUTAGE.stop).samples),
        ["foreign samples", "trained twice"],
    ),
    "an earlier batch": (lambda run: changed(run, HEALED, samples=find(run, "step", 1, 25).samples), ["trained twice"]),
    "a step that only the victim repeats": (
        lambda run: replace(run, records=[*run.records, replace(find(run, "step", 1, 25), pid=3)]),
        ["trained twice"],
    ),
    "another epoch": (lambda run: changed(run, HEALED, epoch=0), ["position"]),
    "a copied part of a gather": (lambda run: changed(run, ("step", 0, 30), gathered=[0.5, 0.5]), ["gathered twice"]),
    "the donor's count": (lambda run: changed(run, HEALED, local=[32, 1027]), ["rank-local value"]),
    "the count of the setup": (lambda run: changed(run, HEALED, local=[1000, 1027]), ["rank-local value"]),
    "an estimate": (
        lambda run: changed(run, ("evaluation", 0, 40), value=find(run, "evaluation", 0, 40).value * 1.001),
        ["evaluation"],
    ),
    "a skipped evaluation": (lambda run: without(run, "evaluation", 60), ["evaluation"]),
    "no best model": (lambda run: replace(run, best=None), ["best.pt"]),
    "a worse model": (lambda run: replace(run, best=weights_after(LAST_STEP)), ["best.pt"]),
    "a share that is one batch short": (lambda run: replace(run, untrained_share=5 / 160), ["untrained share"]),
    "no share": (lambda run: replace(run, untrained_share=None), ["untrained share"]),
    "a step that nobody ran": (
        lambda run: without(run, "step", 1),
        ["rank-local value", "untrained share", "position"],
    ),
    "other final weights": (lambda run: changed(run, ("end", 1, LAST_STEP), weights=weights_after(0)), ["weights"]),
    "a rank that does not finish": (lambda run: without(run, "end", LAST_STEP, [1]), ["weights"]),
}


@pytest.mark.parametrize("error", PLANTED)
def test_a_planted_error_is_named(error):
    plant, expected = PLANTED[error]
    assert kinds(PROGRAM, plant(run_of(PROGRAM))) == expected


def test_a_generator_must_continue_with_new_batches_of_its_own_rank():
    program = draw(0, CHOICES | {"data": "generator_draws"})
    run = run_of(program)
    batches = [[samples for _, samples in Reference(program).batches(rank)] for rank in (0, 1)]
    assert kinds(program, changed(run, HEALED, samples=batches[1][OUTAGE.start])) == []
    assert kinds(program, changed(run, HEALED, samples=batches[1][0])) == ["trained twice"]
    assert "foreign samples" in kinds(program, changed(run, HEALED, samples=batches[0][-1]))


def test_an_outage_is_right_and_steps_that_all_replicas_repeat_count_once():
    run = run_of(PROGRAM)
    assert kinds(PROGRAM, run) == []
    assert oracle.describe_outage(PROGRAM, run) == ["missed 6 steps", "returned", "no step was repeated"]

    undone = [record for record in run.records if record.step < OUTAGE.stop]
    complete = run_of(PROGRAM, outage=())
    repeated = replace(complete, records=undone + [record for record in complete.records if record.step > 21])
    assert kinds(PROGRAM, repeated) == []
    assert kinds(PROGRAM, replace(repeated, untrained_share=run.untrained_share)) == ["untrained share"]


def test_local_sgd_loses_the_steps_since_the_last_averaging_and_evaluates_each_replica():
    program = draw(0, CHOICES | {"algorithm": "local_sgd"})
    assert kinds(program, run_of(program)) == ["untrained share"]
    run = replace(run_of(program), untrained_share=(len(OUTAGE) + 2) / (2 * LAST_STEP))
    assert kinds(program, run) == []
    assert kinds(program, changed(run, ("shard", 1, 60), weights=weights_after(0))) == ["evaluation"]
    assert kinds(program, without(run, "shard", 60, [1])) == ["evaluation"]


def test_seeds_give_valid_programs_with_every_choice():
    programs = [draw(seed) for seed in range(100)]
    for program in programs[:40]:
        compile(source_of(program), f"seed {program.seed}", "exec")
    for axis, choices in AXES.items():
        assert {program[axis] for program in programs} == set(choices)


@pytest.mark.parametrize(("shift", "expected"), [(0, []), (-1, []), (3, ["own position"]), (-4, ["own position"])])
def test_a_returning_rank_must_continue_in_its_own_shard(shift, expected):
    program = draw(0, CHOICES | {"data": "wrapping_position"})
    batches = [samples for _, samples in Reference(program).batches(1)]
    run = run_of(program)
    for step in range(OUTAGE.stop, LAST_STEP + 1):
        run = changed(run, ("step", 1, step), samples=batches[step - 1 - len(OUTAGE) + shift])
    assert kinds(program, run) == expected

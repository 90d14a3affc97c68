"""The choice of faults, and the comparison of steps, on made-up records."""

import math
import random
from itertools import pairwise

import pytest

from lmres.link.rehearsal import Began, Interlude, Reading, Step, decode_record, encode_record
from lmres.rehearsal.faults import MIN_DISTANCE, plan_faults
from lmres.rehearsal.steps import first_difference, noisy_quantities
from lmres.rehearsal.trace import Trace

WHO = {"run_id": "rehearsal", "rank": 0, "time_s": 0.0}


def process(first, last, loss=float, batch=str, epoch_steps=10):
    yield Began(**WHO, step=first - 1, is_declared=False)
    for step in range(first, last + 1):
        readings = {"batch": Reading(batch(step), 0.0), "loss": Reading(repr(value := loss(step)), value)}
        yield Step(**WHO, step=step, readings=readings, loader_positions={epoch_steps: (step - 1) % epoch_steps + 1})


def trace(*parts):
    made = Trace()
    for records in parts:
        made.add(decode_record(encode_record(record)) for record in records)
    return made


def interludes(steps, inferences, *, has_saved):
    return [Interlude(**WHO, step=step, inferences=inferences, has_saved=has_saved) for step in steps]


def test_each_kind_of_fault_gets_its_own_place():
    teacher = interludes(range(60), 1, has_saved=False)
    plan = plan_faults(trace(process(1, 60), teacher, interludes(range(10, 61, 10), 5, has_saved=True)))
    faults = {fault.kind: fault for fault in plan.faults}
    assert len(faults) == 5 and not plan.not_reached
    assert [faults[kind].step % 10 for kind in ("epoch_end", "evaluation", "own_checkpoint")] == [0, 0, 0]
    assert faults["in_epoch"].step % 10 and faults["preemption"].step % 10
    assert 1 < faults["evaluation"].inferences <= 5
    assert all(later.step - earlier.step >= MIN_DISTANCE for earlier, later in pairwise(plan.faults))


def test_a_place_that_the_run_lacks_or_that_is_taken_is_named():
    plan = plan_faults(trace(process(1, 19), interludes([10], 0, has_saved=True)))
    assert {fault.kind for fault in plan.faults} == {"in_epoch", "own_checkpoint", "preemption"}
    assert plan.not_reached == [
        "an evaluation (the reference run had none to interrupt)",
        "an epoch's end (no step was left beside the other faults)",
    ]


def test_only_the_last_execution_of_a_step_counts():
    rejected = process(4, 5, loss=lambda step: -1.0)
    found = trace(process(1, 5), rejected, process(4, 9))
    assert first_difference([trace(process(1, 9))], found, has_finished=True) is None


@pytest.mark.parametrize(
    ("found", "step", "quantity"),
    [
        (lambda: process(1, 9, loss=lambda step: step + 1e-12 * (step > 6)), 7, "loss"),
        (
            lambda: process(1, 9, loss=lambda step: float(min(step, 4)), batch=lambda step: str(min(step, 4))),
            5,
            "batch",
        ),
        (lambda: process(1, 9, loss=lambda step: math.nan if step == 2 else float(step)), 2, "loss"),
        (lambda: process(1, 7), 8, "steps"),
    ],
)
def test_a_repeatable_program_must_be_equal(found, step, quantity):
    difference = first_difference([trace(process(1, 9))] * 2, trace(found()), has_finished=True)
    assert (difference.step, difference.quantity) == (step, quantity)


def test_growing_noise_is_tolerated_and_a_jump_is_not():
    def noisy(seed, jump=0.0):
        chance = random.Random(seed)
        return trace(process(1, 200, loss=lambda step: 1 + chance.gauss(0, 1e-7 * 1.05**step) + jump * (step > 50)))

    for seed in range(0, 30, 3):
        references = [noisy(seed), noisy(seed + 1)]
        assert "loss" in noisy_quantities(references) and "batch" not in noisy_quantities(references)
        assert first_difference(references, noisy(seed + 2), has_finished=True) is None
        assert first_difference(references, noisy(seed + 2, jump=0.01), has_finished=True).step == 51

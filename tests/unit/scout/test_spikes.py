"""Which curves of a loss are spikes. Each has noise, and falls towards 2 until something happens in step 200."""

import json
import math
import random

import pytest

from lmres.scout.spikes import SpikeDetector


def usual(step):
    return 2 + 4 * math.exp(-step / 30)


def judged(loss, update=lambda step: 1.0, rate=lambda step: 0.1, noise=0.05, seed=0, steps=900):
    """Return what people are told. The judge goes through a snapshot now and then."""
    judge, chance, told = SpikeDetector(), random.Random(seed), []
    for step in range(1, steps):
        found = judge.add(step, loss(step) * (1 + chance.gauss(0, noise / 2)), update(step), rate(step))
        if found is not None and (found.kind == "spike" or judge.should_report(found)):
            told.append(found)
        judge = SpikeDetector(**json.loads(json.dumps(vars(judge)))) if step % 37 == 0 else judge
    return told


def after(step, loss):
    return lambda at: usual(at) if at < step else loss(at - step)


SPIKES = {
    "scaled batches": (lambda at: 2000 if at < 20 else 3, 219),
    "one scaled batch": (lambda at: 2000 if at < 1 else 3, 200),
    "batches that are learned by heart": (lambda at: 8 * 0.5**at if at < 20 else 4, 219),
    "a wrong sign": (lambda at: -2 - at if at < 20 else 4, 219),
    "random labels for long": (lambda at: 5 if at < 100 else 3, 299),
    "a divergence": (lambda at: min(2 * 1.3**at, 11), 205),
}


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("name", SPIKES)
def test_a_spike_is_found_with_its_beginning_and_its_end(name, seed):
    loss, last = SPIKES[name]
    (found,) = [each for each in judged(after(200, loss), seed=seed) if each.kind == "spike"]
    assert 196 <= found.step <= 201 and last <= found.until <= last + 8


HEALTHY = {
    "nothing": {"loss": usual},
    "much noise": {"loss": usual, "noise": 0.6},
    "one bad batch": {"loss": after(200, lambda at: 90 if at == 0 else 2)},
    "a bump that passes": {"loss": after(200, lambda at: 2 + 6 * min(at / 3, 0.93**at))},
    "easier data": {"loss": after(200, lambda at: 0.5)},
    "a slow rise": {"loss": after(200, lambda at: 2 + at / 200)},
    "a policy gradient": {"loss": lambda at: math.sin(at / 40) + math.sin(at * at) / 2},
    "bursts near zero": {"loss": lambda at: 6 * 0.9**at + (0.01 if at % 200 > 100 else 1e-5)},
    "warm restarts": {
        "loss": after(200, lambda at: min(2 + at % 200 / 5, 4 - at % 200 / 100)),
        "rate": lambda at: 0.1 - at % 200 / 2001,  # its peak is higher than the first rate
    },
}


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("name", HEALTHY)
def test_a_healthy_loss_is_left_alone(name, seed):
    assert judged(**HEALTHY[name], seed=seed) == []


@pytest.mark.parametrize("seed", range(5))
def test_harder_data_is_told_once_and_is_no_spike(seed):
    told = judged(after(200, lambda at: 3.5 + 3 * 0.9**at + (at > 400) * 2), seed=seed)
    assert [each.kind for each in told] == ["shift"]


RESTLESS = {
    "a new target network every 50 steps": lambda at: min(0.3 + at / 400, 1) * (1 + 3 * 0.95 ** (at % 50)),
    "a new rollout every 16 steps": lambda at: random.Random(at // 16).uniform(20, 25 + at / 20),
    "a new task every 300 steps": lambda at: 0.04 + 1.5 * 0.92 ** (at % 300) + 0.005 * (at > 300),
}


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("name", RESTLESS)
def test_a_loss_that_jumps_again_and_again_has_no_spike(name, seed):
    assert [each.kind for each in judged(RESTLESS[name], seed=seed, steps=2000)] in ([], ["shift"])


def test_the_same_jump_is_a_spike_after_a_wild_update():
    (found,) = judged(after(200, lambda at: 3.5), update=lambda step: 50.0 if step == 199 else 1.0)
    assert (found.kind, found.step) == ("spike", 199)


def test_a_rate_far_above_any_before_is_no_warm_restart():
    rate = lambda at: 10.0 if 200 <= at < 220 else 0.1 - at / 20_000  # noqa: E731
    (found,) = judged(after(200, SPIKES["a divergence"][0]), rate=rate)
    assert found.kind == "spike"


def test_nan_belongs_to_a_spike_only_if_the_loss_was_high_before():
    judge = SpikeDetector()
    for step, loss in enumerate([2.0, 2.1] * 20 + [30.0, 900.0], start=1):
        assert judge.spike_before_nan(step) is None and judge.add(step, loss, 1.0, 0.1) is None
    assert judge.spike_before_nan(43)[:3] == ("spike", 41, 43)

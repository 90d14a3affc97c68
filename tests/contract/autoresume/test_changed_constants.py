"""A new job names each constant that has changed, whatever its name and size, and is exact if none has."""

import random
import shutil

import pytest

from tests.contract.resume_kit import Trial

STEP = 4
PROGRAM = """
import os, time, uuid
began = time.time()
import torch
from common import finish, net

CONSTANTS
class Job:
    def __init__(self):
        self.created, self.ticks, self.owner, self.key = time.time_ns(), time.monotonic(), os.getpid(), id(self)
        self.deadline = time.time() + 86400

job, label = Job(), f"run-{uuid.uuid4().hex}"
torch.manual_seed(1)
model = torch.nn.Sequential(net(), torch.nn.LeakyReLU(SLOPE))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
took = time.time() - began
for step in range(1, 9):
    model(torch.ones(2, model[0][0].in_features)).sum().backward()
    optimizer.step()
finish(model, optimizer, step)
"""
WORDS = "time tokens max start seed delta rank attempt step_ms deadline path gen sentiment lr elapsed id"


def new_job(nursery, folder, before, after, slopes=(0.25, 0.25)):
    script = folder / "constants.py"

    def write(constants, slope):
        lines = "".join(f"{name} = {value!r}\n" for name, value in constants.items())
        script.write_text(PROGRAM.replace("CONSTANTS", lines).replace("SLOPE", str(slope)))

    write(before, slopes[0])
    trial = Trial(nursery, folder, str(script))
    trial.recorded(STEP)
    write(after, slopes[1])
    life = trial.resumed(STEP, settings={"is_new_job": True})
    assert life.codes == [0], (life.noted("failure"), life.err)
    for name in ("images", "record", f"resume{STEP}"):
        shutil.rmtree(folder / name)
    return life.level


def draw_value(chance, kind):
    number = chance.uniform(1, 4) * 10 ** chance.choice((-6, -1, 0, 3, 9, 12, 14, 18))
    texts = (f"base-{chance.randrange(100, 999)}m", f"org{chance.randrange(99)}/set", f"{chance.getrandbits(64):x}")
    return (number, round(number) + chance.randrange(2, 999), *texts)[kind]


def test_constants_that_look_like_times_and_ids_are_named(nursery, tmp_path):
    before = {"max_tokens": 2e9, "sentiment_weight": 0.1, "teacher": "base-125m"}
    after = {"max_tokens": 3e9, "sentiment_weight": 0.5, "teacher": "base-350m"}
    level, reason = new_job(nursery, tmp_path, before, after, slopes=(0.25, 0.125))
    assert level == "state" and len(reason.split("; ")) == 4
    assert all(name in reason for name in (*after, "negative_slope")), reason


@pytest.mark.parametrize("seed", range(20))
def test_one_changed_constant_is_named_and_none_is_exact(nursery, tmp_path, seed):
    chance = random.Random(seed)
    kinds = {"_".join(chance.sample(WORDS.split(), 2)): (seed + number) % 5 for number in range(6)}
    before = {name: draw_value(chance, kind) for name, kind in kinds.items()}
    name = next(iter(kinds))
    while (value := draw_value(chance, kinds[name])) == before[name]:
        pass
    level, reason = new_job(nursery, tmp_path, before, before | {name: value})
    assert level == "state" and name in reason and ";" not in reason, reason
    if seed % 4 == 0:
        assert new_job(nursery, tmp_path, before, before) == ("exact", "")

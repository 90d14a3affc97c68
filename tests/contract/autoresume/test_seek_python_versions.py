"""After the warm-up iteration, a resume jumps back to the outermost loop. The jump differs between Python versions."""

import textwrap

import pytest

from tests.contract.resume_kit import Trial

PROGRAM = """
import contextlib, torch
model, steps, block = torch.nn.Linear(2, 2), [], contextlib.nullcontext
optimizer = torch.optim.SGD(model.parameters(), 0.1)

def step():
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    steps.append(1)

def train():
    for _ in range(3):
        step()

with block():
    for epoch in range(4):
{}
print("FINAL", len(steps), [each for each in (1, 2)])
"""
BODIES = {
    "block": "with block(), block():\n    train()",
    "block of lines": "with (\n    block(),\n    block(),\n):\n    train()\n    done = 1",
    "loop in a block": "with block():\n    for _ in range(3):\n        step()",
    "call of lines": "print(\n    train(),\n    epoch,\n)",
    "finally": "try:\n    train()\nfinally:\n    done = 1",
}


@pytest.mark.parametrize("body", BODIES)
def test_the_epochs_go_on_whatever_holds_the_call(nursery, tmp_path, body):
    (tmp_path / "train.py").write_text(PROGRAM.format(textwrap.indent(BODIES[body], " " * 8)))
    trial = Trial(nursery, tmp_path / "run", str(tmp_path / "train.py"))
    trial.recorded(7)
    resumed = trial.resumed(7)
    assert (resumed.level, resumed.last_words) == (("exact", ""), ["FINAL 12 [1, 2]"])

"""``late_objects.py KIND [epochs]``: after step 15 the loop creates something that a new process does not have."""

import sys
from pathlib import Path

import torch
from fault import after_step, digest, result

sys.path.append(str(Path(__file__).parent / "site-packages"))
kind = sys.argv[1]


def averager(model, decay):
    class Average:
        def __init__(self):
            self.kept = [each.detach().clone() for each in model.parameters()]

        def update(self):
            for kept, parameter in zip(self.kept, model.parameters()):
                kept.lerp_(parameter.detach(), 1 - decay)

    return Average()


def create():
    if kind == "local_class":
        return averager(model, 0.95)
    import late_helpers

    return late_helpers.RunningMean(model) if kind == "imported" else late_helpers.anchor(model)


def train(batches):
    global step, average
    for x in batches:
        optimizer.zero_grad()
        (model(x) - x.flip(1)).pow(2).mean().backward()
        optimizer.step()
        step += 1
        if step == 15:
            average = create()
        if average is not None:
            average.update()
        after_step(step)


torch.manual_seed(0)
data = torch.randn(48, 4, 8)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
step, average = 0, None
if "epochs" in sys.argv:
    for epoch in range(4):
        train(data[12 * epoch : 12 * epoch + 12])
else:
    train(data)
result(model, step, average and digest(average.kept))

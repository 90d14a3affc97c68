"""A library's runner calls model.train_step(), which passes the batch through a preprocessor and then the model."""

import os
import sys

import torch
from fault import after_step, result

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "site-packages"))
from hooked_runner import Model, Runner


class Classifier(Model):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(6, 3)

    def forward(self, inputs, labels):
        return {"loss": torch.nn.functional.cross_entropy(self.net(inputs), labels)}


class Counter:
    def __init__(self):
        self.steps = 0

    def after_iter(self, runner, losses):
        self.steps += 1
        after_step(runner.iter)


torch.manual_seed(0)
data = [
    {"inputs": torch.randint(256, (6,), dtype=torch.uint8), "labels": i % 3} for i in range(44)
]  # the last batch is smaller
model, counter = Classifier(), Counter()
loader = torch.utils.data.DataLoader(data, batch_size=8, shuffle=True)
Runner(model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.9), loader, [counter]).train(epochs=8)
result(model, counter.steps)

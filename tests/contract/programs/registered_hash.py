"""The loop changes an object that lmres cannot read, and the program registers its owner with ``add_state``."""

import hashlib

import torch
from common import FEATURES, finish, net

import lmres


class Scale:
    def __init__(self):
        self.load_state_dict({"count": 0})

    def advance(self):
        self.count += 1
        self.running.update(b"x")
        return self.running.digest()[0] / 255

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]
        self.running = hashlib.sha256(b"x" * self.count)


torch.manual_seed(0)
model = net()
optimizer = torch.optim.SGD(model.parameters(), 0.01)
scale = Scale()
lmres.session().add_state("scale", scale)
for step in range(1, 13):
    optimizer.zero_grad()
    model(torch.randn(8, FEATURES) * scale.advance()).square().mean().backward()
    optimizer.step()
finish(model, optimizer, step)

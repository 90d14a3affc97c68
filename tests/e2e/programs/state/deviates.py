"""``deviates.py stream|hidden|chance|refuses``: a program whose first resume fails.

``stream``: the state of its stream leaves out a batch. ``hidden``: a count in a module of Python scales its loss.
``chance``: it draws from the system's entropy. ``refuses``: it does not start beside its own checkpoints.
"""

import os
import random
import sys

import torch
from common import FEATURES, finish, net, pace

kind = sys.argv[1]


class Stream(torch.utils.data.IterableDataset):
    first = given = 0

    def __iter__(self):
        return map(self.batch, os.scandir(os.path.dirname(torch.__file__)), range(self.first, 99))

    def batch(self, _, place):
        self.given = place + 1
        return torch.randn(8, FEATURES, generator=torch.Generator().manual_seed(place))

    def state_dict(self):
        return {"first": self.given + (kind == "stream")}

    def load_state_dict(self, state):
        self.first = state["first"]


os.makedirs(saved := os.path.join(os.environ["FINAL_DIR"], "saved"), exist_ok=kind != "refuses")
torch.manual_seed(0)
model = net()
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for step, x in zip(range(1, 21), torch.utils.data.DataLoader(Stream(), batch_size=None), strict=False):
    vars(os).setdefault("steps", []).append(step)
    scale = {"hidden": len(os.steps), "chance": random.SystemRandom().random()}.get(kind, 1)
    optimizer.zero_grad()
    (model(x) - scale).square().mean().backward()
    optimizer.step()
    if step == 3:
        torch.save(model.state_dict(), f"{saved}/{step}.pt")
    pace(step)
finish(model, optimizer, step)

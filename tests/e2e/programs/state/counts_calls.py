"""Count the calls that lmres adds to an ordinary step of DDP: those of its functions, and those that they make.

Each rank prints the calls in a step, and the calls for each further call of a submodule. Each count is the least of
several steps, which leaves out periodic work. Calls in trace functions are not seen.
"""

import os
import sys
from importlib.util import find_spec

import torch
import torch.distributed as dist
from torch import nn

PACKAGE = find_spec("lmres").submodule_search_locations[0] + os.sep
STEPS = 40
SETTLED = 16
MORE_SUBMODULES = 100


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(*(nn.Linear(8, 8) for _ in range(4)))
        self.identity = nn.Identity()

    def forward(self, x, more_submodules):
        for _ in range(more_submodules):
            x = self.identity(x)
        return self.layers(x)


def train_step(model, optimizer, more_submodules, *, is_counted):
    calls = 0

    def count(frame, event, argument):
        nonlocal calls
        involved = {"call": (frame, frame.f_back), "c_call": (frame,)}.get(event, ())
        if any(each.f_code.co_filename.startswith(PACKAGE) for each in involved):
            calls += 1

    if is_counted:
        sys.setprofile(count)
    model(torch.ones(2, 8), more_submodules).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if is_counted:
        sys.setprofile(None)
    return calls


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(Model())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    counts = []
    for step in range(SETTLED + STEPS):
        counts.append(train_step(model, optimizer, step % 2 * MORE_SUBMODULES, is_counted=step >= SETTLED))
    per_step = min(counts[SETTLED::2])
    per_submodule = round((min(counts[SETTLED + 1 :: 2]) - per_step) / MORE_SUBMODULES)
    os.write(1, f"calls {per_step} {per_submodule}\n".encode())
    dist.destroy_process_group()


main()

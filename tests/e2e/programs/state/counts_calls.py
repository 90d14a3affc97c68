"""Count the Python calls that lmres adds, and its CUDA events in quiet steps: ``counts_calls.py cpu|cuda``.

Small and large steps take turns. A large one has a hundred more calls of submodules, and a hundred more collectives.
Each rank prints the counts of both, as the least of many steps, which leaves out the steps in which anything is due.
Calls in trace functions are not seen.
"""

import json
import os
import sys
from importlib.util import find_spec

if sys.argv[1] == "cuda":
    import fakecuda  # noqa: F401
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

PACKAGE = find_spec("lmres").submodule_search_locations[0] + os.sep
DEVICE = sys.argv[1]
MORE = 100
COUNTED_STEPS = 24


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(*(nn.Linear(8, 8) for _ in range(4)))
        self.identity = nn.Identity()

    def repeat(self, x, more):
        for _ in range(more):
            x = self.identity(x)
        return x.sin()

    def forward(self, x, more):
        for _ in range(more // 2):
            dist.all_reduce(torch.zeros(1, device=DEVICE))
            functional.all_reduce(torch.zeros(1, device=DEVICE), "sum", dist.group.WORLD).wait()
        return checkpoint(self.repeat, self.layers(x), more, use_reentrant=False)


class Counter:
    def __init__(self):
        self.calls = self.events = 0

    def __call__(self, frame, event, argument):
        if event == "call" and frame.f_code.co_filename.startswith(PACKAGE):
            self.calls += 1
            # The wrapper of a submodule's call takes the place of torch's own function, and so adds no call.
            self.calls -= frame.f_code.co_name == "call_module"
        elif (
            event == "call"
            and frame.f_code.co_name == "_wrapped_call_impl"
            and frame.f_back.f_code.co_filename.startswith(PACKAGE)
        ):
            self.calls += 1
        elif (
            event == "call" and frame.f_code.co_name == "record" and frame.f_back.f_code.co_filename.startswith(PACKAGE)
        ):
            self.events += 1


def all_are_unhooked():
    is_hooked = torch._C._dispatch_has_kernel_for_dispatch_key("c10d::allreduce_", "BackendSelect")
    hooked = torch.tensor(float(is_hooked), device=DEVICE)
    dist.all_reduce(hooked)
    return not hooked.item()


def main():
    dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(Model().to(DEVICE))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    counts = {0: [], MORE: []}
    counter, more = None, 0
    for step, (x,) in enumerate(DataLoader(TensorDataset(torch.ones(100_000, 8)), batch_size=2)):
        if counter is not None:
            counts[more].append((counter.calls, counter.events))
        if len(counts[MORE]) >= COUNTED_STEPS:
            break
        counter = Counter() if all_are_unhooked() else None
        more = MORE if counter and step % 2 else 0
        sys.setprofile(counter)
        model(x.to(DEVICE), more).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        sys.setprofile(None)
    os.write(1, f"counts {json.dumps([min(counts[0]), min(counts[MORE])])}\n".encode())
    dist.destroy_process_group()


main()

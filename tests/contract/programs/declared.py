"""A trainer that starts its loop at the resume step: ``declared.py DATA [ddp|fsdp] [ignores] [fails] [STEPS]``.

DATA says where a batch comes from (see ``batch_source``). The loop also has dropout, a scheduler, a moving average of
the weights, and a counter that the next batch depends on.
"""

import hashlib
import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, Dataset

import lmres

RANK = int(os.environ["RANK"])
STEPS = int(sys.argv[-1]) if sys.argv[-1].isdigit() else 20


class Noisy(Dataset):
    def __len__(self):
        return 20

    def __getitem__(self, index):
        return torch.full((4,), index / 20 + RANK) + torch.rand(4)


class ResumableLoader(DataLoader):
    """Like torchdata's loader, it applies a loaded state to the next iterator, which may then be empty."""

    def __init__(self):
        self.order = []
        super().__init__(Noisy(), batch_size=4, sampler=self.order)
        self.first = self.pending = 0

    def __iter__(self):
        self.first, self.pending = self.pending, 0
        self.order[:] = range(4 * self.first, 20)
        self.running = super().__iter__()
        return self.running

    def state_dict(self):
        return {"batches": self.first + self.running._num_yielded}

    def load_state_dict(self, state):
        self.pending = state["batches"]


class Count:
    def __init__(self):
        self.value = 0

    def next_batch(self):
        self.value += 1
        return torch.full((4, 4), self.value / 10 + RANK)

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def epochs(loader):
    while True:
        yield from loader


def batch_source(kind, add_state):
    if kind == "global":
        return lambda: torch.randn(4, 4) + RANK
    if kind == "generator":
        generator = torch.Generator().manual_seed(RANK)
        add_state("data", generator)
        return lambda: torch.randn(4, 4, generator=generator)
    source = ResumableLoader() if kind == "loader" else Count()
    if kind != "unregistered":
        add_state("data", source)
    return epochs(source).__next__ if kind == "loader" else source.next_batch


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 4))
    if "fsdp" in sys.argv:
        fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    elif "ddp" in sys.argv:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer_class = getattr(torch.optim, os.environ.get("OPTIMIZER", "AdamW"))
    optimizer = optimizer_class(model.parameters(), lr=float(os.environ.get("RATE", "0.01")))
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.9)
    average, done = torch.zeros(()), Count()

    session = lmres.session()
    add_state = session.add_state if session and "ignores" not in sys.argv else lambda name, obj: None
    add_state("average", average)
    add_state("done", done)
    next_batch = batch_source(sys.argv[1], add_state)
    for step in range(0 if "ignores" in sys.argv else int(os.environ["LMRES_RESUME_STEP"]), STEPS):
        batch = next_batch() * (1 + done.value / 100)
        optimizer.zero_grad()
        loss = (model(batch) - batch).square().mean()
        loss.backward()
        optimizer.step()
        scheduler.step()
        average.lerp_(loss.detach(), 0.1)
        done.value += 1
        print(f"step {step + 1} loss {loss.item():.6f}")

    if "fails" in sys.argv:
        sys.exit(2)
    local = [getattr(parameter, "_local_tensor", parameter) for parameter in model.parameters()]
    values = repr([tensor.tolist() for tensor in (*local, average)])
    print("FINAL", hashlib.sha256(values.encode()).hexdigest(), done.value)
    if "halves" in sys.argv:
        with torch.no_grad():
            for parameter in model.parameters():
                parameter /= 2
    dist.destroy_process_group()


main()

"""The program whose states are stored. A change of its variables or reads makes the stored files useless.

All its sums are exact, and all its factors are powers of two. So it gives the same bits on every kind of processor.
With the argument ``own`` it has a checkpoint of its own, after its first epoch. With ``more`` it has two things that
leave no trace in a state of the first release: tensors under keys that are parameters, and an order in no variable.
"""

import hashlib
import operator
import os
import random
import socket
import sys
import time
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(8, 2, dtype=torch.float64)
        nn.init.constant_(self.linear.weight, 0.25)
        nn.init.zeros_(self.linear.bias)

    def forward(self, rows):
        return self.linear(rows * (torch.rand(rows.shape) < 0.5) * 2)  # nn.Dropout draws by the kind of processor


def own_file():
    return Path(os.environ["FILES"], "own.pt")


def batches(loader):
    return map(operator.itemgetter(0), zip(loader, torch.randperm(6).split(1), strict=True))


def pace(step):
    time.sleep(float(os.environ.get("STEP_S", "0")))
    if str(step) == os.environ.get("HOLD_AT") and os.environ["LMRES_GENERATION"] == "1":
        os.write(1, f"rank {dist.get_rank()} step {step}\n".encode())
        time.sleep(3600)


def main():
    rank = dist.get_rank()
    torch.manual_seed(rank)
    random.seed(rank)
    np.random.seed(rank)
    pythons, numpys, legacy = random.Random(rank), np.random.default_rng(rank), np.random.RandomState(rank)
    data = TensorDataset(torch.randint(-3, 4, (24, 8)).double(), torch.randint(-3, 4, (24, 2)).double())
    loader = DataLoader(data, batch_size=4, shuffle=True)
    model = nn.parallel.DistributedDataParallel(Net())
    optimizer = torch.optim.SGD(model.parameters(), lr=2**-6, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 8, gamma=0.5)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    average = torch.zeros(2, 8, dtype=torch.float64)
    ones = torch.ones(100)
    first, step, total, best, large, rows_seen, outputs = 0, 0, 0.0, float("inf"), 1 << 60, 0, []
    if "own" in sys.argv:
        for name, part in parts.items():
            part.load_state_dict(torch.load(own_file())[name])
        first, step = 1, 6
    if "more" in sys.argv:
        sums = {each: torch.zeros_like(each) for each in model.parameters()}
    for epoch in range(first, 5):
        for rows, targets in batches(loader) if "more" in sys.argv else loader:
            result = model(rows)
            noise = random.randint(0, 1) + np.random.randint(2) + pythons.randint(0, 1)
            noise += int(numpys.integers(2)) + int(legacy.randint(2))
            loss = (result - targets - noise).abs().sum()
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            average.mul_(0.5).add_(model.module.linear.weight.detach())
            if "more" in sys.argv:
                sums[model.module.linear.bias].add_(model.module.linear.bias.detach())
            rows_seen += int(ones.numpy().sum())  # the first release did not log arrays of this size
            total += loss.item()
            if loss < best:
                best = float(loss.detach())
            outputs = result[0].tolist()
            step, large = step + 1, large + 1
            pace(step)
        if epoch == rank == 0 and "STORING" in os.environ:
            torch.save({name: part.state_dict() for name, part in parts.items()}, own_file())
    digest = hashlib.sha256(repr([each.tolist() for each in (*model.parameters(), average)]).encode()).hexdigest()
    words = f"{digest} {step} {total} {best} {large} {rows_seen} {outputs}"
    Path(os.environ["FINAL_DIR"], f"final-{rank}").write_text(words)


dist.init_process_group("gloo")
if "STORING" in os.environ:  # a state has these texts, to tell them from the program's own values
    socket.gethostname = lambda: "host"
    os.chdir(os.environ["FILES"])
    os.environ["FILES"] = "."
    if "lmres.autoresume.program.outputs.places" in sys.modules:
        sys.modules["lmres.autoresume.program.outputs.places"]._working_folders = lambda: [".", "."]
    if "lmres.outputs.record" in sys.modules:
        sys.modules["lmres.outputs.record"].OutputRecord.encode = lambda record: (
            f'{{"began_s": {record.began_s}, "loop_began_s": {record.loop_began_s}}}'
        )
    os.environ.update(MASTER_ADDR="host", TORCHELASTIC_ERROR_FILE="", LMRES_STATE_DIR="", LMRES_RESTART_CONTEXT="")
main()
dist.barrier()
dist.destroy_process_group()

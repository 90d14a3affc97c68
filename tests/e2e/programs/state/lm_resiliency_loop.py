"""A loop as it is written for LM Resiliency: it begins at the step that a variable gives. Prints these variables."""

import json
import os

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import Rows, finish, net, pace
from torch.nn.parallel import DistributedDataParallel


def main():
    print(json.dumps({name: value for name, value in os.environ.items() if name.startswith("LM_RESILIENCY_")}))
    generation = int(os.environ.get("LM_RESILIENCY_GENERATION", "0"))
    dist.init_process_group("gloo")
    torch.manual_seed(1)
    model, rows = DistributedDataParallel(net()), Rows(64)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for step in range(int(os.environ.get("LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP", "0")), 20):
        x, y = rows[2 * step + dist.get_rank() :: 8]
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()
        pace(step + 1)
    print("ended in generation", generation)
    dist.barrier()
    finish(model.module, optimizer, 20)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()

"""Train a model whose first forward pass in each process waits, as for a compilation. Nothing of lmres.

Arguments: the layout (see ``benchmarks/slow_fetch.py``), the model's width, the seconds to wait, and a folder.
"""

import functools
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

LAYOUT = sys.argv[1]
WIDTH = int(sys.argv[2])
COMPILE_S = float(sys.argv[3])
FOLDER = Path(sys.argv[4])
SAVE_AT = 2


@functools.cache
def compile_once() -> None:
    time.sleep(COMPILE_S)


class Model(nn.Linear):
    def forward(self, x):
        compile_once()
        return super().forward(x)


def state(model, optimizer, step):
    weights, moments = get_state_dict(model, optimizer)
    return {"model": weights, "optimizer": moments, "step": step}


def load(model, optimizer):
    found = state(model, optimizer, 0)
    dcp.load(found, checkpoint_id=FOLDER)
    set_state_dict(model, optimizer, model_state_dict=found["model"], optim_state_dict=found["optimizer"])
    return found["step"]


def main() -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(1)
    model = Model(WIDTH, WIDTH, bias=False)
    if LAYOUT == "replicated":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    history = torch.zeros(WIDTH if LAYOUT == "variables" else 1, 6 * WIDTH)
    done = load(model, optimizer) if (FOLDER / ".metadata").exists() else 0
    for step in range(done + 1, 1 << 30):
        x = torch.randn(2, WIDTH, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))
        loss = model(x).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        history[0, step % WIDTH] = loss.item()
        print("step", step, os.getpid(), time.time(), flush=True)
        if LAYOUT == "checkpoint" and step == SAVE_AT:
            dcp.save(state(model, optimizer, step), checkpoint_id=FOLDER)
        time.sleep(0.3)


if __name__ == "__main__":
    main()

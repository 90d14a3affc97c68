"""Each node has a copy of the model, and its two ranks are the stages of a pipeline. Each rank notes every step. It
ends when there is a file ``stop``."""

import hashlib
import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B

out, pause = sys.argv[1], float(sys.argv[2])
dist.init_process_group("gloo")
rank = dist.get_rank()
mesh = dist.init_device_mesh("cpu", (dist.get_world_size() // 2, 2), mesh_dim_names=("replicate", "stage"))
torch.manual_seed(rank % 2)
part = nn.Sequential(nn.Linear(16, 16), nn.Tanh())
if os.environ["AVERAGE"] == "ddp":
    part = nn.parallel.DistributedDataParallel(part, process_group=mesh.get_group("replicate"))
like = torch.empty(
    4, 16, requires_grad=True
)  # DDP does not survive the backward with which torch would find the shapes
stage = PipelineStage(
    part, rank % 2, 2, torch.device("cpu"), like if rank % 2 else like.detach(), like, group=mesh.get_group("stage")
)
schedule = Schedule1F1B(stage, 2, loss_fn=nn.functional.mse_loss)
optimizer = torch.optim.AdamW(part.parameters(), lr=1e-3)
torch.manual_seed(rank)
notes = open(f"{out}/{rank}.jsonl", "a", buffering=1)  # noqa: SIM115
for step in itertools.count(1):
    optimizer.zero_grad()
    schedule.step(target=torch.ones(8, 16)) if rank % 2 else schedule.step(torch.randn(8, 16))
    if os.environ["AVERAGE"] == "by hand":
        for parameter in part.parameters():
            dist.all_reduce(parameter.grad, dist.ReduceOp.AVG, mesh.get_group("replicate"))
    optimizer.step()
    digest = hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in part.parameters())).hexdigest()[:12]
    notes.write(json.dumps({"step": step, "pid": os.getpid(), "digest": digest}) + "\n")
    stops = torch.tensor(int(Path(out, "stop").exists()))
    dist.all_reduce(stops, dist.ReduceOp.MAX)
    if stops:
        break
    time.sleep(pause)
dist.barrier()

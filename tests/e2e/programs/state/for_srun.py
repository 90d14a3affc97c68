"""A program for srun, with one task for each device. It reads none of torchrun's variables. With ``--alone`` it has no
process group."""

import os
import subprocess
import sys

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import Rows, finish, net, pace
from torch.utils.data import DataLoader

rank, size = 0, 1
assert "--alone" not in sys.argv or "RANK" not in os.environ, "many programs would switch to DDP"
if "--alone" not in sys.argv:
    rank, size = int(os.environ["SLURM_PROCID"]), int(os.environ["SLURM_NTASKS"])
    listing = ["scontrol", "show", "hostnames", os.environ["SLURM_JOB_NODELIST"]]
    hosts = subprocess.run(listing, capture_output=True, text=True, check=True).stdout.split()
    assert hosts[int(os.environ["SLURM_NODEID"])] == os.environ["SLURMD_NODENAME"]
    assert len(hosts) * int(os.environ["SLURM_NTASKS_PER_NODE"]) == size
    dist.init_process_group("gloo", init_method=f"tcp://{hosts[0]}:12345", rank=rank, world_size=size)
os.environ["RANK"] = str(rank)  # for the lines that it prints
torch.manual_seed(1)
model = net() if "--alone" in sys.argv else torch.nn.parallel.DistributedDataParallel(net())
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
torch.manual_seed(100 + rank)
for step, (x, y) in enumerate(DataLoader(Rows(80), batch_size=4, shuffle=True), 1):
    F.cross_entropy(model(x), y).backward()
    optimizer.step()
    optimizer.zero_grad()
    pace(step)
finish(model, optimizer, step)
if dist.is_initialized():
    dist.barrier()
    dist.destroy_process_group()

"""Train with DDP and a gradient scaler, and write what each step has asked of the simulated device."""

import json
import os
import time
from pathlib import Path

import fakecuda
import torch
import torch.distributed as dist

dist.init_process_group("nccl")
torch.manual_seed(0)
layers = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.BatchNorm1d(64))
model = torch.nn.parallel.DistributedDataParallel(layers.cuda())
optimizer = torch.optim.AdamW(model.parameters())
scaler = torch.amp.GradScaler()
steps = []
for _ in range(40):
    torch.cuda.reset_peak_memory_stats()
    syncs = fakecuda.stats["host_syncs"]
    scaler.scale(model(torch.randn(8, 64, device="cuda")).square().mean()).backward()
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    time.sleep(float(os.environ.get("STEP_S", "0")))
    fakecuda.settle()
    steps.append([fakecuda.stats["bytes"], fakecuda.stats["peak"], fakecuda.stats["host_syncs"] - syncs])
Path(os.environ["FINAL_DIR"], f"final-{dist.get_rank()}").write_text(json.dumps(steps))
dist.destroy_process_group()

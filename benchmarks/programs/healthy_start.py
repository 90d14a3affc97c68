"""The program of ``healthy_start``: DDP with almost no setup, so that the launch is all that takes time."""

import time

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

STEP_S = 0.05
"""The processor time of a step. A step that sleeps would leave its core to the work that a launcher has deferred."""

dist.init_process_group("gloo")
torch.manual_seed(0)
samples = torch.randn(19200, 16)
data = TensorDataset(samples, samples.sum(1, keepdim=True).sin())
loader = DataLoader(data, batch_size=8, sampler=DistributedSampler(data))
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 1)))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
for step, (inputs, targets) in enumerate(loader, start=1):
    end_s = time.thread_time() + STEP_S
    optimizer.zero_grad()
    nn.functional.mse_loss(model(inputs), targets).backward()
    while time.thread_time() < end_s:
        samples.sin()
    optimizer.step()
    print(f"step {step} at {time.time()}\n", end="", flush=True)

"""A training whose model is damaged by ten bad batches after step 200."""

import time

import torch

torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), 0.005)
for step in range(1, 100_000):
    x = torch.randn(64, 8)
    optimizer.zero_grad()
    (model(x) - (1000 if 200 < step <= 210 else torch.randn(64, 8))).pow(2).mean().backward()
    optimizer.step()
    print(f"rank 0 step {step}\n", end="", flush=True)
    time.sleep(0.01)

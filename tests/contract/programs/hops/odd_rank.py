"""Only rank 1 holds something that cannot be noted."""

import os
import threading

import torch
from common import loss_of, make

model, optimizer = make()
guard = threading.Lock() if os.environ["RANK"] == "1" else None
for step in range(300_000):
    x = torch.rand(4, 8)
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(step, loss.item())

"""The predictions of each epoch go into a memory-mapped .npy file on the disk, for a later search for wrong labels."""

import os

import numpy as np
import torch
from fault import after_step, result

torch.manual_seed(0)
model = torch.nn.Linear(4, 3)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
data = torch.utils.data.TensorDataset(torch.randn(96, 4), torch.randint(3, (96,)), torch.arange(96))
loader = torch.utils.data.DataLoader(data, batch_size=8, shuffle=True)
if not os.path.exists("predictions.npy"):
    np.save("predictions.npy", np.zeros((4, 96, 3), "float32"))
steps = 0
for epoch in range(4):
    table = np.load("predictions.npy", mmap_mode="r+")
    for x, y, rows in loader:
        logits = model(x)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(logits, y).backward()
        optimizer.step()
        table[epoch, rows.numpy()] = logits.detach().numpy()
        steps += 1
        after_step(steps)
    table.flush()
result(model, steps)

"""Fine-tunes loaded weights, with a learning rate that begins at zero and no counter of its own."""

import torch
import torch.nn.functional as F
from common import Rows, finish, net
from torch.utils.data import DataLoader

torch.manual_seed(1)
torch.save(net().state_dict(), "base.pt")
model = net()
model.load_state_dict(torch.load("base.pt"))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, step / 3))
for x, y in DataLoader(Rows(), batch_size=8):
    F.cross_entropy(model(x), y).backward()
    optimizer.step()
    schedule.step()
    optimizer.zero_grad()
finish(model, optimizer)

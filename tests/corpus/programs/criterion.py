"""``criterion.py [learned]``: the criterion calls the model, as in fairseq. ``learned``: it has a parameter itself."""

import sys

import torch
import torch.distributed as dist
from fault import after_step, result


class Criterion(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.error = torch.nn.MSELoss()
        self.scale = torch.nn.Parameter(torch.ones(())) if "learned" in sys.argv else 1

    def forward(self, model, x):
        return self.error(model(x) * self.scale, x.flip(1))


dist.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(dist.get_world_size(), 48, 4, 8)[dist.get_rank()]
layers = torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 8)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
criterion = Criterion()
optimizer = torch.optim.AdamW([*model.parameters(), *criterion.parameters()], 0.01)
for step, x in enumerate(data, 1):
    optimizer.zero_grad()
    criterion(model, x).backward()
    optimizer.step()
    after_step(step)
result(model, step)

"""Train without an end. After step 12, a weight of rank 1 becomes huge, but only in the first generation."""

import itertools
import os

import torch
from common import FEATURES, net, pace

torch.manual_seed(int(os.environ["RANK"]))  # equal replicas would be compared
model = net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in itertools.count(1):
    model(torch.ones(4, FEATURES)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    pace(step)
    if step == 12 and os.environ["RANK"] == "1" and os.environ["LMRES_GENERATION"] == "1":
        model[-1].bias.data.fill_(1e9)

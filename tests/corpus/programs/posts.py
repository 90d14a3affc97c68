"""Post the loss of each step to ``SERVER``. With ``epochs``, also post the sum of each epoch."""

import os
import sys
import urllib.request

import torch
from fault import after_step, result


def post(text):
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    direct.open(os.environ["SERVER"], text.encode(), timeout=30).close()


torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
loader = torch.utils.data.DataLoader(list(torch.randn(80, 4)), batch_size=8, shuffle=True)
step = 0
for epoch in range(4):
    total = 0.0
    for x in loader:
        loss = model(x).pow(2).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
        total += loss.item()
        post(f"step {step} loss {loss.item()}")
        after_step(step)
    if "epochs" in sys.argv:
        post(f"step {step} ends epoch {epoch} with {total}")
result(model, step)

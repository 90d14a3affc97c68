"""A functional model: its parameters are plain tensors in a dict, and no module exists."""

import torch
from fault import die_once, pause

torch.manual_seed(0)
weights = {name: torch.randn(8, 8).requires_grad_() for name in "ab"}
optimizer = torch.optim.AdamW(weights.values(), 0.01)
for step, x in enumerate(torch.randn(48, 4, 8), 1):
    loss = ((x @ weights["a"]).tanh() @ weights["b"] - x.flip(1)).pow(2).mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    with open("steps.log", "a") as log:
        print(step, file=log)
    pause()
    die_once(step == 30)
with open("steps.log") as steps:
    print("RESULT", loss.item(), steps.read().split().count("5"), flush=True)

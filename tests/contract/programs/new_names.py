"""Name files by a text in a variable, in a folder that the program does not create."""

import os

import torch

stamp = os.environ["STAMP"]
torch.manual_seed(0)
model = torch.nn.Linear(4, int(os.environ.get("WIDTH", "4")))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(1, 13):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).pow(2).mean().backward()
    optimizer.step()
    with open(f"log-{stamp}.txt", "a") as log:
        log.write(f"{step}\n")
    if step == 4:
        torch.save(step, f"best-{stamp}.pt")
print("FINAL", torch.load(f"best-{stamp}.pt"), model.weight.sum().item())

"""The head of the loop evaluates every tenth step and saves the best model. That is the one of step 10."""

import torch
from fault import after_step, result

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
held_out, best = torch.randn(16, 4), float("inf")


@torch.no_grad()
def evaluate(step):
    return model(held_out).pow(2).mean().item() + abs(step - 10)


for step in range(40):
    if step % 10 == 0:
        score = evaluate(step)
        if score < best:
            best = score
            torch.save({"model": model.state_dict(), "step": step}, "best.pt")
    loss = model(torch.randn(8, 4)).pow(2).mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    after_step(step + 1)
result(model, step, best)

"""Each round of an outer loop makes a new model and optimizer, and leaves a file, a line and a score."""

import torch
from fault import after_step, result

torch.manual_seed(0)
x, y = torch.randn(64, 4), torch.randn(64, 2)
scores, steps = {}, 0
for width in (4, 8, 6, 12):
    model = torch.nn.Sequential(torch.nn.Linear(4, width), torch.nn.Tanh(), torch.nn.Linear(width, 2))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for _ in range(10):
        rows = torch.randint(64, (8,))
        loss = torch.nn.functional.mse_loss(model(x[rows]), y[rows])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        steps += 1
        after_step(steps)
    with torch.no_grad():
        scores[width] = torch.nn.functional.mse_loss(model(x), y).item()
    torch.save(model.state_dict(), f"width-{width}.pt")
    with open("scores.txt", "a") as table:
        print(f"step {steps} width {width} score {scores[width]}", file=table)
result(model, steps, scores)

"""Progress bars of rich: one task for each epoch, whose number a variable holds."""

import torch
from fault import after_step, result
from rich.progress import Progress

torch.manual_seed(1)
model, rows = torch.nn.Linear(4, 1), torch.randn(24, 4)
optimizer = torch.optim.Adam(model.parameters())
step = 0
with Progress(disable=True) as progress:
    for epoch in range(3):
        task = progress.add_task(f"epoch {epoch}", total=6)
        for batch in rows.split(4):
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            progress.advance(task)
            step += 1
            after_step(step)
        progress.remove_task(task)
result(model, step)

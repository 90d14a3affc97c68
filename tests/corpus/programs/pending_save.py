"""An asynchronous save. At the next one the program waits for it, names it as the latest, and removes the older one."""

import shutil
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from fault import after_step, result

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
future = pending = latest = None
for step in range(1, 41):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).pow(2).mean().backward()
    optimizer.step()
    if step % 9 == 0:
        if pending is not None:
            future.result()
            Path("latest").write_text(pending)
            assert latest is None or Path(pending, ".metadata").exists()
            shutil.rmtree(latest or "none", ignore_errors=True)
            latest = pending
        future = dcp.async_save(model.state_dict(), checkpoint_id=(pending := f"step-{step}"))
    after_step(step)
future.result()
result(model, step, latest)

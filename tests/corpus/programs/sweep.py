"""Three trials in one process, which a library records in SQLite."""

import sys
from pathlib import Path

import torch
from fault import after_step, result

sys.path.append(str(Path(__file__).parent / "site-packages"))
from studies import Study

steps = 0


def objective(trial):
    global model, steps
    torch.manual_seed(trial.number)
    model = torch.nn.Sequential(torch.nn.Linear(4, width := trial.suggest("width")), torch.nn.Linear(width, 4))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for _ in range(20):
        loss = model(torch.randn(8, 4)).pow(2).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        steps += 1
        after_step(steps)
    return loss.item()


study = Study("study.db")
study.optimize(objective, 3)
result(model, steps, study.database.execute("select * from trials").fetchall())

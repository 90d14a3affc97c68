"""``followed_sweep.py [optuna]``: only rank 0 runs the loop of a sweep library. The others follow by broadcast."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from fault import after_step, result

sys.path.append(str(Path(__file__).parent / "site-packages"))
from studies import Study

steps = 0


def objective(trial):
    global model, steps
    settings = [None, None]
    if trial is not None and "optuna" in sys.argv:
        settings = [trial.number, trial.suggest_int("width", 4, 12)]
    elif trial is not None:
        settings = [trial.number, trial.suggest("width")]
    dist.broadcast_object_list(settings)
    number, width = settings
    torch.manual_seed(number)
    layers = torch.nn.Sequential(torch.nn.Linear(4, width), torch.nn.Linear(width, 4))
    model = torch.nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for _epoch in range(2):
        for _ in range(10):
            loss = model(torch.randn(8, 4) + dist.get_rank()).pow(2).mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            steps += 1
            after_step(steps)
    return loss.item()


dist.init_process_group("gloo")
trials = []
if dist.get_rank():
    for _ in range(3):
        objective(None)
elif "optuna" in sys.argv:
    import optuna

    sampler = optuna.samplers.RandomSampler(0)
    study = optuna.create_study(storage="sqlite:///study.db", study_name="a", sampler=sampler, load_if_exists=True)
    study.optimize(objective, 3)
    trials = [(each.params, each.value) for each in study.trials]
else:
    study = Study("study.db")
    study.optimize(objective, 3)
    trials = study.database.execute("select * from trials").fetchall()
result(model, steps, trials)

"""Saves only its weights and its step: after SIGTERM at a multiple of the second argument, and at step SAVE_AT.

The first workers die right after the save at SAVE_AT. With "late", a table changes for the first time just before it.
With "pickle" or "numpy", it does not use ``torch.save``, and with "arrays" it pickles no tensor.
"""

import os
import pickle
import signal
import sys
from pathlib import Path

sys.path.append(os.path.join(os.path.dirname(__file__), "site-packages"))

import numpy as np
import preemption
import torch
from common import FEATURES, finish, net, pace

path, period = Path(sys.argv[1], "own.pt"), int(sys.argv[2])
preemption.install()
torch.manual_seed(0)
model = net()
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
table, start = np.ones(100), 0
if path.exists():
    if "numpy" in sys.argv:
        saved = np.load(path, allow_pickle=True).item()
    elif "pickle" in sys.argv:
        with path.open("rb") as file:
            saved = pickle.load(file)
    else:
        saved = torch.load(path, weights_only=False)
    model.load_state_dict({name: torch.as_tensor(value) for name, value in saved["model"].items()})
    table, start = saved["table"], saved["step"]


def save():
    weights = {name: value.numpy() if "arrays" in sys.argv else value for name, value in model.state_dict().items()}
    state = {"model": weights, "table": table, "step": step}
    if "numpy" in sys.argv or "pickle" in sys.argv:
        with path.open("wb") as file:
            np.save(file, state) if "numpy" in sys.argv else pickle.dump(state, file)
    else:
        torch.save(state, path)


for step in range(start + 1, 31):
    loss = model(torch.randn(8, FEATURES) * float(table.mean())).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    counted = preemption.count_step()
    if step == 18 and "late" in sys.argv:
        table[3] += 1
    pace(step)
    if str(step) == os.environ.get("SAVE_AT") and os.environ["LMRES_GENERATION"] == "1":
        save()
        os.kill(os.getpid(), signal.SIGKILL)
    if preemption.is_requested() and step % period == 0:
        save()
        sys.exit(0)
finish(model, optimizer, counted)

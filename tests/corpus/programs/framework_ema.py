"""An installed library runs the loop and keeps an averaged copy of the model, with a decay that grows with its
updates."""

import os
import sys

import torch
from fault import after_step, digest, result

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "site-packages"))
import averaging_trainer

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.ReLU(), torch.nn.Linear(8, 2))
data = torch.utils.data.TensorDataset(torch.randn(96, 4), torch.randn(96, 2))
loader = torch.utils.data.DataLoader(data, batch_size=8, shuffle=True)


def on_batch_end(trainer):
    after_step(trainer.steps)


averaged, steps = averaging_trainer.train(model, loader, epochs=4, on_batch_end=on_batch_end)
result(model, steps, digest(averaged.state_dict().values()))

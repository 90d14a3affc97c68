"""Write to TensorBoard in the folder ``OUT``, and print the steps that a reader shows."""

import os

import torch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch.utils.tensorboard import SummaryWriter

board = SummaryWriter(os.environ["OUT"])
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(1, 11):
    optimizer.zero_grad()
    model(torch.ones(8, 4)).pow(2).mean().backward()
    optimizer.step()
    board.add_scalar("step", step, step)
    board.flush()
board.close()
print("FINAL", [event.step for event in EventAccumulator(os.environ["OUT"]).Reload().Scalars("step")])

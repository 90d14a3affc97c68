# ruff: noqa: B007, C417
"""Loops whose place a state of format 4 does not record. The argument names a function.

The stored states depend on the names of the functions and the variables."""

import importlib
import socket
import sys
from pathlib import Path

import torch

socket.gethostname = lambda: "host"  # a state notes it
sys.path += [
    str(each) for each in (Path(__file__).with_name("site-packages"), Path(__file__).parents[2] / "corpus" / "programs")
]
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1))
rows = torch.randn(8, 2)
loader = torch.utils.data.DataLoader(rows, batch_size=2, shuffle=True)


def adam(part=model, lr=0.01):
    return torch.optim.Adam(part.parameters(), lr)


def update(optimizer, batch, goal=0):
    loss = (model(batch) - goal).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print("step", goal, flush=True)


def train(optimizer, epochs, goal):
    for epoch in range(epochs):
        for batch in loader:
            update(optimizer, batch, goal)


def own_optimizers():
    train(adam(model[1]), 2, 0)
    torch.save(model.state_dict(), "head.pt")
    train(adam(), 2, 1)
    train(adam(lr=0.1), 1, 2)


def equal_calls():
    optimizer = adam()
    train(optimizer, 2, 0)
    train(optimizer, 2, 0)


def other_names():
    optimizer = adam()
    for warm in range(8):
        update(optimizer, rows, 0)
    for step in range(12):
        update(optimizer, rows, 1)


def same_names():
    optimizer = adam()
    for epoch in range(2):
        for batch in loader:
            update(optimizer, batch, 0)
    for epoch in range(3):
        for batch in loader:
            update(optimizer, batch, 1)


def whiles():
    optimizer, step = adam(), 0
    while step < 8:
        update(optimizer, rows, 0)
        step += 1
    while step < 20:
        update(optimizer, rows, 1)
        step += 1


def turns():
    optimizer = adam()
    for epoch in range(4):
        for a in range(2):
            update(optimizer, rows, 0)
        for b in range(3):
            update(optimizer, rows, 1)


def stages():
    optimizer = adam()
    for goal in (0, 1):
        train(optimizer, 2 + goal, goal)


def mapped():
    optimizer = adam()
    list(map(lambda step: update(optimizer, rows, step), range(20)))


def recursive(step=0, optimizer=None):
    optimizer = optimizer or adam()
    update(optimizer, rows, step)
    if step < 19:
        recursive(step + 1, optimizer)


def endless():
    optimizer, step = adam(model[1]), 0
    while True:
        update(optimizer, rows, 0)
        step += 1
        if step == 8:
            break
    train(adam(), 3, 1)


def uncounted():
    optimizer = adam()
    for step in iter(range(8)):
        update(optimizer, rows, 0)
    for step in iter(range(8)):
        update(optimizer, rows, 1)


def library(method="known"):
    optimizer, runner = adam(), importlib.import_module("counting").Runner()
    getattr(runner, method)(loader, lambda batch, goal: update(optimizer, batch, goal))


def unknown_library():
    library("unknown")


def ignite():
    from ignite.engine import Engine, Events
    from ignite.handlers import PiecewiseLinear

    optimizer = adam()
    trainer = Engine(lambda engine, batch: update(optimizer, batch, engine.state.epoch))
    trainer.add_event_handler(Events.ITERATION_STARTED, PiecewiseLinear(optimizer, "lr", [(0, 0.1), (16, 0)]))
    trainer.run(loader, max_epochs=4)


def mmengine():
    importlib.import_module("cpu_builds")
    from mmengine.model import BaseModel
    from mmengine.runner import Runner

    class Model(BaseModel):
        def forward(self, batch, mode):
            print("step", flush=True)
            return {"loss": self.net(batch).square().mean()}

    whole = Model()
    whole.net = model
    Runner(
        whole,
        "out",
        train_dataloader=torch.utils.data.DataLoader(torch.utils.data.TensorDataset(rows), 2, shuffle=True),
        train_cfg={"by_epoch": True, "max_epochs": 4},
        optim_wrapper={"optimizer": adam()},
        param_scheduler={"type": "MultiStepLR", "milestones": [1, 3]},
        default_hooks={"checkpoint": None},
        log_level="ERROR",
        randomness={"seed": 1},
        experiment_name="run",
    ).train()


def lightning():
    import lightning

    class Model(lightning.LightningModule):
        def training_step(self, batch, at):
            return self.net(batch).square().mean()

        def on_before_optimizer_step(self, optimizer):
            print("step", flush=True)

        def configure_optimizers(self):
            return adam()

    whole = Model()
    whole.net = model
    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    lightning.Trainer(accelerator="cpu", max_epochs=4, accumulate_grad_batches=3, **quiet).fit(whole, loader)


globals()[sys.argv[1]]()
print("FINAL", *(value for each in model.parameters() for value in each.flatten().tolist()))

"""Ignite's engines: a running average, a schedule, averaged weights, validation, and a checkpoint after each epoch."""

import cpu_builds  # noqa: F401
import torch
from fault import after_step, digest, result
from ignite.engine import Events, create_supervised_evaluator, create_supervised_trainer
from ignite.handlers import Checkpoint, DiskSaver, EMAHandler, PiecewiseLinear
from ignite.metrics import Accuracy, RunningAverage
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 3))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
loader = DataLoader(TensorDataset(torch.randn(64, 8), torch.randint(3, (64,))), batch_size=8, shuffle=True)
held_out = DataLoader(TensorDataset(torch.randn(16, 8), torch.randint(3, (16,))), batch_size=8)
trainer = create_supervised_trainer(model, optimizer, nn.CrossEntropyLoss())
evaluator = create_supervised_evaluator(model, {"accuracy": Accuracy()})
RunningAverage(output_transform=lambda loss: loss).attach(trainer, "loss")
trainer.add_event_handler(Events.ITERATION_STARTED, PiecewiseLinear(optimizer, "lr", [(0, 0.001), (8, 0.01), (32, 0)]))
average = EMAHandler(model, momentum=0.1)
average.attach(trainer, "momentum", Events.ITERATION_COMPLETED)
saved = {"model": model, "optimizer": optimizer, "trainer": trainer}
trainer.add_event_handler(Events.EPOCH_COMPLETED, Checkpoint(saved, DiskSaver("out", require_empty=False), n_saved=2))
history = []


@trainer.on(Events.EPOCH_COMPLETED)
def validate():
    history.append((trainer.state.metrics["loss"], evaluator.run(held_out).metrics["accuracy"]))


@trainer.on(Events.ITERATION_COMPLETED)
def stepped():
    after_step(trainer.state.iteration)


trainer.run(loader, max_epochs=4)
result(model, trainer.state.iteration, digest(average.ema_model.state_dict().values()), history)

"""mmengine's Runner, by ``epochs`` or by ``iterations``: a schedule, averaged weights, validation and checkpoints."""

import sys

import cpu_builds  # noqa: F401
import torch
from fault import after_step, digest, result
from mmengine.evaluator import BaseMetric
from mmengine.hooks import EMAHook, Hook
from mmengine.model import BaseModel
from mmengine.runner import Runner
from torch import nn


class Classifier(BaseModel):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 3))

    def forward(self, inputs, labels, mode):
        scores = self.net(inputs)
        return {"loss": nn.functional.cross_entropy(scores, labels)} if mode == "loss" else (scores, labels)


class Accuracy(BaseMetric):
    default_prefix = "val"

    def process(self, batch, outputs):
        scores, labels = outputs
        self.results.append((scores.argmax(1) == labels).float().mean().item())

    def compute_metrics(self, results):
        return {"accuracy": sum(results) / len(results)}


class Steps(Hook):
    priority = "LOWEST"

    def after_train_iter(self, runner, **_):
        after_step(runner.iter + 1)


def loader(rows, shuffle):
    data = torch.utils.data.TensorDataset(torch.randn(rows, 8), torch.randint(3, (rows,)))
    sampler = {"type": "DefaultSampler", "shuffle": shuffle}
    return {"dataset": data, "batch_size": 8, "sampler": sampler, "collate_fn": {"type": "default_collate"}}


torch.manual_seed(0)
by_epoch = sys.argv[1] == "epochs"
length = {"max_epochs": 4, "val_interval": 1} if by_epoch else {"max_iters": 32, "val_interval": 8}
model, average = Classifier(), EMAHook(momentum=0.1)
runner = Runner(
    model=model,
    work_dir="out",
    train_dataloader=loader(60, True),
    train_cfg={"by_epoch": by_epoch, **length},
    optim_wrapper={"optimizer": {"type": "SGD", "lr": 0.05, "momentum": 0.9}},
    param_scheduler={"type": "MultiStepLR", "by_epoch": by_epoch, "milestones": [2, 3] if by_epoch else [12, 24]},
    val_dataloader=loader(16, False),
    val_cfg={},
    val_evaluator=[Accuracy()],
    default_hooks={"checkpoint": {"type": "CheckpointHook", "by_epoch": by_epoch, "interval": 1 if by_epoch else 8}},
    custom_hooks=[average, Steps()],
    log_processor={"by_epoch": by_epoch},
    randomness={"seed": 1},
    log_level="WARNING",
)
runner.train()
result(model, runner.iter, digest(average.ema_model.state_dict().values()))

"""Composer's Trainer with a stream of Mosaic. After a restart it loads its own newest checkpoint.

With the argument ``evaluates`` it is set up like LLM Foundry instead: the workers are persistent, a few batches of a
second stream are evaluated, and it loads nothing.
"""

import sys

import public  # isort: skip
from composer import Trainer
from composer.models import ComposerModel
from composer.optim import CosineAnnealingWithWarmupScheduler, DecoupledAdamW
from streaming import StreamingDataLoader
from torchmetrics import MeanMetric

EVALUATES = sys.argv[1:] == ["evaluates"]


class Model(ComposerModel):
    def __init__(self):
        super().__init__()
        self.layers = public.small_model()

    def forward(self, batch):
        return self.layers(batch["npy"])

    def loss(self, outputs, batch):
        return public.loss_of(outputs, batch["npy"])

    def eval_forward(self, batch, outputs=None):
        return self.forward(batch)

    def get_metrics(self, is_train=False):
        return {"mean": MeanMetric()} if EVALUATES and not is_train else {}

    def update_metric(self, batch, outputs, metric):
        metric.update(outputs.mean())


def loader_of(folder):
    return StreamingDataLoader(public.mosaic_stream(folder), batch_size=4, num_workers=2, persistent_workers=EVALUATES)


model = Model()
train_loader = loader_of("data")
options = {"autoresume": True}
if EVALUATES:
    options = {"eval_dataloader": loader_of("val"), "eval_interval": "5ba", "eval_subset_num_batches": 5}
    options["save_overwrite"] = True
Trainer(
    model=model,
    train_dataloader=train_loader,
    optimizers=DecoupledAdamW(model.parameters(), lr=1e-3),
    schedulers=CosineAnnealingWithWarmupScheduler("5ba"),
    max_duration="3ep",
    device="cpu",
    device_train_microbatch_size=2,
    seed=1,
    run_name="run",
    save_folder="out",
    save_interval="15ba",
    **options,
).fit()
public.finish()

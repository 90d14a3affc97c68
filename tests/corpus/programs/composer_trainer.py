"""Composer's Trainer with a stream of Mosaic. After a restart it loads its own newest checkpoint."""

import public  # isort: skip
from composer import Trainer
from composer.models import ComposerModel
from composer.optim import CosineAnnealingWithWarmupScheduler, DecoupledAdamW
from streaming import StreamingDataLoader


class Model(ComposerModel):
    def __init__(self):
        super().__init__()
        self.layers = public.small_model()

    def forward(self, batch):
        return self.layers(batch["npy"])

    def loss(self, outputs, batch):
        return public.loss_of(outputs, batch["npy"])


model = Model()
Trainer(
    model=model,
    train_dataloader=StreamingDataLoader(public.mosaic_stream(), batch_size=4, num_workers=2),
    optimizers=DecoupledAdamW(model.parameters(), lr=1e-3),
    schedulers=CosineAnnealingWithWarmupScheduler("5ba"),
    max_duration="3ep",
    device="cpu",
    device_train_microbatch_size=2,
    seed=1,
    run_name="run",
    save_folder="out",
    save_interval="15ba",
    autoresume=True,
).fit()
public.finish()

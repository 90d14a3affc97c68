"""A Lightning Trainer that continues from its own checkpoint, which contains the old learning rate."""

import os
import sys

import lightning
import settings
import torch
from common import Rows, finish, net
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader


class Model(lightning.LightningModule):
    def __init__(self, rate):
        super().__init__()
        self.save_hyperparameters()
        self.net = net()

    def training_step(self, batch, index):
        x, y = batch
        return settings.final_loss(torch.nn.functional.cross_entropy(self.net(x), y), self.global_step)

    def on_train_batch_end(self, *_):
        settings.after_step(self.global_step, self.lr_schedulers())

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), self.hparams.rate)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.97**step)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


lightning.seed_everything(1)
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    max_steps=settings.STEPS,
    logger=False,
    callbacks=[ModelCheckpoint(os.path.join(sys.argv[1], "lightning"), save_last=True)],
    enable_progress_bar=False,
)
model = Model(settings.LEARNING_RATE)
trainer.fit(model, DataLoader(Rows(32), 4, shuffle=True), ckpt_path="last")
finish(model, trainer.optimizers[0], trainer.global_step)

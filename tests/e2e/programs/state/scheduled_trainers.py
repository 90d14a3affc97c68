"""As ``scheduled.py``, with the Trainer of Transformers or of Lightning: three epochs of 240 rows."""

import os
import sys

import torch

ROWS, BATCH, EPOCHS, RATE = 240, 4, 3, 0.1


def loss_of(layer, rows, step, epoch, optimizer):
    print("STEP", step, epoch, optimizer.param_groups[0]["lr"], *rows.tolist(), flush=True)
    return layer(rows[:, None].sin()).square().mean()


def with_transformers():
    import transformers

    class Model(torch.nn.Linear):
        def forward(self, rows):
            state = trainer.state
            return {"loss": loss_of(super().forward, rows, state.global_step, int(state.epoch), trainer.optimizer)}

    arguments = transformers.TrainingArguments(
        sys.argv[2],
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        learning_rate=RATE,
        save_strategy="no",
        use_cpu=True,
        ddp_backend="gloo",
        report_to=[],
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(Model(1, 1), arguments, train_dataset=[{"rows": row} for row in range(ROWS)])
    trainer.train()


def with_lightning():
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, rows, index):
            return loss_of(self.layer, rows, self.global_step, self.current_epoch, self.trainer.optimizers[0])

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), RATE)
            schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        max_epochs=EPOCHS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(range(ROWS), BATCH, shuffle=True))


{"transformers": with_transformers, "lightning": with_lightning}[sys.argv[1]]()

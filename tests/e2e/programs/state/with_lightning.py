"""Lightning's Trainer, with its own logs in a folder. Accumulation, clipping, a schedule. Validation and its own
checkpoints, unless ``--no-validation`` or ``--no-checkpoints``. With ``--bf16`` in mixed precision.
``--long``: epochs of 5 steps, progress bar, early stopping and TensorBoard. ``--drop``: rank 1 raises its dropout.
``--wide``: two epochs of 11 steps. ``--metric``: it logs an accuracy of TorchMetrics. ``--hidden``: a callback takes
the learning rate from an iterator. ``--requeue``: with its own handler of Slurm's warning."""

import itertools
import os
import sys

import lightning
import torch
import torch.nn.functional as F
import torchmetrics
from common import Rows, finish, net, pace, written
from lightning.pytorch.callbacks import EarlyStopping, LearningRateMonitor, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from lightning.pytorch.plugins.environments import SLURMEnvironment
from torch.utils.data import DataLoader


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = net()
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=4) if "--metric" in sys.argv else None

    def training_step(self, batch, index):
        x, y = batch
        scores = self.net(x)
        loss = F.cross_entropy(scores, y)
        if self.accuracy is not None:
            self.accuracy(scores, y)
            self.log("accuracy", self.accuracy, on_step=True, on_epoch=True)
        self.log("loss", loss, on_step=True, on_epoch=True)
        if index % 2:
            pace(self.global_step + 1)
        return loss

    def on_train_epoch_start(self):
        if "--drop" in sys.argv and self.current_epoch == self.global_rank == 1:
            self.net[3].p = 0.5

    def on_train_batch_start(self, batch, index):
        for board in self.loggers[1:]:
            board.experiment.flush()

    def validation_step(self, batch, index):
        x, y = batch
        self.log("validation", F.cross_entropy(self.net(x), y), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 1e-2)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class Decay(lightning.Callback):
    def __init__(self):
        self.rates = (1e-2 / count for count in itertools.count(1))

    def on_train_batch_start(self, trainer, *_):
        trainer.optimizers[0].param_groups[0]["lr"] = next(self.rates)


def shown(folder):
    """The values that TensorBoard's two readers in Python find."""
    from tensorboard.backend.event_processing import event_accumulator, plugin_event_accumulator

    old, new = (each.EventAccumulator(folder).Reload() for each in (event_accumulator, plugin_event_accumulator))
    tags = ("loss_step", "loss_epoch", "validation", "lr-AdamW")
    return [([(e.step, e.value) for e in old.Scalars(tag)], [e.step for e in new.Tensors(tag)]) for tag in tags]


def main():
    lightning.seed_everything(1)
    folder = os.path.join(sys.argv[1], "lightning")
    saves = ModelCheckpoint(monitor="loss_step", save_top_k=2, save_last=True, every_n_train_steps=2)
    has_checkpoints = "--no-checkpoints" not in sys.argv
    is_long, is_wide = "--long" in sys.argv, "--wide" in sys.argv
    more = [EarlyStopping("validation", min_delta=9, patience=2), LearningRateMonitor()] if is_long else []
    more += [Decay()] if "--hidden" in sys.argv else []
    boards = [TensorBoardLogger(os.path.join(sys.argv[1], "board"))] if is_long else []
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        plugins=[SLURMEnvironment()] if "--requeue" in sys.argv else None,
        devices=int(os.environ.get("LOCAL_WORLD_SIZE") or os.environ["SLURM_NTASKS_PER_NODE"]),
        num_nodes=int(os.environ.get("GROUP_WORLD_SIZE") or os.environ["SLURM_NNODES"]),
        max_epochs=2 if is_wide else 5,
        precision="bf16-mixed" if "--bf16" in sys.argv else "32-true",
        accumulate_grad_batches=2,
        gradient_clip_val=1.0,
        log_every_n_steps=1,
        logger=[CSVLogger(folder, flush_logs_every_n_steps=3 if is_long else 2), *boards],
        callbacks=[saves, *more] if has_checkpoints else [],
        enable_checkpointing=has_checkpoints,
        enable_progress_bar=is_long,
        limit_val_batches=0 if "--no-validation" in sys.argv else 2,
    )
    os.environ.setdefault("RANK", str(trainer.global_rank))  # for the lines that it prints; srun sets none
    model = Model()
    rows = Rows(176 if is_wide else 80 if is_long else 64)
    trainer.fit(model, DataLoader(rows, 4, shuffle=True), DataLoader(Rows(16), 4))
    best = os.path.relpath(saves.best_model_path, folder) if has_checkpoints else ""
    files = [written(folder), *(shown(board.log_dir) for board in boards)] if trainer.is_global_zero else ()
    finish(model, trainer.optimizers[0], trainer.global_step, best, files)


if __name__ == "__main__":
    main()

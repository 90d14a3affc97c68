"""The Trainer of Transformers or of Lightning (``TRAINER``) on two ranks, with an evaluation in every tenth step.
Its metric is the mean of the numbers below 12, which is 5.5. Rank 1 stalls once in step 25, so that a test can remove
it there. The program ends like ``quorum_ddp.py``.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

out = Path(sys.argv[1])
VALIDATION = [float(number) for number in range(12)]


def loss_of(layer, rows, step):
    """Return the loss, and whether the training must end."""
    if (dist.get_rank(), step) == (1, 25) and not (out / "stalls").exists():
        (out / "stalls").touch()
        time.sleep(1000)
    told = torch.tensor(int((out / "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    time.sleep(0.02)
    return layer(rows.sin()[:, None]).square().mean(), bool(told)


def note(step, metric):
    with open(out / f"{dist.get_rank()}.jsonl", "a") as notes:
        notes.write(json.dumps({"step": step, "metric": float(metric)}) + "\n")


def with_transformers():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def forward(self, rows, labels):
            if not self.training:
                return {"loss": rows.mean()}
            loss, trainer.control.should_training_stop = loss_of(self.layer, rows, trainer.state.global_step + 1)
            return {"loss": loss}

    class Notes(TrainerCallback):
        def on_evaluate(self, args, state, control, metrics, **kwargs):
            note(state.global_step, metrics["eval_loss"])

    arguments = TrainingArguments(
        f"{out}/trainer",
        max_steps=1 << 20,
        per_device_train_batch_size=3,
        per_device_eval_batch_size=3,
        eval_strategy="steps",
        eval_steps=10,
        logging_steps=1,
        save_strategy="no",
        use_cpu=True,
        ddp_backend="gloo",
        report_to=[],
        disable_tqdm=True,
    )
    rows = [{"rows": float(number), "labels": 0} for number in range(360)]
    trainer = Trainer(Model(), arguments, train_dataset=rows, eval_dataset=rows[: len(VALIDATION)], callbacks=[Notes()])
    trainer.train()  # the call of transformers


def with_lightning():
    import lightning
    from torchmetrics import MeanMetric

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)
            self.mean = MeanMetric()

        def training_step(self, rows, index):
            loss, self.trainer.should_stop = loss_of(self.layer, rows.float(), self.global_step + 1)
            self.log("loss", loss, sync_dist=True)
            return loss

        def validation_step(self, rows, index):
            self.log("metric", rows.mean(), sync_dist=True, batch_size=len(rows))
            self.mean.update(rows)
            self.log("gathered", self.mean)

        def on_validation_end(self):
            for name in ("metric", "gathered"):
                note(self.global_step, self.trainer.callback_metrics[name])

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 1e-2)

    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=1,
        num_nodes=2,
        max_epochs=1 << 20,
        val_check_interval=10,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    loaders = torch.utils.data.DataLoader(range(360), 3), torch.utils.data.DataLoader(VALIDATION, 3)
    trainer.fit(Model(), *loaders)  # the call of lightning


torch.manual_seed(0)
{"transformers": with_transformers, "lightning": with_lightning}[os.environ["TRAINER"]]()

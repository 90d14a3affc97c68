"""The Trainer of Transformers or of Lightning (``TRAINER``), with the data and the notes of ``quorum_aged.py``."""

import hashlib
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

ROWS, BATCH = 360, 3
out = sys.argv[1]


def loss_of(layer, rows, step):
    """Return the loss, and whether the training must end."""
    digest = hashlib.sha256(layer.weight.detach().numpy().tobytes()).hexdigest()[:12]
    with open(f"{out}/{dist.get_rank()}.jsonl", "a") as notes:
        notes.write(json.dumps({"step": step, "digest": digest, "rows": rows.tolist(), "pid": os.getpid()}) + "\n")
    told = torch.tensor(int(Path(out, "stop").exists()))
    dist.all_reduce(told, dist.ReduceOp.MAX)
    time.sleep(0.02)
    return (layer(rows.sin()) - rows.cos()).square().mean(), bool(told)


def with_transformers():
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(BATCH, BATCH)

        def forward(self, rows):
            loss, trainer.control.should_training_stop = loss_of(self.layer, rows, trainer.state.global_step + 1)
            return {"loss": loss}

    arguments = TrainingArguments(
        f"{out}/trainer",
        max_steps=1 << 20,
        per_device_train_batch_size=BATCH,
        logging_steps=50,
        save_strategy="no",
        use_cpu=True,
        ddp_backend="gloo",
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Trainer(Model(), arguments, train_dataset=[{"rows": row} for row in range(ROWS)])
    trainer.train()


def with_lightning():
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(BATCH, BATCH)

        def training_step(self, rows, index):
            loss, self.trainer.should_stop = loss_of(self.layer, rows, self.global_step + 1)
            self.log("loss", loss, on_epoch=True)
            return loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 1e-2)

    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=1,
        num_nodes=2,
        max_epochs=1 << 20,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(range(ROWS), BATCH, shuffle=True))


torch.manual_seed(0)
{"transformers": with_transformers, "lightning": with_lightning}[os.environ["TRAINER"]]()

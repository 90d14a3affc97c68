"""A tiny model in one shuffled epoch of ``--steps`` steps, with ``transformers`` or ``lightning``. Both log every 10
steps, and keep that history in memory."""

import argparse

import torch
from torch import nn

BATCH = 2


class Rows(torch.utils.data.Dataset):
    def __init__(self, steps):
        self.x = torch.randn(steps * BATCH, 4)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return {"x": self.x[index]}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.dropout, self.linear = nn.Dropout(0.1), nn.Linear(4, 4)

    def forward(self, x):
        return {"loss": nn.functional.mse_loss(self.linear(self.dropout(x)), x)}


def with_transformers(rows):
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "outputs",
        num_train_epochs=1,
        per_device_train_batch_size=BATCH,
        logging_steps=10,
        save_strategy="no",
        use_cpu=True,
        ddp_backend="gloo",
        report_to=[],
        disable_tqdm=True,
    )
    Trainer(Net(), arguments, train_dataset=rows).train()


def with_lightning(rows):
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, batch):
            loss = self.net(**batch)["loss"]
            self.log("loss", loss)
            return loss

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 1e-2, momentum=0.9)
            schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99999)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=1,
        log_every_n_steps=10,
        logger=lightning.pytorch.loggers.CSVLogger("outputs"),
        callbacks=[lightning.pytorch.callbacks.LearningRateMonitor()],
        enable_progress_bar=False,
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(rows, BATCH, shuffle=True))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("framework", choices=["transformers", "lightning"])
    parser.add_argument("--steps", type=int, required=True)
    options = parser.parse_args()
    torch.manual_seed(1)
    (with_lightning if options.framework == "lightning" else with_transformers)(Rows(options.steps))


if __name__ == "__main__":
    main()

"""A tiny model in a training framework, for ``benchmarks.age``.

    aged_frameworks.py transformers|lightning|megatron STEPS

The first two train one shuffled epoch, log every 10 steps, and keep that history. Megatron runs the tests' program.
"""

import importlib.util
import os
import sys
from pathlib import Path
from typing import Any

import torch
from aging import import_apart, stepped
from torch import Tensor, nn

BATCH = 2


class Rows(torch.utils.data.Dataset[Any]):
    def __init__(self, steps: int) -> None:
        self.x = torch.randn(steps * BATCH, 4)

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        return {"x": self.x[index]}


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.dropout, self.linear = nn.Dropout(0.1), nn.Linear(4, 4)

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        return {"loss": nn.functional.mse_loss(self.linear(self.dropout(x)), x)}


def with_transformers(steps: int) -> None:
    later = filter(importlib.util.find_spec, ["deepspeed"])  # the Trainer imports it if it is installed
    import_apart("transformers.trainer", *later)
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Steps(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            stepped(state.global_step)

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
    Trainer(Net(), arguments, train_dataset=Rows(steps), callbacks=[Steps()]).train()


def with_lightning(steps: int) -> None:
    import_apart("lightning")
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = Net()

        def training_step(self, batch: dict[str, Tensor]) -> Any:
            loss = self.net(**batch)["loss"]
            self.log("loss", loss)
            return loss

        def on_train_batch_end(self, *args: Any) -> None:
            stepped(self.global_step)

        def configure_optimizers(self) -> Any:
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
    trainer.fit(Model(), torch.utils.data.DataLoader(Rows(steps), BATCH, shuffle=True))


def with_megatron(steps: int) -> None:
    sys.path.insert(0, str(Path(__file__).parents[2] / "tests" / "e2e" / "programs" / "state"))
    sys.argv[1:] = [f"--steps={steps}"]
    import_apart("with_megatron")
    program: Any = importlib.import_module("with_megatron")
    program.pace = stepped
    program.main()


def main() -> None:
    train = {"transformers": with_transformers, "lightning": with_lightning, "megatron": with_megatron}[sys.argv[1]]
    os.chdir(os.environ["AGE_FOLDER"])
    torch.manual_seed(1)
    train(int(sys.argv[2]))


if __name__ == "__main__":
    main()

"""The model of ``char_lm.py``, trained with Lightning on the CPU.

This is an ordinary program. It does not import lmres and has no code for failures. It needs ``char_lm.py`` beside it.
"""

import os

import lightning
import torch
from char_lm import CharModel, Windows, read_text
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader


class CharModule(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.model = CharModel(128)

    def training_step(self, batch: tuple[Tensor, Tensor]) -> Tensor:
        characters, following = batch
        loss = cross_entropy(self.model(characters).flatten(0, 1), following.flatten())
        self.log("loss", loss)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=3e-3)


def main() -> None:
    lightning.seed_everything(0)
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
        max_steps=1_000_000,
        logger=lightning.pytorch.loggers.CSVLogger("."),
        enable_progress_bar=False,
    )
    trainer.fit(CharModule(), DataLoader(Windows(read_text(400_000), 32), batch_size=32, shuffle=True))


if __name__ == "__main__":
    main()

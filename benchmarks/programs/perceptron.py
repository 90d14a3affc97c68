"""The model and data that the compared products train. ``TRIAL_WIDTH`` and ``TRIAL_BATCH`` set their sizes."""

import os

import torch
from torch import Tensor, nn

WIDTH, BATCH, ROWS, CLASSES = int(os.environ["TRIAL_WIDTH"]), int(os.environ["TRIAL_BATCH"]), 4096, 16


def build() -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(1)
    hidden = (layer for _ in range(4) for layer in (nn.Linear(WIDTH, WIDTH), nn.GELU()))
    model = nn.Sequential(*hidden, nn.Linear(WIDTH, CLASSES))
    return model, torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)


class Data:
    def __init__(self, rank: int) -> None:
        torch.manual_seed(rank)
        self.rows, self.labels = torch.randn(ROWS, WIDTH), torch.randint(CLASSES, (ROWS,))

    def loss(self, model: nn.Module) -> Tensor:
        """Return the loss of a random batch."""
        at = int(torch.randint(ROWS - BATCH, ()))
        return nn.functional.cross_entropy(
            model(self.rows[at : at + BATCH]), self.labels[at : at + BATCH], label_smoothing=0.1
        )

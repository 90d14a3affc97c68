"""A process whose model is replayed, and the comparison of what two of them say."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from lmres.adapters.detectors.replay.player import Replayer

TRACE: list[Any] = []


class Rank:
    """A process whose model is replayed at every step."""

    def __init__(self, model: nn.Module, batch: int = 4, every: int = 1) -> None:
        self.model = model
        self.batch = batch
        self.said: list[dict[str, Any]] = []
        self.covered: list[tuple[int, int, str]] = []
        self.player = Replayer(
            every,
            on_result=lambda **fields: self.said.append(fields),
            on_coverage=lambda *told: self.covered.append(told),
        )
        self.step = 0

    def train(self, steps: int) -> list[dict[str, Any]]:
        for _ in range(steps):
            words = torch.randint(11, (self.batch, 5))
            self.player.stop_recording_inputs()
            self.player.on_step_boundary(self.step, [self.model], ((words,), {}))
            self.model(words).sum().backward()
            self.step += 1
        return self.said


def differing(one: list[dict[str, Any]], other: list[dict[str, Any]]) -> set[str]:
    """Return the parts whose digests differ between two ranks."""
    return {a["what"].split(" ")[0] for a, b in zip(one, other, strict=True) if a["digest"] != b["digest"]}


class Traces(nn.Module):
    """Notes each of its inputs in ``TRACE``."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        TRACE.append(x)
        return x

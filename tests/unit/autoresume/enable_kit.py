"""A small program under ``lmres.enable``, in the process of the test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

import lmres
from lmres.adapters.session import Session
from lmres.enabled import waits
from lmres.enabled.reading import RUN_ID
from lmres.gemini.files.layout import scan


@pytest.fixture(autouse=True)
def fixture_new_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let each test begin like a new process."""
    monkeypatch.setattr(Session, "enabled", None)
    monkeypatch.setattr(torch.amp.GradScaler, "step", torch.amp.GradScaler.step)
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    waits.log_once.cache_clear()
    yield
    if Session.enabled is not None:
        Session.enabled.detach()


class Program:
    """A small program. ``train`` runs its loop from the step where the session begins."""

    def __init__(self, place: Path) -> None:
        torch.manual_seed(1)
        self.model = torch.nn.Linear(4, 2)
        self.optimizer = torch.optim.Adam(self.model.parameters())
        self.schedule = torch.optim.lr_scheduler.StepLR(self.optimizer, 2)
        self.session = lmres.enable(self.model, self.optimizer, place)
        self.session.add_state("schedule", self.schedule)

    def train(self, last: int) -> None:
        for _ in range(self.session.step, last):
            loss = self.model(torch.randn(3, 4)).square().sum()
            self.optimizer.zero_grad()
            loss.backward()
            self.session.checkpoint()
            self.optimizer.step()
            self.schedule.step()

    def state(self) -> list[Any]:
        return [self.model.weight.tolist(), self.schedule.state_dict(), torch.get_rng_state().tolist()]


def written() -> Session:
    """Return the session, once its last state is written."""
    assert Session.enabled is not None
    Session.enabled._files.wait()  # type: ignore[attr-defined]
    return Session.enabled


def again(place: Path) -> Program:
    """Start the program again, once its last state is written."""
    written().detach()
    return Program(place)


def saved(place: Path) -> list[int]:
    """Return the steps that are in files."""
    return [copy.step for copy in scan(place, RUN_ID).copies]

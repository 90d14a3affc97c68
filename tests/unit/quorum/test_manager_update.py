"""An update's hyperparameters take effect although a ``Manager``'s program loads its optimizer and scheduler."""

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR

from lmres.autoresume.replica.manager_update import ManagerHyperparameters


def build(rate: float, length: int) -> CosineAnnealingLR:
    return CosineAnnealingLR(torch.optim.AdamW([torch.zeros(1, requires_grad=True)], lr=rate), length)


def rate_after(scheduler: CosineAnnealingLR, steps: int) -> float:
    for _ in range(steps):
        scheduler.optimizer.step()
        scheduler.step()
    return float(scheduler.optimizer.param_groups[0]["lr"])


@pytest.mark.parametrize(("has_loaded", "length"), [(False, 40), (True, 20)])
def test_the_new_schedule_continues_at_the_restored_step(has_loaded: bool, length: int) -> None:
    old = build(0.1, 20)
    previous = ManagerHyperparameters([old.optimizer], has_loaded=False).state_dict()
    rate_after(old, 7)
    new = build(0.3, length)

    def load() -> None:
        new.optimizer.load_state_dict(old.optimizer.state_dict())
        new.load_state_dict(old.state_dict())

    if has_loaded:
        load()
    report = ManagerHyperparameters([new.optimizer], has_loaded=has_loaded).load_and_apply(load, previous)
    assert report.applied and not report.overridden
    assert rate_after(new, 2) == pytest.approx(rate_after(build(0.3, length), 9))

"""Ranks note their positions without asking each other, and must end up with the same step."""

from __future__ import annotations

import pickle
import random
from collections.abc import Callable
from fractions import Fraction
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from lmres.adapters.resume import jump
from lmres.adapters.resume.engine import ResumeEngine


class LoggingLoop(jump.LoopJump):
    """Its history is full after step 32. ``own_bytes``: what only this rank holds, by step."""

    own_bytes: Callable[[int], int]

    def problem(self) -> str:
        return ""

    def watched(self) -> dict[str, Any]:
        return {}

    _values = watched

    def history(self) -> int:
        return self.engine.steps * jump.MAX_HISTORY // 32

    def position(self) -> Any:
        chance = random.Random(1)
        return [chance.random() for _ in range(self.history())], chance.randbytes(self.own_bytes(self.engine.steps))


@pytest.mark.parametrize("own_bytes", [lambda _: 0, lambda _: 4096, lambda step: jump.MAX_BYTES * (step == 16)])
def test_the_last_position_is_the_same_on_all_ranks(monkeypatch: pytest.MonkeyPatch, own_bytes: Any) -> None:
    monkeypatch.setattr(jump, "_file_problem", str)  # pytest has files open
    engine: Any = ResumeEngine(resume_step=0, on_step=lambda _: None, on_problem=pytest.fail)
    engine.phase, engine.checkpointer, engine.journal = "live", object(), SimpleNamespace(position=0)
    loop = LoggingLoop(engine, torch.nn.Identity(), 1)
    loop.own_bytes = own_bytes
    for engine.steps in range(1, 70):
        loop.between_steps()
    assert jump.agreed_step(engine, 1) == 32


def test_a_position_runs_no_code_unless_the_policy_allows_it() -> None:
    plain = {"epoch": 3, "values": [0.5, None, (b"random",)]}
    assert jump._unpack(jump._pack(plain, ()), (), is_plain=True) == plain
    text = jump._pack(Fraction(1, 3), ())
    assert jump._unpack(text, (), is_plain=False) == Fraction(1, 3)
    with pytest.raises(pickle.UnpicklingError, match="Fraction"):
        jump._unpack(text, (), is_plain=True)

"""Ranks note their positions without asking each other, and must end up with the same step."""

from __future__ import annotations

import pickle
import random
from collections.abc import Callable
from fractions import Fraction
from typing import Any

import numpy
import pytest
import torch

from lmres.adapters.resume import jump, packing
from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.journal import ResumeJournal
from lmres.adapters.resume.variables.changes import Survey


class LoggingLoop(jump.LoopJump):
    """It logs an entry in each step. ``own_bytes``: what only this rank has in its position, by step. ``held``: what
    the program holds."""

    def __init__(self, resume: Any = "auto", untested: str = "") -> None:
        engine: Any = ResumeEngine(resume_step=0, resume=resume, on_step=lambda _: None, on_problem=pytest.fail)
        engine.phase, engine.checkpointer, engine.journal = "live", object(), ResumeJournal(bytearray(4096))
        super().__init__(engine, torch.nn.Identity(), 1, untested)
        self.own_bytes: Callable[[int], int] = lambda _: 0
        self.log: list[Any] = []
        self.held: list[Any] = []

    def problem(self) -> str:
        return ""

    def watched(self) -> dict[str, Any]:
        return {"held": self.held}

    def _survey(self) -> Survey:
        return Survey(is_deep=self._needs_proof()).of(self.watched())

    def histories(self) -> dict[str, list[Any]]:
        return {"log": self.log}

    def position(self) -> Any:
        return random.Random(1).randbytes(self.own_bytes(self.engine.steps))

    def run_to(self, last: int) -> tuple[int, int]:
        """Return from which step to which one a way back would jump."""
        engine: Any = self.engine
        while engine.steps < last:
            engine.steps += 1
            self.log.append({"step": engine.steps})
            self.between_steps()
        noted = engine.learned.get(jump.LOOP_POSITION, {})
        return noted.get("from", 0), noted.get("step", 0)


@pytest.fixture(autouse=True)
def no_open_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jump, "file_problem", str)  # pytest has files open


@pytest.mark.parametrize("own_bytes", [lambda _: 0, lambda _: 4096, lambda step: jump.MAX_BYTES * (step == 16)])
def test_the_last_position_is_the_same_on_all_ranks(monkeypatch: pytest.MonkeyPatch, own_bytes: Any) -> None:
    monkeypatch.setattr(jump, "MAX_HISTORY", 32)
    loop = LoggingLoop()
    loop.own_bytes = own_bytes
    loop.run_to(70)
    assert jump.agreed_step(loop.engine, 1) == 32


def test_a_long_history_is_packed_once_and_keeps_the_position_recent(monkeypatch: pytest.MonkeyPatch) -> None:
    packed: list[int] = []
    pack = packing.pack
    monkeypatch.setattr(packing, "pack", lambda entries: packed.append(len(entries)) or pack(entries))  # type: ignore[func-returns-value]
    loop = LoggingLoop()
    assert loop.run_to(20_000) == (1, 19_968)
    assert sum(packed) == 19_968
    loop.log[5]["step"] = 0
    loop.run_to(20_225)
    parts = loop.engine.learned[jump.LOOP_POSITION]["histories"]["log"]
    assert packing.History().load(parts, is_plain=True) == loop.log[:20_224]


def test_no_step_with_a_change_is_left_out() -> None:
    loop = LoggingLoop()
    loop.run_to(600)
    loop.held.append(1)
    assert loop.run_to(1100) == (1, 512)
    assert loop.run_to(1300) == (768, 1280)


@pytest.mark.parametrize(("resume", "span"), [("auto", (0, 0)), ("framework", (1, 8))])
@pytest.mark.parametrize("doubt", ["version", "iterator"])
def test_a_doubt_counts_by_default(resume: str, span: tuple[int, int], doubt: str) -> None:
    loop = LoggingLoop(resume, untested="another version" if doubt == "version" else "")
    loop.held.append(iter("a") if doubt == "iterator" else None)
    assert loop.run_to(9) == span
    assert (doubt in loop.engine.learned[jump._PROBLEM]) == (resume == "auto")


@pytest.mark.parametrize(
    ("resume", "has_failed", "jumps_at"), [("auto", False, 2), ("auto", True, 0), ("framework", True, 2)]
)
def test_after_a_failed_way_back_the_loop_does_not_jump(resume: str, has_failed: bool, jumps_at: int) -> None:
    loop = LoggingLoop(resume)
    loop.run_to(9)
    engine: Any = loop.engine
    engine.steps, engine.checkpointer, engine.has_failed = 2, None, has_failed
    assert loop._plan() == jumps_at


def test_a_position_runs_no_code_unless_the_policy_allows_it() -> None:
    plain = {"epoch": 3, "values": [0.5, None, (b"random",), numpy.float32(2), torch.int8]}
    assert repr(packing.unpack(packing.pack(plain), is_plain=True)) == repr(plain)
    text = packing.pack(Fraction(1, 3))
    assert packing.unpack(text, is_plain=False) == Fraction(1, 3)
    with pytest.raises(pickle.UnpicklingError, match="Fraction"):
        packing.unpack(text, is_plain=True)
    assert packing.unpack(packing.pack(Fraction(1, 3), [Fraction]), [Fraction], is_plain=True) == Fraction(1, 3)


@pytest.mark.parametrize("tensor", [torch.tensor(1.5), torch.ones(2, 3, dtype=torch.bfloat16).T, torch.ones(0, 2)])
def test_a_tensor_of_a_position_stays_one_object(tensor: torch.Tensor) -> None:
    first, second = packing.unpack(packing.pack([tensor, tensor]), is_plain=True)
    assert first is second
    assert first.dtype == tensor.dtype and torch.equal(first, tensor)

"""Pack the states of random generators and of data loader iterators."""

from __future__ import annotations

import random
from typing import Any

import msgspec
import numpy as np
import pytest
import torch

from lmres.adapters.capture.rng import get_rng, kept_rng, pack, set_rng, unpack
from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.patches.loaders import REAL_DELIVERIES, Loaders


def draws() -> tuple[Any, ...]:
    return torch.rand(2).tolist(), random.random(), random.gauss(0, 1), np.random.rand(), np.random.randn()


def test_an_unpacked_state_equals_the_packed_one() -> None:
    random.gauss(0, 1)  # leaves half a pair behind
    np.random.randn()
    packed = pack(get_rng())
    first = draws()
    set_rng(unpack(packed))
    assert draws() == first
    set_rng(unpack(packed))
    assert pack(get_rng()) == packed


def test_damaged_states_are_refused() -> None:
    with pytest.raises(msgspec.MsgspecError):
        unpack(pack(get_rng())[:8])


def test_the_generators_are_restored_after_the_block() -> None:
    before = pack(get_rng())
    with kept_rng():
        draws()
    assert pack(get_rng()) == before


def loaders(*, returning: bool = False) -> Loaders:
    engine = ResumeEngine(resume_step=5 if returning else 0, on_step=print, on_problem=print)
    engine.phase, engine.started_at = "skip" if returning else "live", 0
    return Loaders(engine)


class Loader:
    """Stands for a data loader."""


def test_notes_can_be_written_and_read() -> None:
    first, loader = loaders(), Loader()
    number, _ = first.made(loader)
    for _ in range(REAL_DELIVERIES + 3):
        first.note_delivery(number)
        torch.rand(1)
    notes = first.notes()
    second = loaders(returning=True)
    second.want(notes)
    _, known = second.made(loader)
    assert known is not None
    assert known["delivered"] == REAL_DELIVERIES + 3
    assert len(known["rng_last"]) == REAL_DELIVERIES
    assert second.rng_of_delivery(known, 3) is None
    assert second.rng_of_delivery(known, 4) is known["rng_last"][0]
    assert second.rng_of_delivery(known, REAL_DELIVERIES + 4) is None
    assert second.rng_of_delivery(None, 4) is None


def test_an_iterator_is_created_with_its_noted_generator_state() -> None:
    first, loader = loaders(), Loader()
    torch.manual_seed(3)
    first.made(loader)
    wanted = torch.rand(1)
    notes = first.notes()
    second = loaders(returning=True)
    second.want(notes)
    torch.manual_seed(4)
    second.made(loader)
    assert torch.equal(torch.rand(1), wanted)


def test_iterators_that_are_gone_are_not_noted() -> None:
    class Iterator:
        pass

    noted, loader = loaders(), Loader()
    kept, gone = Iterator(), Iterator()
    for iterator in (kept, gone):
        number, _ = noted.made(loader)
        noted.watch(number, iterator)
    del gone, iterator
    assert list(noted.notes()) == [1]


def test_an_iterator_in_use_stays_noted_while_many_others_come_and_go() -> None:
    noted, loader, kept = loaders(), Loader(), Loader()
    number, _ = noted.made(loader)
    noted.watch(number, kept)
    for _ in range(100):
        noted.watch(noted.made(loader)[0], Loader())
    assert list(noted.notes()) == [1]

"""A pass over a data loader is moved to its place, without the batches before it."""

import contextlib
import random
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, dataloader

from lmres.adapters.capture.rng import get_rng, pack, preserve_rng, set_rng, unpack
from lmres.adapters.loaders.mover import LoaderRestorer
from lmres.adapters.loaders.passes import LoaderTracker
from lmres.adapters.variables import views
from tests.unit.autoresume.variables_kit import Program

READ: list[int] = []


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
    with preserve_rng():
        draws()
    assert pack(get_rng()) == before


@pytest.fixture(name="passes")
def fixture_passes(monkeypatch: pytest.MonkeyPatch) -> LoaderTracker:
    base = dataloader._BaseDataLoaderIter
    for name in ("__init__", "_reset", "_next_index", "__next__"):
        monkeypatch.setattr(base, name, getattr(base, name))  # so that the patch is undone
    monkeypatch.setattr(views, "SPECIAL", dict(views.SPECIAL))
    monkeypatch.setattr(views, "_viewers", {})
    engine: Any = SimpleNamespace(
        is_protected=True, ours=contextlib.nullcontext(), phase="live", resume_step=0, steps=0
    )
    return LoaderTracker(engine)


class Rows:
    def __init__(self, count: int = 40) -> None:
        self.count = count

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, row: int) -> int:
        READ.append(row)
        return row


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        order = random.Random(torch.randint(1000, ()).item())
        for row in range(40):
            READ.append(row)
            yield order.randrange(1000)


def loader(**options: Any) -> Callable[[], Any]:
    return lambda: DataLoader(Rows(), 4, **options)


LOADERS = {
    "in order": loader(),
    "shuffled": loader(shuffle=True),
    "with a generator": lambda: DataLoader(Rows(), 4, True, generator=torch.Generator().manual_seed(1)),
    "distributed": lambda: DataLoader(Rows(), 4, sampler=DistributedSampler(Rows(), 1, 0)),
    "a stream": lambda: DataLoader(Stream(), 4),
}


def moved(passes: LoaderTracker, make: Any, count: int, new_make: Any = None) -> tuple[Any, Any, LoaderRestorer]:
    """Return what a program holds after so many batches of its second pass, and what the next process holds."""
    earlier = Program(SimpleNamespace(loader=make(), batches=None))
    held = earlier.held
    list(held.loader)
    getattr(held.loader.sampler, "set_epoch", id)(1)
    held.batches = iter(held.loader)
    for _ in range(count):
        next(held.batches)
        torch.rand(1)
    capture, later = earlier.capture(), Program(SimpleNamespace(loader=(new_make or make)(), batches=None))
    later.held.batches = iter(later.held.loader)
    next(later.held.batches)
    READ.clear()
    later.restore(capture, move_pass=(mover := LoaderRestorer(passes, capture.graph)))
    return held, later.held, mover


def rest(held: Any) -> list[list[int]]:
    torch.manual_seed(0)  # the restore of the state sets the generators of the process
    return [batch.tolist() for batch in (*held.batches, *held.loader)]


@pytest.mark.parametrize("count", [1, 7, 10])
@pytest.mark.parametrize("name", LOADERS)
def test_the_rest_of_the_pass_and_the_next_one_are_the_same(passes: LoaderTracker, name: str, count: int) -> None:
    then, now, mover = moved(passes, LOADERS[name], count)
    assert (READ, mover.differences, mover.warnings) == ([], [], [])
    assert rest(now) == rest(then)


def test_another_order_is_noticed(passes: LoaderTracker) -> None:
    class Unseeded:
        def __iter__(self) -> Iterator[int]:
            return iter(random.SystemRandom().sample(range(1 << 30), 40))

    _, _, mover = moved(passes, loader(sampler=Unseeded()), 3)
    assert "data order" in str(mover.differences[0])


def test_another_batch_size_keeps_the_share_of_the_pass(passes: LoaderTracker) -> None:
    _, now, mover = moved(passes, loader(), 5, lambda: DataLoader(Rows(), 2))
    assert (next(now.batches).tolist(), mover.length_ratio) == ([18, 19], 2)


def test_a_new_shuffle_takes_effect_and_is_named(passes: LoaderTracker) -> None:
    _, now, mover = moved(passes, lambda: DataLoader(Rows(), 4), 5, lambda: DataLoader(Rows(), 4, shuffle=True))
    assert next(now.batches).tolist() != [20, 21, 22, 23] and "data order" in str(mover.differences[0])


def test_an_iterator_for_an_object_that_only_resembles_a_loader_is_left_alone(passes: LoaderTracker) -> None:
    real = loader()()
    held = {name: getattr(real, name) for name in dir(real) if name[:2] != "__" and name != "batch_sampler"}
    assert next(dataloader._SingleProcessDataLoaderIter(SimpleNamespace(**held))).tolist() == [0, 1, 2, 3]
    assert not list(passes)


def test_a_pass_that_the_program_has_dropped_is_freed(passes: LoaderTracker) -> None:
    kept = iter(made := loader()())
    for _ in range(10):
        next(iter(made))
    assert list(passes) == [kept]

"""A registered data loader kind restores a position that lmres could otherwise only reach by rereading."""

import itertools
import math
import multiprocessing
from types import SimpleNamespace

import pytest
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from lmres.adapters.loaders import workers
from lmres.adapters.loaders.kinds import registry
from lmres.adapters.loaders.kinds.base import DataLoaderKind, IteratorKind, SeekableStreamKind, StreamKind
from lmres.adapters.loaders.mover import LoaderRestorer
from lmres.adapters.variables import names, opaque, values
from tests.unit.autoresume.test_loaders import fixture_passes  # noqa: F401
from tests.unit.autoresume.variables_kit import Program

ROWS = 40
BATCH_SIZE = 2
CONSUMED_BATCHES = 12


class Reader:
    """A library's iterable. Its module is excluded from snapshots, so only a kind can restore its position."""

    __module__ = "toy.reader"

    def __init__(self):
        self.start = 0
        self.position = 0
        self.read_counts = multiprocessing.RawArray("i", ROWS)

    def __iter__(self):
        worker = get_worker_info()
        rows = range(worker.id, ROWS, worker.num_workers) if worker else range(ROWS)
        self.position, self.start = self.start, 0
        for row in rows[self.position :]:
            self.position += 1
            self.read_counts[row] += 1
            yield row


class ToyStream(Reader, IterableDataset):
    __module__ = "toy.reader"


class ToyIterator(Reader):
    __module__ = "toy.reader"

    def __iter__(self):
        return self

    def __next__(self):
        if self.position == ROWS:
            raise StopIteration
        self.position += BATCH_SIZE
        return list(range(self.position - BATCH_SIZE, self.position))


class ToyLoader(DataLoader):
    def __init__(self, reader, **options):
        self.reader = reader
        if isinstance(reader, IterableDataset):
            super().__init__(reader, BATCH_SIZE, **options)
        else:
            super().__init__(range(ROWS), BATCH_SIZE, sampler=reader, **options)


class ToyStreamKind(StreamKind):
    excluded_modules = ("toy.reader",)

    def matches(self, dataset):
        return isinstance(dataset, ToyStream)

    def get_state(self, dataset):
        return dataset.position

    def set_state(self, dataset, state):
        dataset.start = state


class ToySeekableKind(SeekableStreamKind):
    excluded_modules = ("toy.reader",)

    def matches(self, dataset):
        return isinstance(dataset, ToyStream)

    def get_start_state(self, dataset):
        return {}

    def seek(self, dataset, start_state, samples):
        dataset.start = samples

    def seek_to_end(self, dataset, start_state):
        dataset.start = 0


class ToyLoaderKind(DataLoaderKind):
    excluded_modules = ("toy.reader",)

    def matches(self, loader):
        return isinstance(loader, ToyLoader)

    def get_state(self, loader, iterator):
        prefetched = loader.num_workers * (loader.prefetch_factor or 0) * BATCH_SIZE
        return {"row": loader.reader.position - prefetched}

    def set_state(self, loader, state):
        loader.reader.start = state["row"]


class ToyIteratorKind(IteratorKind):
    excluded_modules = ("toy.reader",)

    def matches(self, cls):
        return cls is ToyIterator

    def get_state(self, iterator):
        return iterator.position

    def set_state(self, iterator, state):
        iterator.position = state


@pytest.fixture(autouse=True)
def temporary_registry(monkeypatch):
    for name, value in vars(registry).items():
        if isinstance(value, list):
            monkeypatch.setattr(registry, name, list(value))
    monkeypatch.setattr(values, "state_accessors", list(values.state_accessors))
    monkeypatch.setattr(opaque, "_PACKAGES_WITHOUT_READERS", set(opaque._PACKAGES_WITHOUT_READERS))
    yield
    names.EXCLUDED_MODULES.discard("toy.reader")
    names.is_walked.cache_clear()


def start_program(loader, batches):
    program = Program(SimpleNamespace(loader=loader, iterator=None))
    program.held.iterator = iter(loader)
    list(itertools.islice(program.held.iterator, batches))
    return program


def with_workers(reader):
    return ToyLoader(reader, num_workers=2, multiprocessing_context="fork")


@pytest.mark.parametrize(
    ("kind", "make_reader", "make_loader"),
    [
        pytest.param(ToyStreamKind, ToyStream, ToyLoader, id="stream"),
        pytest.param(ToyStreamKind, ToyStream, with_workers, id="stream with workers"),
        pytest.param(ToySeekableKind, ToyStream, ToyLoader, id="seekable stream"),
        pytest.param(ToyLoaderKind, Reader, ToyLoader, id="loader"),
        pytest.param(ToyLoaderKind, Reader, with_workers, id="loader with workers"),
        pytest.param(ToyLoaderKind, ToyStream, ToyLoader, id="loader over a stream"),
        pytest.param(ToyIteratorKind, ToyIterator, iter, id="iterator"),
    ],
)
def test_a_registered_kind_restores_the_position_without_rereading(passes, monkeypatch, kind, make_reader, make_loader):
    monkeypatch.setattr(workers, "STATE_TIME_BUDGET", math.inf)  # workers save their state after every batch
    registry.register(kind())
    original = start_program(make_loader(make_reader()), CONSUMED_BATCHES)
    capture = original.capture()

    reader = make_reader()
    restarted = start_program(make_loader(reader), 1)
    mover = LoaderRestorer(passes, capture.graph)
    assert restarted.restore(capture, move_pass=mover) == []
    assert mover.differences == mover.faults == []

    expected = [int(row) for batch in original.held.iterator for row in batch]
    assert [int(row) for batch in restarted.held.iterator for row in batch] == expected
    consumed_rows = CONSUMED_BATCHES * BATCH_SIZE
    assert sorted(expected) == list(range(consumed_rows, ROWS))
    assert reader.read_counts[consumed_rows - 1] == 0

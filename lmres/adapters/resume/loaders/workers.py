"""Note and load the state of a loader worker: its random generators, its data set, and the place of its stream.

A task takes the place of a batch's indices, and the note travels back with the batch. So a note belongs to a known
batch however far the workers have fetched ahead, and the program never waits for it.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from lmres.adapters.capture import rng
from lmres.adapters.interpose import patches, table
from lmres.adapters.resume.loaders import streams
from lmres.adapters.variables import nodes
from lmres.adapters.variables.baseline import Baseline
from lmres.adapters.variables.frozen import freeze, thaw
from lmres.adapters.variables.walk import walk
from lmres.adapters.variables.write import hides
from lmres.system.torch_names import describe

NOTES_SHARE = 0.01
"""Of a worker's time."""
MAX_NOTE_BYTES = 16 << 20


class Note(NamedTuple):
    """The state of a worker after ``count`` of its batches in a pass."""

    count: int  # type: ignore[assignment]
    data: bytes


@dataclass(slots=True)
class Task:
    """``must_note``: whatever it costs. ``is_bare``: without the stream, whose state the loader keeps itself.

    Only in a worker's first task: ``count``, the batches that it has left out, and ``notes``, by worker. It answers
    without a batch until it is at its note."""

    indices: Any
    must_note: bool = False
    is_bare: bool = False
    count: int = 0
    notes: Mapping[int, Note] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _received, (self.indices, self.must_note, self.is_bare, self.count, self.notes)


@dataclass(slots=True)
class Answer:
    """``problem``: why a note could not be loaded."""

    worker: int
    batch: Any = None
    note: Note | None = None
    problem: str = ""

    def pin_memory(self) -> Answer:
        from torch.utils.data._utils.pin_memory import pin_memory

        self.batch = pin_memory(self.batch)
        return self


class _Reader:
    """The one data set of this worker, which may read it in several passes."""

    def __init__(self) -> None:
        self._baseline: Baseline | None = None
        self._fetcher: Any = None
        self._goal: Note | None = None
        self._count = 0
        self._next_note_s = 0.0

    def answer(self, task: Task, fetcher: Any, fetch: Callable[[], Any]) -> Answer:
        """Raises only what ``fetch`` raises."""
        answer = Answer(torch.utils.data.get_worker_info().id)
        if self._baseline is None:
            self._baseline = Baseline()
            with contextlib.suppress(Exception):  # then each note fails too, and the batches are read again
                walk(_held(fetcher), self._baseline)
        if fetcher is not self._fetcher:
            self._fetcher, self._count, self._goal = fetcher, task.count, (task.notes or {}).get(answer.worker)
        goal = self._goal
        self._count += 1
        if goal is not None and self._count <= goal.count:
            return answer
        self._goal, state = None, None
        try:
            state = _load(fetcher, goal) if goal is not None else None
        except Exception as error:
            answer.problem = f"{describe(error):.200}"
        if state is None:
            answer.batch = fetch()
        else:
            answer.batch = streams.first_fetch(fetcher.dataset, functools.partial(streams.load, fetcher, state), fetch)
        if task.must_note or time.monotonic() >= self._next_note_s:
            answer.note = self._note(fetcher, is_bare=task.is_bare)
        return answer

    def _note(self, fetcher: Any, *, is_bare: bool) -> Note | None:
        """Return None if the worker's state is not known. Its batches are read again then."""
        began_s, data = time.thread_time(), None
        with contextlib.suppress(Exception):
            held = {} if is_bare else _held(fetcher) | _stream(fetcher)
            frozen, graph = freeze(held, self._baseline)
            if "stream" in held and hides(graph, graph[0].values[-1]):
                state = streams.state_of(fetcher)
                frozen = freeze(_held(fetcher) | {"<state": state}, self._baseline)[0] if state else b""
            if 0 < len(frozen) <= MAX_NOTE_BYTES:
                data = nodes.encode((rng.pack(rng.get_rng()), frozen, getattr(fetcher, "ended", False)))
        self._next_note_s = time.monotonic() + (time.thread_time() - began_s) / NOTES_SHARE
        return Note(self._count, data) if data is not None else None


def _held(fetcher: Any) -> dict[str, Any]:
    return {"dataset": fetcher.dataset, "collate_fn": fetcher.collate_fn}


def _stream(fetcher: Any) -> dict[str, Any]:
    return {"stream": fetcher.dataset_iter} if hasattr(fetcher, "dataset_iter") else {}


def _load(fetcher: Any, note: Note) -> Any:
    """Load a note. Return the stream's own state, if that is still to be loaded."""
    generators, frozen, ended = nodes.decode(note.data, tuple[bytes, bytes, bool])
    stream = _stream(fetcher) if note.count else {}  # else the note is from the end of the pass before
    found = thaw(frozen, _held(fetcher) | stream)
    if stream and "stream" in found:
        fetcher.dataset_iter, fetcher.ended = found["stream"], ended
    rng.set_rng(rng.unpack(generators))
    return found.get("<state") if note.count else None


def _received(*fields: Any) -> Task:
    """Return the task in a loader worker. A spawned one has none of the patches, so they are made here."""
    _patch_worker()
    return Task(*fields)


@functools.cache
def _patch_worker() -> None:
    from torch.utils.data._utils import fetch

    reader = _Reader()

    def answering(original: Any) -> Any:
        def fetch_batch(fetcher: Any, indices: Any) -> Any:
            if type(indices) is not Task:
                return original(fetcher, indices)
            return reader.answer(indices, fetcher, lambda: original(fetcher, indices.indices))

        return fetch_batch

    for kind in (fetch._MapDatasetFetcher, fetch._IterableDatasetFetcher):
        patches.wrap(table.FETCHERS, kind, "fetch", answering)

"""Save and restore the state of DataLoader workers: their RNGs, datasets and positions in iterable datasets.

A worker receives a ``Task`` instead of a batch's indices, and sends its state back together with the batch. Each state
therefore belongs to a known batch, however far the workers have prefetched, and the program never waits for it.
Persistent workers also report the state in which they start each later pass.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import time
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch.utils.data._utils.fetch import _BaseDatasetFetcher as Fetcher
from torch.utils.data._utils.fetch import _IterableDatasetFetcher, _MapDatasetFetcher
from torch.utils.data._utils.pin_memory import pin_memory

from lmres.adapters.capture import rng
from lmres.adapters.capture.nested import MISSING
from lmres.adapters.interpose import patches, table
from lmres.adapters.loaders import streams
from lmres.adapters.loaders.kinds import registry
from lmres.adapters.loaders.position_check import find_unrestored
from lmres.adapters.runtime import loader_signals
from lmres.adapters.variables import nodes, shared_values
from lmres.adapters.variables.baseline import Baseline
from lmres.adapters.variables.opaque import has_opaque_source
from lmres.adapters.variables.serialization import graph_of, restore_objects, serialize_objects
from lmres.adapters.variables.walk import walk
from lmres.system.torch_support import explain_error

STATE_TIME_BUDGET = 0.01
"""The fraction of its time that a worker may spend on saving its state."""
MAX_STATE_BYTES = 16 << 20


class WorkerNote(NamedTuple):
    """The saved state of a DataLoader worker.

    Attributes:
        count: The number of batches that the worker had fetched in the current pass.
        data: The encoded RNG states, dataset and iterator position.
        totals: The worker's changes to shared values until then. A snapshot does not store them.
    """

    count: int  # type: ignore[assignment]
    data: bytes
    totals: shared_values.Totals | None = None


def map_saved_state(data: bytes, convert: Callable[[bytes], bytes]) -> bytes:
    """Apply ``convert`` to the serialized objects in ``WorkerNote.data``."""
    rng_state, frozen, ended = nodes.decode(data, tuple[bytes, bytes, bool])
    return nodes.encode((rng_state, convert(frozen), ended))


def skippable_batches(worker_states: Mapping[int, WorkerNote], num_workers: int) -> int:
    """Return how many batches at the start of a pass are covered by the saved states of all workers."""
    if any(worker not in worker_states for worker in range(num_workers)):
        return 0
    return min(worker_states[worker].count for worker in range(num_workers)) * num_workers


@dataclass(slots=True)
class Task:
    """The request that a DataLoader worker receives instead of a batch's indices.

    ``count``, ``notes``, ``first_fetch`` and ``ledger`` are set only in a worker's first task.

    Attributes:
        indices: The indices of the batch.
        must_note: Whether to save the worker's state regardless of ``STATE_TIME_BUDGET``.
        is_bare: Whether to save only the RNG states, because the loader saves the dataset's state itself.
        count: The number of this worker's batches that were skipped.
        notes: The states to load, by worker id. A worker answers without a batch until it reaches its state's count.
        first_fetch: For a reread iterable dataset, a function that runs the fetch which it is passed.
        ledger: The path of the ledger for changes to shared values, if the program has any.
    """

    indices: object
    must_note: bool = False
    is_bare: bool = False
    count: int = 0
    notes: Mapping[int, WorkerNote] | None = None
    first_fetch: Callable[[Callable[[], object]], object] | None = None
    ledger: str = ""

    def __reduce__(self) -> tuple[object, ...]:
        return _received, (
            self.indices,
            self.must_note,
            self.is_bare,
            self.count,
            self.notes,
            self.first_fetch,
            self.ledger,
        )


@dataclass(slots=True)
class WorkerAnswer:
    """The response that a DataLoader worker sends instead of a bare batch.

    Attributes:
        worker: The worker's id.
        note: The worker's state after this batch, if it was saved.
        problem: Why the worker could not load a saved state, or an empty string.
        has_lost_position: Whether that state was in the middle of a stream. There is no batch then.
        has_dataset_state: Whether a resume would rely on the dataset's own ``state_dict``.
    """

    worker: int
    batch: object = None
    note: WorkerNote | None = None
    problem: str = ""
    has_lost_position: bool = False
    has_dataset_state: bool = False

    def pin_memory(self) -> WorkerAnswer:
        self.batch = pin_memory(self.batch)
        return self


class Restart:
    """Collects the states in which persistent workers start their next pass.

    This object replaces the shared seed in the message with which torch starts a pass. Only an ``IterDataPipe`` uses
    that seed. Each worker receives the message after its last task, and sends it back before the new pass starts. The
    states are saved and collected as side effects of unpickling.

    Args:
        notes: The dict to fill with the states, by worker id.
        goals: The states that the workers were asked to load in the previous pass.
    """

    def __init__(self, notes: dict[int, WorkerNote], goals: Mapping[int, WorkerNote]) -> None:
        self.notes = notes
        self._goals = goals
        _restarts[id(self)] = self

    def __reduce__(self) -> tuple[object, ...]:
        return _restarted, (id(self), self._goals)


_restarts: weakref.WeakValueDictionary[int, Restart] = weakref.WeakValueDictionary()


@dataclass(slots=True)
class _Restarted:
    """A worker's reply to a ``Restart``. Unpickling it delivers the worker's state."""

    key: int
    worker: int
    note: WorkerNote | None

    def __reduce__(self) -> tuple[object, ...]:
        return _take_note, (self.key, self.worker, self.note)


def _restarted(key: int, goals: Mapping[int, WorkerNote]) -> _Restarted:
    """Save the worker's state for the next pass. This runs in a worker when it unpickles a ``Restart``."""
    worker = torch.utils.data.get_worker_info().id
    return _Restarted(key, worker, _patch_worker().restart(goals.get(worker)))


def _take_note(key: int, worker: int, note: WorkerNote | None) -> None:
    """Store a worker's state in its ``Restart``. This runs in the training process when it unpickles the reply."""
    restart = _restarts.get(key)
    if note is not None and restart is not None:
        restart.notes[worker] = note


class _TaskRunner:
    """Runs the tasks in a DataLoader worker, which has a single dataset but may serve several passes."""

    def __init__(self) -> None:
        self._baseline: Baseline | None = None
        self._fetcher: Fetcher | None = None
        self._pending_state: WorkerNote | None = None
        self._count = 0
        self._next_save_s = 0.0
        self._has_dataset_state = False
        self._ledger: shared_values.WorkerLedger | None = None

    def run(self, task: Task, fetcher: Fetcher, fetch: Callable[[], object]) -> WorkerAnswer:
        """Fetch a task's batch, loading a pending state before the fetch and saving the state afterwards if due.

        Errors from restoring the worker's objects are reported in the answer. Errors from ``fetch``, and from loading
        the dataset's own state, propagate.
        """
        answer = WorkerAnswer(torch.utils.data.get_worker_info().id)
        if task.ledger and self._ledger is None:
            self._count_shared_changes(task.ledger, answer.worker)
        if self._baseline is None:
            self._baseline = Baseline()
            with contextlib.suppress(Exception):  # on failure, saving fails too, and a resume rereads the batches
                walk(_dataset_roots(fetcher), self._baseline)
        if fetcher is not self._fetcher:
            self._fetcher = fetcher
            self._count = task.count
            if task.notes:
                self._pending_state = task.notes.get(answer.worker, self._pending_state)

        pending = self._pending_state
        self._count += 1
        if pending is not None and self._count <= pending.count:
            return answer

        self._pending_state = None
        state = None
        if pending is not None:
            try:
                state = _load_worker_state(fetcher, pending, self._baseline)
            except Exception as error:
                answer.problem = f"{explain_error(error):.200}"
            if answer.problem and pending.count and _stream_roots(fetcher):  # a partly restored stream may never yield
                answer.has_lost_position = True
                return answer

        if pending is None and task.first_fetch is not None:
            answer.batch = task.first_fetch(fetch)
        elif state is None:
            answer.batch = fetch()
        else:
            answer.batch = streams.load_and_fetch(
                fetcher.dataset, functools.partial(streams.set_state, fetcher, state), fetch
            )
        if task.must_note or time.monotonic() >= self._next_save_s:
            answer.note = self._save_state(fetcher, rng_only=task.is_bare)
            answer.has_dataset_state = (task.is_bare or self._has_dataset_state) and streams.has_own_state(fetcher)
        return answer

    def _count_shared_changes(self, path: str, worker: int) -> None:
        module = sys.modules.get("multiprocessing.sharedctypes")
        if module is not None:  # a spawned worker has imported it if it has received a shared value
            self._ledger = shared_values.WorkerLedger(path, worker)
            counting = self._ledger.counting_property(module.Synchronized.value)
            patches.set_attribute(table.FETCHERS, module.Synchronized, "value", counting)

    def restart(self, saved_state: WorkerNote | None) -> WorkerNote | None:
        """Return the worker's state at the start of a new pass.

        Args:
            saved_state: The state that the worker was asked to load in the previous pass. It carries over if no fetch
                has loaded it.
        """
        pending = self._pending_state
        if pending is None and self._fetcher is None:
            pending = saved_state
        if pending is not None:
            self._pending_state = WorkerNote(0, pending.data)
            return self._pending_state

        self._count = 0
        if self._fetcher is None:
            return None
        return self._save_state(self._fetcher)

    def _save_state(self, fetcher: Fetcher, *, rng_only: bool = False) -> WorkerNote | None:
        """Return the worker's current state, or None if it cannot be saved. A resume then rereads the batches."""
        start_s = time.thread_time()
        data = None
        with contextlib.suppress(Exception):
            frozen = self._serialize(fetcher, rng_only=rng_only)
            if 0 < len(frozen) <= MAX_STATE_BYTES:
                data = nodes.encode((rng.pack(rng.get_rng()), frozen, getattr(fetcher, "ended", False)))

        cost_s = time.thread_time() - start_s
        self._next_save_s = time.monotonic() + cost_s / STATE_TIME_BUDGET
        if data is None:
            return None
        return WorkerNote(self._count, data, self._ledger.totals() if self._ledger is not None else None)

    def _serialize(self, fetcher: Fetcher, *, rng_only: bool) -> bytes:
        """Serialize the dataset and the position of its stream. The result is empty if that position is unknown."""
        roots = {}
        if not rng_only:
            roots = _dataset_roots(fetcher)
            if self._count:
                roots |= _stream_roots(fetcher)

        has_stream = "stream" in roots
        if not has_stream or registry.find_stream_kind(fetcher.dataset) is None:
            frozen, graph = serialize_objects(roots, self._baseline)
            if not has_stream or not has_opaque_source(graph, graph[0].parts()["stream"]):
                return frozen

        state = streams.get_state(fetcher)
        if state is None:
            return b""
        self._has_dataset_state = True
        frozen, _ = serialize_objects(_dataset_roots(fetcher) | {"<state": state}, self._baseline)
        return frozen


def _dataset_roots(fetcher: Fetcher) -> dict[str, object]:
    return {"dataset": fetcher.dataset, "collate_fn": fetcher.collate_fn}


def _stream_roots(fetcher: Fetcher) -> dict[str, object]:
    if hasattr(fetcher, "dataset_iter"):
        return {"stream": fetcher.dataset_iter}
    return {}


def _load_worker_state(fetcher: Fetcher, state: WorkerNote, baseline: Baseline) -> Any:
    """Restore a worker's RNGs and dataset. Return the state to pass to ``streams.set_state``, or None."""
    rng_state, frozen, ended = nodes.decode(state.data, tuple[bytes, bytes, bool])
    stream = _stream_roots(fetcher) if state.count else {}  # a count of 0 marks the end of the previous pass
    restored = restore_objects(frozen, _dataset_roots(fetcher) | stream)
    if stream and "stream" in restored:
        _require_position(graph_of(frozen), restored["stream"], baseline)
        fetcher.dataset_iter = restored["stream"]
        fetcher.ended = ended
    rng.set_rng(rng.unpack(rng_state))

    if state.count:
        return restored.get("<state")
    if "dataset" in restored and _stream_roots(fetcher):  # the existing iterator predates the restore
        fetcher.dataset_iter = iter(fetcher.dataset)
    return None


def _require_position(saved: nodes.Graph, stream: object, baseline: Baseline) -> None:
    """Raise ``ValueError`` unless a restored stream is at its saved position."""
    if stream is MISSING:
        raise ValueError("the position of its iterable dataset could not be restored")
    live = walk({"stream": stream}, baseline, is_brief=True, may_pack=lambda container: False).graph
    problem = find_unrestored(saved, saved[0].parts()["stream"], live, live[0].parts()["stream"])
    if problem:
        raise ValueError(problem)


def _received(*fields: Any) -> Task:
    """Unpickle a ``Task`` in a worker, and install the patches, which a spawned worker does not inherit."""
    _patch_worker()
    return Task(*fields)


@functools.cache
def _patch_worker() -> _TaskRunner:
    """Patch this worker's fetchers to accept tasks, once per process, and return the task runner."""
    reader = _TaskRunner()
    loader_signals.protect_worker()  # again, because ``worker_init_fn`` may have set handlers or started a subprocess

    def wrap_fetch(original: Callable[..., object]) -> Callable[..., object]:
        def fetch_batch(fetcher: Fetcher, indices: object) -> object:
            if type(indices) is not Task:
                return original(fetcher, indices)
            try:
                return reader.run(indices, fetcher, lambda: original(fetcher, indices.indices))
            finally:
                loader_signals.protect_worker()  # the dataset may have started a subprocess, which unblocks the signals

        return fetch_batch

    for fetcher_class in (_MapDatasetFetcher, _IterableDatasetFetcher):
        patches.wrap(table.FETCHERS, fetcher_class, "fetch", wrap_fetch)
    return reader

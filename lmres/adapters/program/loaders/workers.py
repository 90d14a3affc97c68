"""Note and load the state of a loader worker: its random generators, its data set, and the place of its stream.

A task takes the place of a batch's indices, and the note travels back with the batch. So a note belongs to a known
batch however far the workers have fetched ahead, and the program never waits for it. Workers that persist also note the
state with which they begin a later pass.

A worker stays alive when all processes of a job get a signal, since its death would end the program in mid-step.
It still ends at once when its parent asks, as torch does. Only ``sigwaitinfo`` tells who has sent a signal, and that
needs the signal blocked. Another program would inherit the block, so a thread that starts one gives it up.
"""

from __future__ import annotations

import contextlib
import functools
import math
import multiprocessing
import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.utils.data._utils.fetch import _BaseDatasetFetcher as Fetcher
from torch.utils.data._utils.fetch import _IterableDatasetFetcher, _MapDatasetFetcher
from torch.utils.data._utils.pin_memory import pin_memory

from lmres.adapters.capture import rng
from lmres.adapters.interpose import patches, table
from lmres.adapters.program.loaders import streams
from lmres.adapters.program.loaders.kinds import registry
from lmres.adapters.program.outputs import clearing
from lmres.adapters.runtime.signals import MAX_DEFER_S, inherited_handlers
from lmres.adapters.variables import nodes
from lmres.adapters.variables.baseline import Baseline
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.opaque import has_opaque_source
from lmres.adapters.variables.serialization import restore_objects, serialize_objects
from lmres.adapters.variables.walk import walk
from lmres.system.linux import TERMINATION_SIGNALS, USER_SIGNALS
from lmres.system.torch_support import explain_error

STATE_TIME_BUDGET = 0.01
"""Of a worker's time."""
MAX_STATE_BYTES = 16 << 20
SIGNAL_GRACE_S = MAX_DEFER_S + 30
_DEFAULT_HANDLERS = (signal.SIG_DFL, signal.default_int_handler)
_POLL_S = 0.02
_SPAWN_EVENTS = frozenset({"subprocess.Popen", "os.system", "os.posix_spawn", "os.exec", "os.fork", "os.forkpty"})


class WorkerNote(NamedTuple):
    """The state of a worker after ``count`` of its batches in a pass."""

    count: int  # type: ignore[assignment]
    data: bytes


def skippable_batches(worker_states: Mapping[int, WorkerNote], num_workers: int) -> int:
    """Return how many batches at the start of a pass are covered by the saved states of all workers."""
    if any(worker not in worker_states for worker in range(num_workers)):
        return 0
    return min(worker_states[worker].count for worker in range(num_workers)) * num_workers


@dataclass(slots=True)
class Task:
    """What a loader worker gets in place of the indices of a batch.

    ``must_note``: whatever it costs. ``is_bare``: without the stream, whose state the loader keeps itself.

    Only in a worker's first task: ``count``, the batches that it has left out, and ``notes``, by worker. It answers
    without a batch until it is at its note. ``began_s``: when a stream that is read again first began."""

    indices: object
    must_note: bool = False
    is_bare: bool = False
    count: int = 0
    notes: Mapping[int, WorkerNote] | None = None
    began_s: float = 0.0

    def __reduce__(self) -> tuple[object, ...]:
        return _received, (self.indices, self.must_note, self.is_bare, self.count, self.notes, self.began_s)


@dataclass(slots=True)
class WorkerAnswer:
    """What a loader worker sends in place of a batch. ``problem``: why a note could not be loaded."""

    worker: int
    batch: object = None
    note: WorkerNote | None = None
    problem: str = ""

    def pin_memory(self) -> WorkerAnswer:
        self.batch = pin_memory(self.batch)
        return self


class Restart:
    """Fills ``notes`` with the state in which workers that persist begin the next pass. ``goals``: the notes that they
    were to load in the last one.

    It takes the place of the seed in the message with which torch begins a pass. Each worker receives that after its
    last task, and sends it back before the pass begins. Only a data pipe has such a seed."""

    def __init__(self, notes: dict[int, WorkerNote], goals: Mapping[int, WorkerNote]) -> None:
        self.notes = notes
        self._goals = goals
        _restarts[id(self)] = self

    def __reduce__(self) -> tuple[object, ...]:
        return _restarted, (id(self), self._goals)


_restarts: weakref.WeakValueDictionary[int, Restart] = weakref.WeakValueDictionary()


@dataclass(slots=True)
class _Restarted:
    key: int
    worker: int
    note: WorkerNote | None

    def __reduce__(self) -> tuple[object, ...]:
        return _take_note, (self.key, self.worker, self.note)


def _restarted(key: int, goals: Mapping[int, WorkerNote]) -> _Restarted:
    """Runs in a worker."""
    worker = torch.utils.data.get_worker_info().id
    return _Restarted(key, worker, _patch_worker().restart(goals.get(worker)))


def _take_note(key: int, worker: int, note: WorkerNote | None) -> None:
    """Runs in the program's process."""
    restart = _restarts.get(key)
    if note is not None and restart is not None:
        restart.notes[worker] = note


class _TaskRunner:
    """The one data set of this worker, which may read it in several passes."""

    def __init__(self) -> None:
        self._baseline: Baseline | None = None
        self._fetcher: Fetcher | None = None
        self._pending_state: WorkerNote | None = None
        self._count = 0
        self._next_save_s = 0.0

    def run(self, task: Task, fetcher: Fetcher, fetch: Callable[[], object]) -> WorkerAnswer:
        """Raises only what ``fetch`` raises."""
        answer = WorkerAnswer(torch.utils.data.get_worker_info().id)
        if self._baseline is None:
            self._baseline = Baseline()
            with contextlib.suppress(Exception):  # then each note fails too, and the batches are read again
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
                state = _load_worker_state(fetcher, pending)
            except Exception as error:
                answer.problem = f"{explain_error(error):.200}"

        if pending is None and task.began_s:
            answer.batch = _fetch_hiding_newer_files(task.began_s, fetch)
        elif state is None:
            answer.batch = fetch()
        else:
            answer.batch = streams.load_and_fetch(
                fetcher.dataset, functools.partial(streams.set_state, fetcher, state), fetch
            )
        if task.must_note or time.monotonic() >= self._next_save_s:
            answer.note = self._save_state(fetcher, rng_only=task.is_bare)
        return answer

    def restart(self, saved_state: WorkerNote | None) -> WorkerNote | None:
        """Return the note for the beginning of a pass. That is the goal of the last one if no fetch has loaded it."""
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
        """Return None if the worker's state is not known. Its batches are read again then."""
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
        return WorkerNote(self._count, data)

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
        frozen, _ = serialize_objects(_dataset_roots(fetcher) | {"<state": state}, self._baseline)
        return frozen


def _fetch_hiding_newer_files(cutoff_s: float, fetch: Callable[[], object]) -> object:
    """Fetch the first batch without the checkpoints that were written after a time. A stream may load the newest one by
    itself, and would then not begin where it did."""

    def is_newer(path: Path) -> bool:
        return os.path.lexists(path) and path.lstat().st_mtime > cutoff_s

    clearing.hide_checkpoints(is_newer, lambda: True)
    try:
        return fetch()
    finally:
        patches.remove(table.HIDDEN_CHECKPOINTS)


def _dataset_roots(fetcher: Fetcher) -> dict[str, object]:
    return {"dataset": fetcher.dataset, "collate_fn": fetcher.collate_fn}


def _stream_roots(fetcher: Fetcher) -> dict[str, object]:
    if hasattr(fetcher, "dataset_iter"):
        return {"stream": fetcher.dataset_iter}
    return {}


def _load_worker_state(fetcher: Fetcher, state: WorkerNote) -> Any:
    """Load a note. Return the stream's own state, if that is still to be loaded."""
    rng_state, frozen, ended = nodes.decode(state.data, tuple[bytes, bytes, bool])
    stream = _stream_roots(fetcher) if state.count else {}  # else the note is from the end of the pass before
    restored = restore_objects(frozen, _dataset_roots(fetcher) | stream)
    if restored.get("stream") is MISSING:
        raise ValueError("the position of its iterable dataset could not be restored")
    if stream and "stream" in restored:
        fetcher.dataset_iter = restored["stream"]
        fetcher.ended = ended
    rng.set_rng(rng.unpack(rng_state))

    if state.count:
        return restored.get("<state")
    if "dataset" in restored and _stream_roots(fetcher):  # it was made from the data set as that was set up
        fetcher.dataset_iter = iter(fetcher.dataset)
    return None


def _received(*fields: Any) -> Task:
    """Return the task in a loader worker. A spawned one has none of the patches, so they are made here."""
    _patch_worker()
    return Task(*fields)


@functools.cache
def _patch_worker() -> _TaskRunner:
    reader = _TaskRunner()
    _defer_termination_signals()

    def wrap_fetch(original: Callable[..., object]) -> Callable[..., object]:
        def fetch_batch(fetcher: Fetcher, indices: object) -> object:
            if type(indices) is not Task:
                return original(fetcher, indices)
            return reader.run(indices, fetcher, lambda: original(fetcher, indices.indices))

        return fetch_batch

    for fetcher_class in (_MapDatasetFetcher, _IterableDatasetFetcher):
        patches.wrap(table.FETCHERS, fetcher_class, "fetch", wrap_fetch)
    return reader


def _defer_termination_signals() -> None:
    """Call it in a loader worker, before that has other threads. What it has set for itself stays in force."""
    parent = multiprocessing.parent_process()
    if parent is None:
        return
    handlers = {signum: signal.getsignal(signum) for signum in (*TERMINATION_SIGNALS, *USER_SIGNALS)}
    blocked = {
        signum for signum, action in handlers.items() if action in (*_DEFAULT_HANDLERS, inherited_handlers.get(signum))
    }
    fatal = {signum for signum in TERMINATION_SIGNALS if handlers[signum] in _DEFAULT_HANDLERS}

    def on_audit_event(event: str, arguments: object) -> None:
        if event in _SPAWN_EVENTS:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked)

    def wait(first_parent: int) -> None:
        """That is another process than the program if a fork server has made this one."""
        received: signal.struct_siginfo | None = signal.sigwaitinfo(blocked)
        deadline_s = math.inf
        while os.getppid() == first_parent:
            if received is not None and received.si_pid == parent.pid and received.si_signo in TERMINATION_SIGNALS:
                break
            if received is not None and received.si_signo in fatal:
                deadline_s = min(deadline_s, time.monotonic() + SIGNAL_GRACE_S)
            if time.monotonic() > deadline_s:
                os._exit(1)
            received = signal.sigtimedwait(blocked, _POLL_S)
        os._exit(0)

    signal.pthread_sigmask(signal.SIG_BLOCK, blocked)
    sys.addaudithook(on_audit_event)
    threading.Thread(target=wait, args=(os.getppid(),), name="lmres-signals", daemon=True).start()

"""Move each kind of iterator: torch's with and without workers, and those of torchdata's ``StatefulDataLoader``."""

from __future__ import annotations

import contextlib
import itertools
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import torch

from lmres.adapters.capture import rng
from lmres.adapters.resume.bookmarks import source
from lmres.adapters.resume.bookmarks.passes import Follower, Pass
from lmres.adapters.resume.bookmarks.source import Doubt
from lmres.adapters.resume.bookmarks.tasks import Answer, Task, perform
from lmres.adapters.resume.bookmarks.trail import Bookmark, Key


class _Restartable(Pass):
    """Remembers on the way back how the pass began."""

    def __init__(self, follower: Follower, loader: Any, key: Key, deliver: Callable[[Any], Any]) -> None:
        super().__init__(follower, loader, key, deliver)
        self._first_state: bytes | None = None
        own = loader_generators(loader) if follower.stage != "real" else ()
        self._first_generators = [(each, each.get_state()) for each in own if isinstance(each, torch.Generator)]

    def _restart(self, iterator: Any, *state: Any) -> None:
        """Make the iterator anew, in the same object: the program holds it."""
        loader = self.loader
        if loader.num_workers:
            iterator._shutdown_workers()
        type(iterator).__init__(iterator, loader, *state)

    def _as_at_first(self, *, is_independent: bool = False) -> None:
        """``is_independent``: earlier passes leave nothing behind, so it does not matter that they were skipped."""
        if not (is_independent or self.follower.skips_since == self.key):
            raise Doubt("earlier passes were skipped")
        rng.set_rng(self._start.state)
        for generator, state in self._first_generators:
            generator.set_state(state)


class LocalPass(_Restartable):
    """Of a stream that the program's own process reads."""

    def begun(self, iterator: Any) -> None:
        if self.follower.stage == "waiting" or self.follower.skips_since == self.key:
            with contextlib.suppress(Exception):  # ``begin_again`` reports it. Some datasets have no state this early
                self._first_state = self._state(iterator)

    def _state(self, iterator: Any) -> bytes:
        return source.Source().note(iterator._dataset_fetcher)

    def fetch(self, iterator: Any) -> Any:
        task, dataset = self.task(), self.follower.source
        try:
            if task is None:
                return self._deliver(iterator)
            before = rng.pack(rng.get_rng())
            answer = perform(task, dataset, iterator._dataset_fetcher, lambda: self._deliver(iterator))
            answer.draws = before if before != rng.pack(rng.get_rng()) else b""
            return answer
        finally:
            dataset.fetched()

    def load(self, iterator: Any, bookmark: Bookmark) -> None:
        self.sent = self.count
        self.follower.source.load(iterator._dataset_fetcher, bookmark.notes[0])

    def begin_again(self, iterator: Any) -> None:
        self._as_at_first()
        if self._first_state is None:
            raise Doubt("it had no state at its beginning")
        self._restart(iterator)
        self.follower.source.rewind(iterator._dataset_fetcher, self._first_state)


class WorkerPass(_Restartable):
    """Of a loader with workers. While batches are skipped the workers get no indices. The sampler stays as far ahead
    as it would be, since it may draw from the program's generators."""

    def __init__(self, follower: Follower, loader: Any, key: Key, deliver: Callable[[Any], Any]) -> None:
        self.ahead = loader.num_workers * loader.prefetch_factor
        self._is_sampled = not isinstance(loader.dataset, torch.utils.data.IterableDataset)
        self._persists = loader.persistent_workers
        self._indices: deque[Any] = deque(maxlen=self.ahead)
        super().__init__(follower, loader, key, deliver)

    def request(self, iterator: Any, next_index: Callable[[Any], Any]) -> Any:
        """Return what the next worker gets. Raises StopIteration if it gets nothing."""
        indices = next_index(iterator)
        if self.follower.stage != "real":
            self._indices.append(indices)
            if self.follower.stage == "skipping":
                self.sent += 1
                raise StopIteration
        task = self.task()
        if task is None:
            return indices
        task.indices = indices
        return task

    def fetch(self, iterator: Any) -> Any:
        return self._deliver(iterator)

    def pass_over(self, iterator: Any, count: int) -> int:
        if not self._is_sampled:
            return super().pass_over(iterator, count)
        numbered = zip(itertools.islice(iterator._sampler_iter, count), itertools.count(self.sent + 1))
        for indices, sent in deque(numbered, maxlen=self.ahead):
            self._indices.append(indices)
            iterator._lmres_indices, self.sent = indices, sent
        return min(count, self.sent - self.count)

    def end(self, iterator: Any) -> None:
        if not self._persists:
            iterator._shutdown_workers()

    def load(self, iterator: Any, bookmark: Bookmark) -> None:
        if not all(iterator._workers_status) or len(bookmark.notes) != self.workers:
            raise Doubt("it has other workers than before the restart")
        for number, note in enumerate(bookmark.notes):
            iterator._index_queues[number].put((-1, Task(number=-1, load=note)))
        answers: list[Any] = []
        while len(answers) < self.workers:  # what the workers had fetched ahead comes first, and is dropped
            index, data = iterator._get_data()
            if type(data).__name__ == "_IterableDatasetStopIteration":
                raise Doubt("a worker has ended earlier than before the restart")
            answers += [data] if index == -1 else []
        for answer in answers:
            if type(answer) is not Answer or answer.problem:
                raise Doubt(getattr(answer, "problem", "a worker has failed"))
        if self._is_sampled:
            taken = list(self._indices)[len(self._indices) - (self.sent - self.count) :]
            iterator._sampler_iter = itertools.chain(taken, iterator._sampler_iter)
        iterator._send_idx = iterator._rcvd_idx = self.sent = self.count
        turns = itertools.cycle(range(self.workers))
        iterator._task_info, iterator._tasks_outstanding = {}, 0
        iterator._workers_num_tasks = [0] * self.workers
        iterator._worker_queue_idx_cycle = itertools.islice(turns, self.count % self.workers, None)
        for _ in range(self.ahead):
            iterator._try_put_index()

    def begin_again(self, iterator: Any) -> None:
        if self.key[1]:
            raise Doubt("its workers have made earlier passes")
        self._as_at_first(is_independent=True)
        self._restart(iterator)


class StatefulLocalPass(LocalPass):
    """Of a ``StatefulDataLoader`` without workers. It keeps the states of its sampler and its dataset itself."""

    with_state = False

    def own_state(self, iterator: Any) -> bytes:
        return source.dumps(iterator.state_dict())

    def _state(self, iterator: Any) -> bytes:
        return self.own_state(iterator)

    def load(self, iterator: Any, bookmark: Bookmark) -> None:
        with self.follower.source.loading(iterator._dataset, bookmark.notes[0]):
            self._restart(iterator, source.loads(bookmark.own))
        super().load(iterator, bookmark)

    def begin_again(self, iterator: Any) -> None:
        self._as_at_first()
        if self._first_state is None:
            raise Doubt("it had no state at its beginning")
        self._restart(iterator, source.loads(self._first_state))


class StatefulWorkerPass(WorkerPass):
    """Of a ``StatefulDataLoader`` with workers. Its state lacks their generators, which come with the first tasks."""

    with_state = False

    def __init__(self, follower: Follower, loader: Any, key: Key, deliver: Callable[[Any], Any]) -> None:
        if loader.snapshot_every_n_steps != 1:
            follower.forget("snapshot_every_n_steps is not 1")
        if loader.persistent_workers and source.has_state(loader.dataset):  # ``Source.fetched`` cannot help there
            follower.forget("its persistent workers may use a loaded state again in each pass")
        super().__init__(follower, loader, key, deliver)
        self._is_sampled = False
        self._notes: list[bytes] = []

    def begun(self, iterator: Any) -> None:
        if self.follower.stage == "waiting" or self.follower.skips_since == self.key:
            with contextlib.suppress(Exception):  # ``begin_again`` reports it
                self._first_state = self.own_state(iterator)

    def own_state(self, iterator: Any) -> bytes:
        return source.dumps(iterator.state_dict())

    def request(self, iterator: Any, next_index: Callable[[Any], Any]) -> Any:
        asked = super().request(iterator, next_index)
        if self._notes:
            asked = asked if type(asked) is Task else Task(number=self.sent - 1, indices=asked)
            asked.load = self._notes.pop(0)
        return asked

    def load(self, iterator: Any, bookmark: Bookmark) -> None:
        self.sent, self._notes = self.count, list(bookmark.notes)
        with rng.kept_rng():
            self._restart(iterator, source.loads(bookmark.own))
        if self._notes and self._persists:
            raise Doubt("the pass ends before each worker has its generators")

    def begin_again(self, iterator: Any) -> None:
        self._as_at_first()
        if self._first_state is None or (self._persists and self.key[1]):
            raise Doubt("its state at the beginning of the pass is not known")
        self._notes = []
        self._restart(iterator, source.loads(self._first_state))


def loader_generators(loader: Any) -> list[Any]:
    """Return the random generators that a loader and its samplers hold."""
    found = (value for each in _samplers(loader) for value in getattr(each, "__dict__", {}).values())
    return list({id(value): value for value in found if rng.is_generator(value)}.values())


def _samplers(outer: Any, depth: int = 4) -> Iterator[Any]:
    yield outer
    for name in ("batch_sampler", "sampler") if depth else ():
        if (inner := getattr(outer, "__dict__", {}).get(name)) is not None:
            yield from _samplers(inner, depth - 1)

"""Do something with a dataset around one fetch. For a loader worker the task takes the place of the indices.

The answer travels with the batch. So a note belongs to a known batch however far the workers have fetched ahead, and
the program never waits for it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from lmres.adapters.capture import rng
from lmres.adapters.resume.bookmarks import batches
from lmres.adapters.resume.bookmarks.source import Doubt, Source
from lmres.system.torch_names import describe


@dataclass(slots=True, kw_only=True)
class Task:
    """``number``: of the batch in its pass, from 0; negative if nothing is fetched. ``load``: a note to load before.
    ``check``: a note to compare with afterwards. ``notes``: take a note afterwards, ``with_state`` as in ``Source``."""

    number: int
    indices: Any = None
    load: bytes = b""
    draws: bytes = b""
    check: bytes = b""
    notes: bool = False
    with_state: bool = True

    def __reduce__(self) -> tuple[Any, ...]:
        return _received, ({name: getattr(self, name) for name in self.__slots__},)


@dataclass(slots=True)
class Answer:
    """``problem``: why the task failed. The batch is there all the same."""

    number: int
    batch: Any = None
    digest: int = 0
    draws: bytes = b""
    note: bytes = b""
    problem: str = ""

    def pin_memory(self) -> Answer:
        from torch.utils.data._utils.pin_memory import pin_memory

        self.batch = pin_memory(self.batch)
        return self


def perform(task: Task, source: Source, fetcher: Any, fetch: Callable[[], Any]) -> Answer:
    """Raises only what ``fetch`` raises."""
    answer = Answer(task.number)
    try:
        if task.load:
            source.load(fetcher, task.load)
    except Exception as error:
        answer.problem = reason(error)
    if task.number < 0:
        return answer
    if task.draws:
        rng.set_rng(rng.unpack(task.draws))
    answer.batch = fetch()
    try:
        answer.digest = batches.digest(answer.batch)
        if task.check:
            source.check(fetcher, task.check)
        if task.notes:
            answer.note = source.note(fetcher, with_state=task.with_state)
    except Exception as error:
        answer.problem = reason(error)
    return answer


def reason(error: Exception) -> str:
    return str(error) if isinstance(error, Doubt) else f"{describe(error):.200}"


def _received(fields: dict[str, Any]) -> Task:
    """Return the task in a loader worker. A spawned one has none of the patches, so they are made here."""
    _patch_worker()
    return Task(**fields)


@functools.cache
def _patch_worker() -> None:
    from torch.utils.data._utils import fetch

    source = Source()  # a worker has one dataset, also if it persists

    def answering(original: Any) -> Any:
        def fetch_batch(fetcher: Any, indices: Any) -> Any:
            if type(indices) is Task:
                return perform(indices, source, fetcher, lambda: fetch_batch(fetcher, indices.indices))
            try:
                return original(fetcher, indices)
            finally:
                source.fetched()

        return fetch_batch

    kind: Any
    for kind in (fetch._MapDatasetFetcher, fetch._IterableDatasetFetcher):
        kind.fetch = answering(kind.fetch)

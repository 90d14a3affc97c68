"""Views of the iterators of data loaders, with the state of their worker processes.

A worker gets a ``Question`` in place of indices. It answers after the batches that it was asked for before, and these
wait in the iterator as usual. So the notes of the iterator and of its workers fit together.
"""

from __future__ import annotations

import itertools
import os
import pickle
from collections.abc import Sequence
from typing import Any

from torch.utils.data import dataloader, get_worker_info
from torch.utils.data._utils import fetch, worker

from lmres.adapters.hop import notes
from lmres.adapters.hop.slots import Doubt
from lmres.adapters.hop.torch_views import Process
from lmres.adapters.hop.views import FIXED, Flat, Parts, View, inert, look
from lmres.adapters.resume.patches.loaders import Loaders
from lmres.system.torch_names import describe

NUMBER, WORKER, FETCHER = "<number>", "<worker", "_dataset_fetcher"
_OF_ALL = ("_dataset", "_index_sampler", "_sampler_iter", "_num_yielded", "_base_seed", "_lmres_indices")
_OF_WORKERS = ("_send_idx", "_rcvd_idx", "_task_info", "_workers_num_tasks")
_TURN = "<turn>"


class Question:
    """Asks a worker for its note. ``hop``: the notes between which it must move first."""

    def __init__(self, hop: tuple[notes.Note, notes.Note] | None = None) -> None:
        self.hop = hop


def install(loaders: Loaders) -> None:
    main = os.getpid()

    def view(iterator: Any) -> View:
        return _iterator(iterator, loaders) if os.getpid() == main else inert(iterator)

    look.register(dataloader._BaseDataLoaderIter, view)
    for kind in (fetch._MapDatasetFetcher, fetch._IterableDatasetFetcher):
        kind.fetch = _answering(kind.fetch)


def _answering(original: Any) -> Any:
    process: list[Process] = []

    def fetch(fetcher: Any, index: Any) -> Any:
        if type(index) is not Question:
            return original(fetcher, index)
        process[:] = process or [Process()]
        roots = {"fetcher": fetcher, "info": get_worker_info(), "process": process[0]}
        try:
            if index.hop is not None:
                notes.write(*index.hop, notes.walk(roots)[1], lambda value: False)
            return pickle.dumps(notes.walk(roots)[0])
        except Exception as error:  # the main process raises it
            return str(error) if isinstance(error, Doubt) else describe(error)

    return fetch


def _ask(iterator: Any, questions: Sequence[Question]) -> list[notes.Remote]:
    """Return the notes of all workers. Raises Doubt."""
    if not all(map(_is_forked, iterator._workers)):
        raise Doubt("its workers were not forked")
    if not getattr(iterator, "_in_order", True) or not all(iterator._workers_status):
        raise Doubt("one of its workers has ended, or its batches may come in any order")
    answers: dict[int, Any] = {}
    ends = []
    for number, question in enumerate(questions):
        iterator._index_queues[number].put((-1 - number, question))
    while len(answers) < len(questions):
        index, data = iterator._get_data()
        if isinstance(data, worker._IterableDatasetStopIteration):  # this worker will not answer
            answers[data.worker_id] = "its data has ended"
            ends.append((index, data))
        elif index < 0:
            answers[-1 - index] = data
        else:
            iterator._task_info[index] += (data,)
            iterator._tasks_outstanding -= 1
    for end in ends:
        iterator._data_queue.put(end)
    if problems := [each for each in answers.values() if not isinstance(each, bytes)]:
        raise Doubt(f"in one of its workers: {problems[0]}")
    return [notes.Remote(pickle.loads(answers[number])) for number in range(len(questions))]


def _is_forked(process: Any) -> bool:
    return getattr(process._popen, "method", "") == "fork"


def _iterator(iterator: Any, loaders: Loaders) -> View:
    kind, own = type(iterator), vars(iterator)
    if kind not in (dataloader._SingleProcessDataLoaderIter, dataloader._MultiProcessingDataLoaderIter):
        raise Doubt(f"it is a {kind.__name__}")
    if (place := loaders.place_of(iterator)) is None:
        raise Doubt("another thread or another loader has made it")
    names = {name: own[name] for name in (*_OF_ALL, *_OF_WORKERS, FETCHER) if name in own}
    parts: Parts = names | {NUMBER: Flat(place)}
    count = iterator._num_workers if iterator._num_workers and not iterator._shutdown else 0
    if count:
        parts |= {f"{WORKER} {at}>": note for at, note in enumerate(_ask(iterator, [Question()] * count))}
        parts[_TURN] = Flat(itertools.islice(iterator._worker_queue_idx_cycle, count))  # a whole round changes nothing

    def put(new: Parts) -> None:
        own.update({name: value for name, value in new.items() if not name.startswith("<")})
        loaders.move(iterator, *new[NUMBER])
        if count:
            own["_worker_queue_idx_cycle"] = itertools.cycle(new[_TURN])
            _ask(iterator, [Question(new[f"{WORKER} {at}>"]) for at in range(count)])

    return View(FIXED, ("the iterator of a data loader", count), parts, put, id(iterator._index_sampler))

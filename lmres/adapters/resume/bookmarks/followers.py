"""Give each data loader a follower and each of its iterators a pass, and keep their trails with the captured state."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any

import msgspec
import torch

from lmres.adapters.resume import ranks
from lmres.adapters.resume.bookmarks import movers
from lmres.adapters.resume.bookmarks.passes import LOADED, Follower, LoggedForms, Pass
from lmres.adapters.resume.bookmarks.trail import Trail
from lmres.adapters.resume.interfaces import LoaderEngine
from lmres.adapters.runtime.import_watch import when_imported
from lmres.adapters.runtime.log_output import say

PASS = "_lmres_pass"
"""The attribute of an iterator."""


def _has_torchs_fetchers() -> bool:
    """Return whether workers will understand a task in place of indices."""
    from torch.utils.data import _DatasetKind, _utils

    fetch = _utils.fetch
    parts = _DatasetKind.create_fetcher, _utils.worker._worker_loop, fetch._MapDatasetFetcher
    return all(part.__module__.startswith("torch.") for part in (*parts, fetch._IterableDatasetFetcher))


class Followers:
    """A follower's name is the number of its loader's first iterator. Iterators of torchdata have no numbers, so its
    loaders are named -1, -2 and so on."""

    def __init__(self, engine: LoaderEngine) -> None:
        self._takes = self._uses = True
        self._say: Callable[[str], None] = say
        self._engine = engine
        self._wanted: dict[int, Trail] = {}
        self._of_loader: weakref.WeakKeyDictionary[Any, Follower] = weakref.WeakKeyDictionary()
        self._named: weakref.WeakValueDictionary[int, Follower] = weakref.WeakValueDictionary()
        self._forms = LoggedForms(engine)
        self._said: set[str] = set()
        self._stateful = 0
        self._beginning: Pass | None = None
        self._deliver: Any = None

    def set_up(self, *, takes: bool, uses: bool, say: Callable[[str], None]) -> None:
        """``takes``: take bookmarks. ``uses``: use the captured ones. ``say`` writes a line, also in fast-forward."""
        self._takes, self._uses, self._say = takes, takes and uses, say

    def notes(self) -> bytes:
        """Return the trails, if there are any. Places mean nothing in a loop that has begun at a later step."""
        trails = {name: each.trail for name, each in self._named.items() if len(each.trail.bookmarks) == 2}
        return msgspec.msgpack.encode(trails) if trails and not self._engine.started_at else b""

    def want(self, notes: bytes) -> None:
        if self._uses:
            self._wanted = msgspec.msgpack.decode(notes, type=dict[int, Trail])

    @property
    def has_goals(self) -> bool:
        """Whether fast-forward goes to captured bookmarks, and so gives stand-ins to the program."""
        return bool(self._wanted)

    def arrive(self) -> None:
        """Handle the end of fast-forward. Raises ResumeError if a loader has skipped batches and is not checked."""
        self._wanted = {}
        for follower in list(self._named.values()):
            if follower.is_unchecked:
                follower.fail("the loop has taken fewer batches than before the restart")
            follower.stand_ins = None
            if follower.stage == "waiting":
                follower.forget()

    def iterate(self, loader: Any, number: int, make: Callable[[Any], Any]) -> Any:
        """Return a new iterator. ``number``: its number, 0 for one of torchdata."""
        is_stream = isinstance(loader.dataset, torch.utils.data.IterableDataset)
        is_pipe = isinstance(loader.dataset, (torch.utils.data.IterDataPipe, torch.utils.data.MapDataPipe))
        if not self._takes or is_pipe or (number and not loader.num_workers and not is_stream):
            return make(loader)
        is_alone = bool(number) and not is_stream and not loader.persistent_workers  # a pass leaves nothing behind
        follower = self._follower(loader, number, is_alone=is_alone)
        if not getattr(loader, "in_order", True) and loader.num_workers:
            follower.forget("its batches may come in any order")
        if not _has_torchs_fetchers():
            follower.forget("a package has replaced torch's fetchers")
        if getattr(loader, "next_iter_state", None) is not None:
            follower.forget(LOADED)
        kinds = (movers.LocalPass, movers.WorkerPass), (movers.StatefulLocalPass, movers.StatefulWorkerPass)
        key = (number, 0) if number else (0, follower.passes)
        made = self._beginning = kinds[not number][bool(loader.num_workers)](follower, loader, key, self._deliver)
        try:
            iterator = make(loader)
        finally:
            self._beginning = None
        vars(iterator)[PASS] = made
        made.begun(iterator)
        return iterator

    def _follower(self, loader: Any, number: int, *, is_alone: bool) -> Follower:
        follower = self._of_loader.get(loader)
        if follower is None:
            self._stateful += not number
            name = number or -self._stateful
            follower = Follower(self._engine, name, self._wanted.get(name), self._forms, self._say_once)
            self._named[name] = follower
            is_sampled = number and not isinstance(loader.dataset, torch.utils.data.IterableDataset)
            is_newcomer = self._engine.is_followed and self._engine.resume_step and self._engine.phase != "live"
            if is_sampled and is_newcomer and self._uses and follower.stage == "real":
                follower.go_without_goal()
            if not is_alone:
                self._of_loader[loader] = follower
        return follower

    def _say_once(self, text: str) -> None:
        if text not in self._said and ranks.decides():
            self._said.add(text)
            self._say(text)

    def install(self) -> None:
        """Patch torch's iterators. ``patches.loaders`` lies on top, and decides when a batch is left out."""
        from torch.utils.data import dataloader

        base: Any = dataloader._BaseDataLoaderIter
        deliver = self._deliver = base.__next__
        next_index, reset = base._next_index, base._reset

        @functools.wraps(deliver)
        def __next__(iterator: Any) -> Any:
            mine = iterator.__dict__.get(PASS)
            return deliver(iterator) if mine is None else mine.next(iterator)

        @functools.wraps(next_index)
        def _next_index(iterator: Any) -> Any:
            mine = iterator.__dict__.get(PASS)
            return mine.request(iterator, next_index) if mine is not None and mine.ahead else next_index(iterator)

        @functools.wraps(reset)
        def _reset(iterator: Any, loader: Any, first_iter: bool = False) -> None:
            """Workers get their first indices before the iterator is made, so it needs its pass here."""
            last = iterator.__dict__.get(PASS)
            if first_iter and self._beginning is not None and last is None:
                vars(iterator)[PASS], self._beginning = self._beginning, None
            elif not first_iter and last is not None:
                key = last.key[0], last.key[1] + 1
                vars(iterator)[PASS] = type(last)(last.follower, loader, key, deliver)
            reset(iterator, loader, first_iter)

        base.__next__, base._next_index, base._reset = __next__, _next_index, _reset
        when_imported(
            "torchdata.stateful_dataloader.stateful_dataloader",
            self._follow_torchdata,
            "the way back fetches all batches of torchdata's loaders",
        )

    def _follow_torchdata(self, module: Any) -> None:
        make = module.StatefulDataLoader._get_iterator

        @functools.wraps(make)
        def _get_iterator(loader: Any) -> Any:
            if not self._engine.outside():
                if follower := self._of_loader.get(loader):
                    follower.forget(LOADED)
                return make(loader)
            return self.iterate(loader, 0, make)  # as the program's code: the log has the seeds of its samplers

        module.StatefulDataLoader._get_iterator = _get_iterator

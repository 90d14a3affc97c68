"""Follow the passes over a data loader: take bookmarks, and on the way back go to the older one without fetching.

     real │ stand-ins            │ really fetched                         │
    ──────┴──────────────────────┼───────────────────┼────────────────────┼────▶
                          older bookmark:     newer bookmark:        captured step
                          loaded              batches, generators and
                                              values must be as before

``movers`` knows how each kind of iterator is moved.
"""

from __future__ import annotations

import sys
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Literal, NoReturn

from lmres.adapters.capture import rng
from lmres.adapters.resume.bookmarks import batches
from lmres.adapters.resume.bookmarks.source import Doubt, Source
from lmres.adapters.resume.bookmarks.tasks import Answer, Task, reason
from lmres.adapters.resume.bookmarks.trail import UNKNOWN, Bookmark, Key, Trail
from lmres.adapters.resume.interfaces import LoaderEngine
from lmres.adapters.runtime.interrupts import pass_on
from lmres.errors import ResumeError

EVERY = 32
"""Batches between two bookmarks, and so many more for each ``USUAL_BYTES`` of a note."""
USUAL_BYTES = 32 << 10
MAX_NOTE_BYTES = 4 << 20
CHECKED = 4
"""So many batches before a bookmark are compared, and at least one of each worker."""
TOLD_AFTER = 256
"""After so many batches that had to be fetched, the user is told why."""
LOADED = "the program or its framework has set its position"
_FORM_SITE = 0xFFFE
_NEVER = Bookmark((sys.maxsize, 0), 0)

Stage = Literal["real", "waiting", "skipping", "loaded"]
"""``waiting``: nothing is skipped yet. ``loaded``: the newer bookmark is not checked yet."""


def is_far(engine: LoaderEngine) -> bool:
    """Return whether steps are skipped, and no other replica is near."""
    return engine.skipping and (engine.reader is None or not engine.reader.needs_batches)


class LoggedForms:
    """Reads the forms that all loaders have logged in the present step."""

    def __init__(self, engine: LoaderEngine) -> None:
        self._engine, self._step = engine, -1
        self._forms: dict[tuple[int, ...], batches.Form] = {}

    def find(self, place: tuple[int, ...]) -> batches.Form | None:
        if self._step != self._engine.steps:
            self._step, self._forms = self._engine.steps, {}
        while place not in self._forms and type(entry := self._engine.read(bool, (), _FORM_SITE)) is list:
            if tuple(entry[:-1]) in self._forms:  # the log of another replica repeats a value that it lacks
                break
            self._forms[tuple(entry[:-1])] = entry[-1]
        return self._forms.get(place)


class Follower:
    """Follows one data loader. ``name``: the same in each process. ``wanted``: its captured trail, if that is used."""

    def __init__(
        self, engine: LoaderEngine, name: int, wanted: Trail | None, forms: LoggedForms, say: Callable[[str], None]
    ) -> None:
        self.engine, self.name, self._forms, self.say = engine, name, forms, say
        self.trail = wanted or Trail()
        self.stage: Stage = "waiting" if len(self.trail.bookmarks) == 2 else "real"
        self.has_no_goal = False
        """It skips until the other replicas are near. A new replica on a new node has no bookmarks."""
        self.source = Source()
        self.passes = self.fetched = 0
        self.due = 0
        """In how many batches the next bookmark is begun."""
        self.skips_since: Key | None = None
        self.has_begun_again = False
        self.stand_ins: batches.StandIns | None = None
        self._first: batches.Form | None = None

    @property
    def is_unchecked(self) -> bool:
        return self.stage in ("skipping", "loaded") and not self.has_no_goal

    def go_without_goal(self) -> None:
        self.stage, self.has_no_goal, self.trail.varies = "waiting", True, True

    def forget(self, problem: str = "") -> None:
        """Drop the bookmarks: they do not lead to where the loader is. With a ``problem``, take no more."""
        self.trail.bookmarks, self.stage = [], "real"
        if problem:
            self.trail.give_up(problem)

    def note_form(self, batch: Any, key: Key, count: int) -> None:
        """Log the form of a real batch if it is not that of the first one."""
        form = batches.form_of(batch)
        if self._first is None:
            self._first = form
            if not batches.can_be_checked(batch):
                self.forget("its batches have no tensor on the CPU")
            elif self.stage == "waiting":
                self.stand_ins = batches.StandIns(batch)
        elif form != self._first and self.engine.phase == "live" and self.engine.logging:
            if batches.is_alike(self._first, form):
                self.trail.varies = True
                self.engine.read(list, ([self.name, *key, count, form],), _FORM_SITE)
            else:
                self.forget("its batches differ in more than the sizes of their tensors")

    def stand_in(self, key: Key, count: int) -> Any:
        assert self.stand_ins is not None
        form = self._forms.find((self.name, *key, count)) if self.trail.varies and self.engine.logging else None
        return self.stand_ins.make(form if form and self._first and batches.is_alike(self._first, form) else None)

    def note_fetch(self, dataset: Any) -> None:
        """Count a batch that fast-forward has to fetch."""
        self.fetched += 1
        if self.fetched == TOLD_AFTER and self.trail.problem not in ("", LOADED):
            self.say(
                f"lmres: the way back reads {type(dataset).__name__} from its beginning, because {self.trail.problem}."
                " It is shorter if the dataset's state_dict() has all that decides its next samples, or if the program"
                " saves and loads checkpoints of its own"
            )

    def fail(self, doubt: str) -> NoReturn:
        """End this process. The next one fetches every batch."""
        self.forget(doubt)
        raise self.engine.fail(
            ResumeError(f"a data loader did not come to its place without fetching, because {doubt}")
        )


class Pass(ABC):
    """One pass of an iterator. ``count``: the batches that it has delivered. ``sent``: those that it has asked for.

    The iterator holds its pass, so the pass must not hold the iterator: its workers would not end with it.
    """

    ahead = 0
    """How many batches are asked for before they are needed."""
    with_state = True

    def __init__(self, follower: Follower, loader: Any, key: Key, deliver: Callable[[Any], Any]) -> None:
        """``deliver``: torch's own ``__next__``."""
        self.follower, self.key, self._deliver = follower, key, deliver
        self.count = self.sent = 0
        self.workers = max(1, loader.num_workers)
        self._loader = weakref.ref(loader)
        self._checked = -(-CHECKED // self.workers) * self.workers
        self._noted_until = 0  # the count of the bookmark whose tasks are sent
        self._bookmark: Bookmark | None = None
        self._length = follower.trail.length(key)
        for bookmark in follower.trail.bookmarks if follower.stage != "real" else ():
            if bookmark.key == key and follower.engine.is_returning:
                rng.set_rng(rng.unpack(bookmark.start))
        self._start = rng.Noted()
        follower.passes += 1
        if follower.stage == "waiting" and follower.stand_ins is not None:
            self._begin_to_skip()

    @abstractmethod
    def fetch(self, iterator: Any) -> Any:
        """Return the next real batch, in an ``Answer`` if it had a task."""

    @abstractmethod
    def load(self, iterator: Any, bookmark: Bookmark) -> None:
        """Set the iterator to the bookmark, which is at its ``count``."""

    @abstractmethod
    def begin_again(self, iterator: Any) -> None:
        """Set the iterator to the beginning of this pass. Raises Doubt if that is not possible."""

    def begun(self, iterator: Any) -> None:  # noqa: B027
        """Handle the new iterator."""

    def own_state(self, iterator: Any) -> bytes:
        return b""

    def pass_over(self, iterator: Any, count: int) -> int:
        """Leave out up to so many batches, and return how many there were."""
        return count if self._length == UNKNOWN else max(0, min(count, self._length - self.count))

    def end(self, iterator: Any) -> None:  # noqa: B027
        """Handle the end of a pass that was skipped."""

    @property
    def loader(self) -> Any:
        loader = self._loader()
        if loader is None:
            raise Doubt("the program has dropped it")
        return loader

    # -- stand-ins -----------------------------------------------------------------------------------------------------

    def skips(self, iterator: Any) -> bool:
        """Return whether the next batch is left out."""
        follower = self.follower
        if follower.stage == "waiting" and follower.stand_ins is not None:
            self._begin_to_skip()
        if follower.has_no_goal and follower.stage == "skipping" and not is_far(follower.engine):
            follower.stage = "real"
            with follower.engine.ours:
                self.load(iterator, Bookmark(self.key, self.count, notes=[b""] * self.workers))
        return follower.stage == "skipping"

    def _begin_to_skip(self) -> None:
        follower = self.follower
        if follower.has_no_goal:
            follower.stage = "skipping" if is_far(follower.engine) else "waiting"
        elif (self.key, self.sent) >= follower.trail.bookmarks[0].place or follower.engine.started_at:
            follower.stage = "real"
        elif follower.engine.skipping and self._loader() is not None:
            follower.stage, follower.skips_since = "skipping", self.key

    def stand_in(self) -> Any:
        """Return a batch in place of the one that was just left out."""
        return self.follower.stand_in(self.key, self.count)

    def skip(self, iterator: Any, most: int) -> int:
        """Leave out up to ``most`` batches, but none after the older bookmark. Return how many; 0 ends the pass."""
        follower = self.follower
        older = _NEVER if follower.has_no_goal else follower.trail.bookmarks[0]
        if self.key > older.key:
            follower.fail("the program has left a pass earlier than before the restart")
        with follower.engine.ours:
            passed = self.pass_over(iterator, min(most, older.count - self.count) if self.key == older.key else most)
        self.count += passed
        iterator._num_yielded += passed
        if not passed:
            self.end(iterator)
        elif (self.key, self.count) == older.place:
            follower.stage = "loaded"
            with follower.engine.ours:
                try:
                    self.load(iterator, older)
                except Exception as error:
                    pass_on(error)
                    self._fetch_again(iterator, f"its state could not be loaded ({reason(error)})")
        return passed

    # -- real batches --------------------------------------------------------------------------------------------------

    def task(self) -> Task | None:
        """Count a batch that is asked for, and return what is to be done with it."""
        follower, number = self.follower, self.sent
        self.sent += 1
        bookmarks = follower.trail.bookmarks
        if bookmarks and (self.key, number) < bookmarks[-1].place:
            newer, follower.due = bookmarks[-1], EVERY
            left = newer.count - number
            if follower.stage != "loaded" or self.key != newer.key or left > len(newer.digests):
                return None
            check = newer.notes[-left] if left <= len(newer.notes) else b""
            return Task(number=number, draws=newer.draws[-left], check=check)
        if follower.stage == "waiting":
            return None
        follower.due -= 1
        if number >= self._noted_until:
            if follower.due > 0 or number % self.workers or follower.trail.problem:
                return None
            if follower.engine.phase == "live" and not follower.engine.logging:  # protection has ended
                return None
            self._noted_until, follower.due = number + self._checked, max(EVERY, 2 * self._checked)
        return Task(number=number, notes=self._noted_until - number <= self.workers, with_state=self.with_state)

    def next(self, iterator: Any) -> Any:
        """Return the next real batch."""
        follower = self.follower
        if threading.current_thread() is not threading.main_thread() and not follower.is_unchecked:
            follower.forget("another thread takes its batches")
        elif follower.engine.skipping:
            follower.note_fetch(iterator._dataset)
        try:
            return self._next(iterator)
        except Doubt as doubt:
            with follower.engine.ours:
                self._fetch_again(iterator, str(doubt))
            return self.next(iterator)

    def _next(self, iterator: Any) -> Any:
        follower, trail = self.follower, self.follower.trail
        try:
            batch = self.fetch(iterator)
        except StopIteration:
            if follower.stage == "loaded" and self.count != self._length:
                raise Doubt("a pass is shorter than before the restart") from None
            if self._noted_until > self.count:  # the next pass takes the bookmark
                follower.due = 0
            trail.note_length(self.key, self.count)
            raise
        except Exception as error:
            pass_on(error)
            if follower.stage == "loaded":
                raise Doubt(f"it has failed ({reason(error)})") from error
            follower.forget("it has raised an error")
            raise
        if self.count == self._length:
            if follower.stage == "loaded":
                raise Doubt("a pass is longer than before the restart")
            trail.note_length(self.key, UNKNOWN)
        if type(batch) is Answer:
            self._check(batch) if follower.stage == "loaded" else self._note(iterator, batch)
            batch = batch.batch
        self.count += 1
        if not trail.problem:
            follower.note_form(batch, self.key, self.count)
        return batch

    def _check(self, answer: Answer) -> None:
        follower = self.follower
        newer = follower.trail.bookmarks[-1]
        left = newer.count - self.count
        is_compared = self.key == newer.key and left <= len(newer.digests)
        if is_compared and (answer.number != self.count or answer.digest != newer.digests[-left]):
            raise Doubt("it gives other batches after its state is loaded")
        if answer.problem and not (follower.has_begun_again and self.ahead):  # new workers differ only in their clocks
            raise Doubt(answer.problem)
        if is_compared and left == 1:
            follower.stage = "real"
            if follower.has_begun_again:
                follower.forget("its state does not decide its next batches")

    def _note(self, iterator: Any, answer: Answer) -> None:
        follower, bookmark = self.follower, self._bookmark
        if answer.problem:
            follower.forget(answer.problem)
        if follower.trail.problem or answer.number != self.count:  # a worker has ended, so the turns have changed
            self._bookmark = None
            return
        if bookmark is None:
            bookmark = self._bookmark = Bookmark(self.key, self.count + self._checked, start=self._start.packed())
        bookmark.digests.append(answer.digest)
        bookmark.draws.append(answer.draws)
        bookmark.notes += [answer.note] if answer.note else []
        if self.count + 1 < bookmark.count:
            return
        self._bookmark = None
        try:
            bookmark.own = self.own_state(iterator)
        except Exception as error:
            pass_on(error)
            follower.forget(reason(error))
            return
        size = len(bookmark.own) // self.workers + max(map(len, bookmark.notes), default=0)
        if size > MAX_NOTE_BYTES:
            follower.forget(f"its state is larger than {MAX_NOTE_BYTES >> 20} MiB")
        elif len(bookmark.notes) == self.workers and len(bookmark.digests) == self._checked:
            follower.trail.add(bookmark)
            follower.due += EVERY * (size // USUAL_BYTES)

    def _fetch_again(self, iterator: Any, doubt: str) -> None:
        """Really fetch the batches of this pass so far. The newer bookmark is checked once more."""
        follower, count = self.follower, self.count
        if follower.has_begun_again:
            follower.fail(doubt)
        follower.has_begun_again = True
        follower.say(f"lmres: the way back fetches all batches of a data loader, because {doubt}")
        self.count = self.sent = 0
        now = rng.get_rng()
        try:
            self.begin_again(iterator)
            for _ in range(count):
                self._next(iterator)
        except Exception as error:
            pass_on(error)
            follower.fail(doubt)
        if self.ahead:
            rng.set_rng(now)

"""Save snapshots when the agent asks for it, because this host is about to go.

``persisting`` writes files in the background of training. Here the workers have stopped, and time is short:

1. Every snapshot with all its parts in this vault can be written, also a copy held for another vault.
2. Files of newer steps of the same history are removed first. The agents have decided against these steps, so the next
   run must not take them. Those that are set aside stay, and are marked as banned.
3. Several snapshots are written at once, and parts that ranks share only once. If the disk is full, older steps of the
   same history are removed, but never the newest complete one.
4. Without a directory for files, the vault waits until other hosts hold copies.
5. The last step of a training is marked as finished once its files are written, also if they were there before.
6. The event ``saved`` reports the result, with a problem if there was one.
"""

from __future__ import annotations

import errno
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from functools import partial

from lmres.errors import DurableError
from lmres.gemini.files import layout
from lmres.gemini.files.write import ban_after, mark_finished, write_image
from lmres.gemini.protocol.inventory import Copy, Key, newest_first, writers_by_rank
from lmres.gemini.vault.persisting import WRITERS
from lmres.gemini.vault.services import Services
from lmres.gemini.wire.loop import Threads

SEAL_S = 5.0
"""How long to wait for snapshots to be sealed here, or for copies on other hosts. A round's time is added."""
_MAY_BE_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EIO)  # some stores do not say why they fail


class Saver:
    """Saves snapshots on request.

    - ``copies``: returns all snapshots that are readable here.
    - ``files``: returns the snapshots in files, as they were last listed.
    - ``on_disk``: returns the ranks whose snapshots of a key are already in files.
    - ``is_held``: returns whether other vaults hold this rank's snapshot.
    - ``world_size``: returns how many ranks make a step complete, if its snapshots do not tell.
    - ``round_s``: returns how long a snapshot may take from its capture until it is safe.
    - ``until``: calls a function again and again until it returns True.
    """

    def __init__(
        self,
        services: Services,
        *,
        copies: Callable[[], list[Copy]],
        files: Callable[[], Collection[Copy]],
        on_disk: Callable[[Key], Collection[int]],
        is_held: Callable[[int, Key], bool],
        world_size: Callable[[], int],
        round_s: Callable[[], float],
        until: Callable[[Callable[[], bool]], None],
    ) -> None:
        self._services = services
        self._copies = copies
        self._files = files
        self._on_disk = on_disk
        self._is_held = is_held
        self._world_size = world_size
        self._round_s = round_s
        self._until = until
        self._cancel = threading.Event()
        self._threads: Threads | None = None
        self._begun: tuple[Key, frozenset[int], bool] | None = None
        self._shared_by: dict[int, int] = {}
        self._lock = threading.Lock()
        self._has_made_room: bool | None = None

    def save(
        self,
        key: Key,
        ranks: Collection[int],
        sharing: Sequence[int] = (),
        shared_by: Sequence[int] = (),
        is_finished: bool = False,
    ) -> None:
        """Start to save, and return at once. Repeating the same request does nothing.

        See ``messages.SaveSnapshots`` for the other arguments.
        """
        if self._begun == (key, frozenset(ranks), is_finished):
            return
        self._begun = key, frozenset(ranks), is_finished
        self._shared_by = writers_by_rank(sharing, shared_by)
        directory = self._services.options.durable_directory
        wanted = frozenset(ranks) - frozenset(self._on_disk(key) if directory is not None else ())
        limit_s = SEAL_S + self._round_s()
        end_s = time.monotonic() + limit_s

        def ready() -> bool:
            images = {copy.rank: copy for copy in self._copies() if copy.key == key and copy.rank in wanted}
            missing = ", ".join(str(rank) for rank in sorted(wanted - images.keys()))
            late = time.monotonic() >= end_s
            if missing and not late:
                return False
            if missing:
                self._tell(key, f"this vault has no snapshot of {key} for rank {missing}")
            elif directory is not None:
                self._write(directory, key, [copy.for_files(sharing) for copy in images.values()], is_finished)
            elif all(self._is_held(rank, key) for rank in images):
                self._tell(key, "")
            elif late:
                self._tell(key, f"no other host holds a copy of {key} after {limit_s:.0f} s")
            else:
                return False
            return True

        self._until(ready)

    def close(self) -> None:
        """Stop writing and remove incomplete files."""
        self._cancel.set()
        if self._threads is not None:
            self._threads.join(1.0)

    def _tell(self, key: Key, problem: str) -> None:
        if problem:
            self._services.log(f"{key} could not be saved: {problem}")
        self._services.emit("saved", {"step": key.step, "origin": key.origin, "problem": problem})

    # -- files

    def _write(self, directory: str, key: Key, images: list[Copy], is_finished: bool) -> None:
        self._threads = threads = Threads(self._services.loop, "save", WRITERS)
        self._has_made_room = None
        left, problems = len(images), list[str]()

        def marked(_: None, error: Exception | None) -> None:
            self._tell(key, problems[0] if problems else "" if error is None else str(error))

        def end() -> None:
            if is_finished:
                threads.run(partial(mark_finished, directory, self._services.options.run_id, key), marked)
            else:
                marked(None, None)

        def written(done: layout.Place | None, error: Exception | None) -> None:
            nonlocal left
            left -= 1
            if done is None:
                problems.append(str(error) if error is not None else "it was cancelled")
            if left <= 0:
                end()

        def discarded(problem: str | None, error: Exception | None) -> None:
            if error is not None:
                self._tell(key, str(error))
                return
            if problem:
                problems.append(problem)
            if not images:
                end()
            for image in images:
                threads.run(partial(self._write_image, directory, image), written)

        known = next((copy for copy in (*self._copies(), *self._files()) if copy.key == key), None)
        if known is None:
            discarded(None, None)
        else:
            threads.run(partial(self._discard_after, directory, known), discarded)

    def _discard_after(self, directory: str, image: Copy) -> str:
        """Remove or ban the newer steps, in a thread. Return the problem, if any: it must not prevent the writing."""
        run_id = self._services.options.run_id
        layout.discard_after(directory, run_id, image)
        try:
            ban_after(directory, run_id, image)
        except DurableError as error:
            return str(error)
        return ""

    def _write_image(self, directory: str, image: Copy) -> layout.Place | None:
        """Write one snapshot, in a thread. If room may lack, free some and try once more. Raises DurableError."""
        try:
            return self._write_once(directory, image)
        except DurableError as error:
            may_be_full = not isinstance(error.__cause__, OSError) or error.__cause__.errno in _MAY_BE_FULL
            if not (may_be_full and self._make_room(directory, image)):
                raise
            return self._write_once(directory, image)

    def _write_once(self, directory: str, image: Copy) -> layout.Place | None:
        with ExitStack() as kept:
            fds = {}
            for name in image.has:
                place = kept.enter_context(self._services.contents.reading(image.part(name).digest))
                if place is None:
                    raise DurableError(f"the {name} part of rank {image.rank} is no longer in this vault")
                fds[name] = place.segment.fd
            run_id, shared_by = self._services.options.run_id, self._shared_by.get(image.rank)
            return write_image(directory, run_id=run_id, image=image, fds=fds, shared_by=shared_by, cancel=self._cancel)

    def _make_room(self, directory: str, image: Copy) -> bool:
        """Remove the steps of this history before the newest complete one, once. Return whether there were any."""
        with self._lock:
            if self._has_made_room is None:
                run_id = self._services.options.run_id
                images = [c for c in layout.scan(directory, run_id).images if c.root == image.root and not c.is_aside]
                ranks = Counter(copy.key for copy in images)
                keep = newest_first(c for c in images if ranks[c.key] == (c.world_size or self._world_size()))[:1]
                every = self._services.options.keep_every
                pruned = layout.prune(directory, run_id, keep, history=image.root, keep_every=every)
                self._has_made_room = bool(pruned.removed)
            return self._has_made_room

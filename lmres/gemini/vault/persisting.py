"""Write snapshots to files in the background of training.

Rules:

1. Snapshots are first copied to spare memory, so that a slow disk does not block a slot. That memory is kept for the
   next key. If there is too little, the slot itself is written. Captures into it wait, and the lag shows that.
2. One key is written at a time, in one thread. A key that becomes due meanwhile is written only if it is still in
   memory afterwards. A failure is reported once. The failed key is not tried again, but the next one is.
3. A key is durable in this vault when the files of all local ranks are complete.
4. Only files of the history that this generation continues are removed.
5. A shared part that replicas store once is written once. The others' files are written only after it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from lmres.gemini.files import layout
from lmres.gemini.files.write import mark_set_aside, write_image
from lmres.gemini.memory import MemoryRefused, Segment, copy_bytes
from lmres.gemini.protocol.inventory import PART_NAMES, Copy, Key
from lmres.gemini.protocol.messages import Assignment
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.services import Services

_MAX_KEYS = 64


class Persister:
    """Writes snapshots in the background. ``durable``: keys whose files are complete for all ranks of this vault.

    ``aside``: keys whose files were set aside when the directory was last read.
    """

    def __init__(self, services: Services, *, on_change: Callable[[], None]) -> None:
        self._services = services
        self._on_change = on_change
        self._begun: set[Key] = set()
        self._left: set[int] = set()  # ranks whose snapshots of the current key are not written yet
        self._storing: set[int] = set()  # those of them that have the shared part
        self._later: list[_Job] = []
        self._has_failed = False
        self._deleted: set[Key] = set()
        self._on_disk: dict[Key, dict[int, int]] = {}  # for each rank, its history
        self._world_sizes: dict[Key, int] = {}  # of the keys that were listed
        self._changed: set[Key] = set()  # written or removed since the last listing began
        self._assignment: Assignment | None = None
        self._history = 0
        self._last_finite: Key | None = None
        self._marked: Key | None = None
        self._is_marking = False
        self._problem = ""
        self._cancel = threading.Event()
        self.durable: set[Key] = set()
        self.aside: set[Key] = set()

    def persist(self, key: Key, ranks: Sequence[LocalRank]) -> None:
        """Start to write the snapshots of this key, unless that has already started."""
        if self._services.options.durable_directory is None or self._left or key in self._begun or key in self.durable:
            return
        slots = [(rank, index) for rank in ranks for index, sealed in rank.table.sealed() if sealed == key]
        if not ranks or len(slots) < len(ranks):
            return
        self._begun = {*sorted(self._begun)[-_MAX_KEYS:], key}
        self._left, self._has_failed = {rank.rank for rank in ranks}, False
        jobs = [_Job(self._services, rank, index, self._cancel, spare=2 * len(slots)) for rank, index in slots]
        self._storing = {job.copy.rank for job in jobs if "shared" in job.copy.has}
        for job in jobs:
            self._services.touching.run(job.copy_aside, partial(self._copied, job))

    def listing_begins(self) -> None:
        self._changed = set()

    def note_files(self, files: Sequence[Copy]) -> None:
        """Store which files exist, after the directory was read. What this vault has changed meanwhile is newer."""
        self._on_disk = {key: ranks for key, ranks in self._on_disk.items() if key in self._changed}
        self.aside = {image.key for image in files if image.is_aside}
        self._world_sizes = {image.key: image.world_size for image in files}
        for image in files:
            if image.key in self._on_disk or image.key not in self._changed:
                self._on_disk.setdefault(image.key, {})[image.rank] = image.root
        self._find_durable()

    def on_disk(self, key: Key) -> frozenset[int]:
        """Return the ranks whose snapshots of this key are in files, as far as this vault knows."""
        return frozenset(self._on_disk.get(key, ()))

    def assign(self, assignment: Assignment, history: int) -> None:
        self._assignment, self._history = assignment, history
        self._find_durable()

    def _find_durable(self) -> None:
        """Find the keys that all ranks of this vault have in files.

        Those of another history and those that were rolled back do not count, or they would displace this run's. A key
        of another number of ranks needs the files of all of these, since no vault speaks for some.
        """
        task = self._assignment

        def ranks(key: Key, task: Assignment) -> Sequence[int]:
            size = self._world_sizes.get(key, 0)
            return task.ranks if size in (0, task.world_size) else range(size)

        if task is not None:
            self.durable = {
                key
                for key, histories in self._on_disk.items()
                if task.ranks and all(histories.get(rank) == self._history for rank in ranks(key, task))
                if key.origin == task.generation or (task.safe is not None and key <= task.safe)
            }

    def keep_for_good(self, key: Key | None) -> None:
        """Mark the files of the last finite state as set aside, as soon as they are written."""
        options = self._services.options
        self._last_finite = key
        if key is None or key == self._marked or key not in self.durable or options.durable_directory is None:
            return
        self._marked, self._is_marking = key, True

        def done(_: None, error: Exception | None) -> None:
            self._is_marking = False
            if error is not None:
                self._services.emit("problem", {"reason": str(error)})

        self._services.writing.run(partial(mark_set_aside, options.durable_directory, options.run_id, key), done)

    @property
    def is_writing_last_finite(self) -> bool:
        return self._last_finite is not None and (bool(self._left) or self._is_marking)

    def delete(self, keys: Sequence[Key]) -> None:
        """Remove files that are no longer needed."""
        directory = self._services.options.durable_directory
        fresh = set(keys) - self._deleted
        if directory is None or not fresh or self._assignment is None:
            return
        self._deleted = set(keys)
        self._on_disk = {key: ranks for key, ranks in self._on_disk.items() if key not in fresh}
        self.durable -= fresh
        self._changed |= fresh
        keep, ranks = set(self.durable), self._assignment.ranks
        prune = partial(layout.prune, directory, self._services.options.run_id, history=self._history, ranks=ranks)

        def done(pruned: layout.Pruned | None, error: Exception | None) -> None:
            problems = [str(error)] if error is not None else list(pruned.problems if pruned is not None else ())
            for problem in problems:
                self._services.log(f"removing old files: {problem}")

        self._services.writing.run(partial(prune, keep), done)

    def status(self) -> dict[str, Any]:
        newest = max(self.durable, default=None)
        return {
            "directory": self._services.options.durable_directory,
            "newest": None if newest is None else list(newest),
            "writing": sorted(self._left),
            "problem": self._problem,
        }

    def stop(self) -> None:
        """Stop writing and remove incomplete files."""
        self._cancel.set()

    def _copied(self, job: _Job, aside: bool | None, error: Exception | None) -> None:
        if error is not None:
            self._written(job, None, error)
            return
        if aside:
            job.unpin()
        if "shared" in job.copy.has:
            self._services.writing.run(job.write, partial(self._written, job))
        else:
            self._later.append(job)
            self._write_later()

    def _write_later(self) -> None:
        """Write the snapshots without a shared part once all shared parts are in files. Else they are of no use."""
        while self._later and not self._storing:
            job = self._later.pop(0)
            self._services.writing.run((lambda: None) if self._has_failed else job.write, partial(self._written, job))

    def _written(self, job: _Job, written: layout.Place | None, error: Exception | None) -> None:
        job.unpin()
        job.close()
        key = job.copy.key
        self._left.discard(job.copy.rank)
        self._storing.discard(job.copy.rank)
        if written is None:
            self._has_failed = True
        else:
            self._on_disk.setdefault(key, {})[job.copy.rank] = job.copy.root
            self._changed.add(key)
        if error is not None:
            text = str(error)
            if not self._problem:
                self._services.emit("problem", {"rank": job.copy.rank, "reason": text})
            self._problem = text
            self._services.log(text)
        self._write_later()
        if not self._left and not self._has_failed:
            self._problem = ""
            self._find_durable()
            self._services.emit("durable", {"step": key.step, "origin": key.origin})
        self._on_change()


class _Job:
    """Writes one snapshot of one rank. Its slot is pinned until the bytes are copied or written.

    ``spare``: how many segments are kept for the next key.
    """

    def __init__(self, services: Services, rank: LocalRank, index: int, cancel: threading.Event, *, spare: int) -> None:
        copy = rank.slots[index].copy
        assert copy is not None  # the slot is sealed
        rank.table.pin(index)
        self.copy = replace(copy, has=PART_NAMES if "shared" in rank.slots[index].segments else ("own", "log"))
        self._spare = spare
        self._services = services
        self._rank = rank
        self._index = index
        self._cancel = cancel
        self._pinned = True
        self._aside: dict[str, Segment] = {}
        self._segments = dict(rank.slots[index].segments)
        self._log = rank.journal.segment
        self._kept = [segment for segment in (*self._segments.values(), self._log) if segment.acquire()]

    def unpin(self) -> None:
        """Allow the slot to be granted again. Called in the event loop."""
        if self._pinned:
            self._pinned = False
            self._rank.table.unpin(self._index)
            self._rank.on_change()

    def copy_aside(self) -> bool:
        """Copy the snapshot to spare memory, in a thread. Return False if there is none.

        If the bytes change meanwhile, the digest shows it.
        """
        memory = self._services.memory
        try:
            for name, segment in self._segments.items():  # the size of the slot, since that of a part varies
                self._aside[name] = memory.take_touched(segment.capacity, "writing to files")
        except MemoryRefused:
            self._drop_aside()
            return False
        for name, segment in self._aside.items():
            length = self.copy.part(name).length
            with segment.view(0, length) as there, self._segments[name].view(0, length) as here:
                copy_bytes(here, there)
        return True

    def write(self) -> layout.Place | None:
        """Write the files, in the writing thread."""
        options = self._services.options
        assert options.durable_directory is not None
        sources = {**self._segments, **self._aside}
        fds = {"log": self._log.fd, **{name: segment.fd for name, segment in sources.items()}}
        return write_image(
            options.durable_directory, run_id=options.run_id, image=self.copy, fds=fds, cancel=self._cancel
        )

    def close(self) -> None:
        """Release the memory, in the event loop, when no thread uses it any more."""
        for segment in self._kept:
            segment.release()
        self._kept.clear()
        self._drop_aside()

    def _drop_aside(self) -> None:
        for segment in self._aside.values():
            self._services.memory.spare(segment, most=self._spare)
        self._aside.clear()

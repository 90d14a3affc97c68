"""Write snapshots to files in the background of training.

Rules:

1. The coordinator says which keys are written, and which ranks write a shared part (``protocol.durable``). One key is
   written at a time, all its local ranks at once. A failed key is not tried again, but the next one is.
2. The slots themselves are written. If the next capture comes before they are read, they are copied to spare memory, so
   that a slow store does not block a slot. That memory is kept for the next key. If there is too little, captures wait,
   but only while the store takes bytes.
3. A restore that lacks memory gets that of the write, which is given up.
4. A key is durable in this vault when the files of all local ranks are complete.
5. Only files of the history that this generation continues are removed. Those that this vault does not know of go only
   with an old step, not with a failed one: the steps that it knows may be incomplete on other hosts.
6. The first removal that fails is told to the agent. Later ones are only in the vault's log.
7. A multiple of ``keep_every`` stays in its slots until the write before it has ended, unless that write fails.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

from lmres.gemini.files import layout
from lmres.gemini.files.write import mark_set_aside, write_image
from lmres.gemini.memory import MemoryRefused, Segment, copy_bytes
from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.protocol.durable import Writing, is_due, is_lasting
from lmres.gemini.protocol.inventory import Copy, Key, sharing_ranks
from lmres.gemini.protocol.messages import Assignment
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.services import Services

WRITERS = 8
"""How many snapshots are written at once: one for each rank of a usual host."""
HOLD_S = 10.0
"""A write that makes captures wait is given up when the store has taken nothing for this long."""
SILENT_S = 60.0
"""Any other write counts as failed after this long, but goes on."""
_LOOK_S = 0.5
_MAX_PROBLEM = 1000


class Persister:
    """Writes snapshots in the background. ``durable``: keys whose files are complete for all ranks of this vault.

    ``aside``: keys whose files were set aside when the directory was last read.
    """

    def __init__(self, services: Services, *, on_change: Callable[[], None]) -> None:
        self._services = services
        self._on_change = on_change
        self._begun: Key | None = None  # the newest key of this generation that was begun
        self._jobs: list[_Job] = []  # those of the current key that have not ended
        self._waiting: dict[Key, tuple[list[tuple[LocalRank, int]], dict[int, int]]] = {}  # pinned slots, sharing
        self._has_failed = False
        self._moved_s = 0.0  # when a job has last made progress
        self._deleted: set[Key] = set()
        self._to_remove: set[Key] = set()
        self._is_pruning = False
        self._has_told_refusal = False
        self._on_disk: dict[Key, dict[int, int]] = {}  # for each rank, its history
        self._world_sizes: dict[Key, int] = {}  # of the keys that were listed
        self._changed: set[Key] = set()  # written or removed since the last listing began
        self._assignment: Assignment | None = None
        self._history = 0
        self._in_files: Key | None = None  # as a coordinator has said, also in an earlier generation
        self._is_announced = False
        self._last_finite: Key | None = None
        self._marked: Key | None = None
        self._is_marking = False
        self._failed: Key | None = None
        self._problem = ""
        self.durable: set[Key] = set()
        self.aside: set[Key] = set()

    def follow(self, verdict: GroupVerdict, ranks: Sequence[LocalRank]) -> None:
        """Start to write what the coordinator has ordered, unless that has already started."""
        if verdict.number >= 0:
            self._in_files, self._is_announced = verdict.in_files or self._in_files, verdict.is_failing
        self._write_lasting(verdict, ranks)
        for key in reversed(verdict.persist):
            if not self._jobs and key not in self.durable and (self._begun is None or key > self._begun):
                self._begin(key, ranks, dict(dict(verdict.sharing).get(key, ())))
        self._keep_for_good(verdict.last_finite)
        for job in self._jobs:
            if job.copy.key != verdict.safe or any(rank.last_step > job.copy.step for rank in ranks):
                self._free_slots(job)

    def _write_lasting(self, verdict: GroupVerdict, ranks: Sequence[LocalRank]) -> None:
        """Begin with the oldest ordered key that must not be skipped, and keep the others in memory."""
        for key in verdict.persist:
            is_new = key not in self._waiting and (self._begun is None or key > self._begun)
            if is_new and key not in self.durable and is_lasting(key.step, self._services.options.keep_every):
                slots = [(rank, index) for rank in ranks for index, sealed in rank.table.sealed() if sealed == key]
                self._waiting[key] = slots, dict(dict(verdict.sharing).get(key, ()))
                for rank, index in slots:
                    rank.table.pin(index)
        for key in sorted(self._waiting):
            if not self._jobs:
                self._begin(key, ranks, self._release(key))
            elif self._failed is not None:
                self._release(key)

    def _release(self, key: Key) -> dict[int, int]:
        """Let go of the slots of a waiting key, and return which rank writes the shared part for which."""
        slots, sharing = self._waiting.pop(key)
        for rank, index in slots:
            rank.table.unpin(index)
        return sharing

    def report(self, ranks: Collection[LocalRank], whole: Collection[Key], verdict: GroupVerdict) -> Writing | None:
        """Return what the coordinator needs to know. Digests are sent only for the few keys that it may order."""
        options = self._services.options
        if options.durable_directory is None:
            return None
        is_any = verdict.wants_files or any(rank.not_finite_step is not None for rank in ranks)
        shared: dict[Key, dict[int, str]] = {
            key: {}
            for key in whole
            if is_any or is_due(key, verdict.safe, options.durable_every) or is_lasting(key.step, options.keep_every)
        }
        for copy in (copy for rank in (ranks if shared else ()) for copy in rank.copies()):
            if copy.key in shared and copy.shared.length:
                shared[copy.key][copy.rank] = copy.shared.digest
        return Writing(
            is_busy=bool(self._jobs),
            shared=shared,
            failed=self._failed,
            problem=self._problem if self._failed is not None else "",
            is_announced=self._is_announced,
        )

    @property
    def is_failing(self) -> bool:
        return bool(self._problem)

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
        if self._assignment is not None and self._assignment.generation != assignment.generation:
            self._begun = self._failed = None
            for key in list(self._waiting):
                self._release(key)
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

    def _keep_for_good(self, key: Key | None) -> None:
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
        return self._last_finite is not None and (bool(self._jobs) or self._is_marking)

    def delete(self, keys: Sequence[Key], in_files: Key | None) -> None:
        """Remove files that are no longer needed. See ``GroupVerdict`` for both arguments."""
        directory = self._services.options.durable_directory
        fresh = set(keys) - self._deleted
        if directory is None or not fresh or self._assignment is None:
            return
        self._deleted, self._in_files = set(keys), in_files or self._in_files
        self._on_disk = {key: ranks for key, ranks in self._on_disk.items() if key not in fresh}
        self.durable -= fresh
        self._changed |= fresh
        self._to_remove |= fresh
        self._prune(directory)

    def _prune(self, directory: str) -> None:
        """Remove in one thread, so that a store that does not answer takes no more."""
        if self._is_pruning or not self._to_remove or self._assignment is None:
            return
        run_id, ranks, complete = self._services.options.run_id, self._assignment.ranks, self._in_files
        is_replaced = complete is not None and complete in self.durable and min(self._to_remove) < complete
        keep = set(self.durable) if is_replaced else set()
        also = self._to_remove if 0 in ranks else ()  # else every host would read a step that lacks rank 0
        self._to_remove, self._is_pruning = set(), True

        def done(pruned: layout.Pruned | None, error: Exception | None) -> None:
            self._is_pruning = False
            problems = [str(error)] if error is not None else list(pruned.problems if pruned is not None else ())
            for problem in problems:
                self._services.log(f"removing old files: {problem}")
            if pruned is not None and pruned.refused and not self._has_told_refusal:
                self._has_told_refusal = True
                reason = (
                    f"old checkpoints are not removed ({pruned.refused[:_MAX_PROBLEM]}). It is tried again with each"
                    f" checkpoint, without another warning. If this job may not delete there, {directory} fills up"
                )
                self._services.emit("not_removed", {"reason": reason})
            self._prune(directory)

        prune = partial(layout.prune, directory, run_id, keep, history=self._history, ranks=ranks, also=also)
        self._services.writing.run(partial(prune, keep_every=self._services.options.keep_every), done)

    def status(self) -> dict[str, Any]:
        """``newest``: the newest key that is complete in files, with the parts that other vaults write."""
        newest = max(self.durable & {self._in_files, *self.aside}, default=None)
        return {
            "directory": self._services.options.durable_directory,
            "newest": None if newest is None else list(newest),
            "writing": sorted(job.copy.rank for job in self._jobs),
            "problem": self._problem,
        }

    def give_way(self) -> None:
        """Give up the current write if it has spare memory, since that is needed for a state."""
        if any(job.has_spare_memory and job.copy.key != self._last_finite for job in self._jobs):
            self._services.log(f"{self._jobs[0].copy.key} is not written to files: its memory is needed")
            self.stop()

    def stop(self) -> None:
        """Stop writing and remove incomplete files."""
        for job in self._jobs:
            job.give_up()

    # -- one key

    def _begin(self, key: Key, ranks: Sequence[LocalRank], told: Mapping[int, int]) -> None:
        slots = [(rank, index) for rank in ranks for index, sealed in rank.table.sealed() if sealed == key]
        copies = {slot: copy for slot in slots if (copy := slot[0].slots[slot[1]].copy) is not None}
        keepers = {copy.shared: slot for slot, copy in copies.items() if "shared" in slot[0].slots[slot[1]].segments}
        is_complete = len(copies) == len(ranks) > 0 and all(copy.shared in keepers for copy in copies.values())
        if self._services.options.durable_directory is None or not is_complete:
            return
        here = sharing_ranks({copy.rank: copy.shared for copy in copies.values() if copy.shared.length})
        sharing = {**here, **told}
        self._begun, self._has_failed = key, False
        self._moved()
        for slot, copy in copies.items():
            image = copy.for_files(sharing)
            sources = {"own": slot} | ({"shared": keepers[copy.shared]} if "shared" in image.has else {})
            job = _Job(self._services, image, sources, self._moved, spare=2 * len(slots))
            self._jobs.append(job)
            self._services.writing.run(partial(job.write, sharing.get(copy.rank)), partial(self._written, job))
        self._services.loop.call(self._on_change)  # the coordinator is to know that this vault is busy
        self._services.loop.after(_LOOK_S, partial(self._watch, self._jobs[0].copy.key))

    def _moved(self) -> None:
        """Note progress. Any thread."""
        self._moved_s = self._services.loop.attended_s

    def _free_slots(self, job: _Job) -> None:
        """Let captures have the job's slots soon."""

        def copied(aside: dict[str, Segment] | None, error: Exception | None) -> None:
            job.use(aside or {})
            if error is not None:
                self._services.log(f"{job.copy.key} could not be copied to spare memory: {error!r}")

        job.unpin_if_read()
        if job.holds_slot and not job.has_tried_copy:
            job.has_tried_copy = job.is_copying = True
            self._services.touching.run(job.copy_aside, copied)

    def _watch(self, key: Key) -> None:
        """Look whether the store still takes bytes. A call into it cannot be interrupted, and may never return."""
        if not self._jobs or self._jobs[0].copy.key != key:
            return
        self._services.loop.after(_LOOK_S, partial(self._watch, key))
        if any(job.is_copying for job in self._jobs):
            return
        silent_s, directory = self._services.loop.attended_s - self._moved_s, self._services.options.durable_directory
        for job in self._jobs:
            job.unpin_if_read()
        is_in_the_way = any(job.holds_slot and job.has_tried_copy for job in self._jobs)
        if silent_s >= HOLD_S and is_in_the_way and key != self._last_finite:
            why = "captures waited for it, since checkpoint.memory_limit_fraction leaves no memory for a copy"
            self._fail(key, f"{directory} has taken no data for {HOLD_S:g} s, so step {key.step} is given up: {why}")
            self.stop()
        elif silent_s >= SILENT_S and self._failed != key:
            self._fail(key, f"{directory} has taken no data of step {key.step} for {SILENT_S:g} s")
        else:
            return
        self._on_change()

    def _fail(self, key: Key, problem: str) -> None:
        """Note the first problem of a key. A recovery may have overwritten the memory of an earlier generation's."""
        is_current = self._assignment is not None and key.origin == self._assignment.generation
        if self._failed != key and (is_current or problem != self._problem):
            self._services.log(problem)
        if self._failed != key and is_current:
            self._failed, self._problem = key, problem[:_MAX_PROBLEM]

    def _written(self, job: _Job, written: layout.Place | None, error: Exception | None) -> None:
        key = job.copy.key
        self._jobs.remove(job)
        if error is not None and not job.is_given_up:
            self._fail(key, str(error))
        if written is None:
            self._has_failed = True
        elif key not in self._deleted:
            self._on_disk.setdefault(key, {})[job.copy.rank] = job.copy.root
            self._changed.add(key)
        if not self._jobs and not self._has_failed:
            self._failed, self._problem = None, ""
            self._find_durable()
            self._services.emit("durable", {"step": key.step, "origin": key.origin})
        job.close()
        self._on_change()


class _Job:
    """Writes the snapshot of one rank. ``sources``: the slot of each part, which is pinned until it is not needed.

    ``moved`` is called after every few megabytes. ``spare``: how many segments are kept for the next key.
    """

    def __init__(
        self,
        services: Services,
        copy: Copy,
        sources: Mapping[str, tuple[LocalRank, int]],
        moved: Callable[[], None],
        *,
        spare: int,
    ) -> None:
        self.copy = copy
        self.has_tried_copy = self.is_copying = self._has_ended = False
        self._services = services
        self._moved = moved
        self._read = 0
        self._spare = spare
        self._cancel = threading.Event()
        self._pinned = list(sources.values())
        for rank, index in self._pinned:
            rank.table.pin(index)
        self._segments = {name: rank.slots[index].segments[name] for name, (rank, index) in sources.items()}
        self._aside: list[Segment] = []
        self._kept = [segment for segment in self._segments.values() if segment.acquire()]
        self._fds = {name: segment.fd for name, segment in self._segments.items()}

    @property
    def holds_slot(self) -> bool:
        return bool(self._pinned)

    @property
    def has_spare_memory(self) -> bool:
        return bool(self._aside)

    @property
    def is_given_up(self) -> bool:
        return self._cancel.is_set()

    def copy_aside(self) -> dict[str, Segment]:
        """Copy the parts to spare memory, in a thread. Return nothing if there is too little.

        If the bytes change meanwhile, the digest shows it.
        """
        memory, aside = self._services.memory, {}
        try:
            for name, segment in self._segments.items():  # the size of the slot, since that of a part varies
                aside[name] = memory.take_touched(segment.capacity, "writing to files")
        except MemoryRefused:
            for segment in aside.values():
                memory.spare(segment, most=self._spare)
            return {}
        for name, segment in aside.items():
            length = self.copy.part(name).length
            with segment.view(0, length) as there, self._segments[name].view(0, length) as here:
                copy_bytes(here, there)
        return aside

    def use(self, aside: dict[str, Segment]) -> None:
        """Write from these copies, if there are any, and let go of the slots."""
        self.is_copying = False
        self._aside = list(aside.values())
        if self._has_ended:
            self.close()
        elif self.is_given_up:
            self.give_up()
        elif aside:
            self._kept += [segment for segment in self._aside if segment.acquire()]
            self._fds.update({name: segment.fd for name, segment in aside.items()})
            self._unpin()

    def write(self, shared_by: int | None) -> layout.Place | None:
        """Write the files, in a thread."""
        directory, run_id = self._services.options.durable_directory, self._services.options.run_id
        assert directory is not None
        return write_image(
            directory,
            run_id=run_id,
            image=self.copy,
            fds=self._fds,
            shared_by=shared_by,
            cancel=self._cancel,
            moved=self._note,
        )

    def _note(self, read: int) -> None:
        self._read = read
        self._moved()

    def unpin_if_read(self) -> None:
        """Let go of the slots if all their bytes are read. A store may need minutes after that to finish a file."""
        if self._read >= sum(self.copy.part(name).length for name in self._segments):
            self._unpin()

    def give_up(self) -> None:
        """Free slots and memory now. The thread may be stuck; whatever it still reads has a wrong digest."""
        self._cancel.set()
        for segment in self._aside:
            segment.drop_pages()
            self._services.memory.give_back(segment)
        self._aside = []
        self._unpin()

    def close(self) -> None:
        """Release the memory after the write, as soon as no thread uses it any more."""
        self._has_ended = True
        self._unpin()
        if not self.is_copying:
            for segment in self._kept:
                segment.release()
            for segment in self._aside:
                self._services.memory.spare(segment, most=self._spare)
            self._kept, self._aside = [], []

    def _unpin(self) -> None:
        pinned, self._pinned = self._pinned, []
        for rank, index in pinned:
            rank.table.unpin(index)
            self._services.loop.call(rank.on_change)

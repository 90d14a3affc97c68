"""Write snapshots to files in the background of training, remove the old ones, and mark some steps.

Rules:

1. The coordinator says which keys are written, and which ranks write a shared part (``protocol.durable``). One key is
   written at a time, all its local ranks at once. A failed key is not tried again, but the next one is.
2. The buffers themselves are written. If the next capture comes before they are read, they are copied to spare memory,
   so that a slow store does not block a buffer. That memory is kept for the next key. If there is too little, captures
   wait, but only while the store takes bytes.
3. A restore that lacks memory gets that of the write, which is cancelled.
4. A multiple of ``keep_every`` stays in its buffers until the write before it has ended, unless that write fails.
5. Only files of the history that this generation continues are removed. Those that this vault does not know of go only
   with an old step, not with a failed one: the steps that it knows may be incomplete on other hosts.
6. The first removal that fails is reported to the agent. Later ones are only in the vault's log.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from lmres.errors import DurableError
from lmres.gemini import vault_events
from lmres.gemini.files import layout
from lmres.gemini.files.job import PERIODIC, SnapshotToWrite, WriteJob
from lmres.gemini.files.write import mark, mark_skipped
from lmres.gemini.memory import MemoryRefused, Segment, copy_bytes
from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.protocol.durable import Writing, is_due
from lmres.gemini.protocol.inventory import Doubt, Key, sharing_ranks
from lmres.gemini.protocol.messages import Assignment
from lmres.gemini.protocol.retention import is_lasting
from lmres.gemini.vault.listing import KnownFiles
from lmres.gemini.vault.rank_memory import RankBuffer
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.services import Services
from lmres.gemini.wire.loop import Threads

HOLD_S = 10.0
"""A write that makes captures wait is cancelled when the store has taken nothing for this long."""
SILENT_S = 60.0
"""Any other write counts as failed after this long, but goes on."""
_LOOK_S = 0.5
_AGAIN_S = 1.0
_MAX_PROBLEM = 1000


class Persister:
    """Writes and removes the keys that the coordinator orders, in the event loop. ``files``: what is in files.

    ``problem``: why writes fail, empty while they work.
    """

    def __init__(self, services: Services) -> None:
        self._services = services
        self.files = KnownFiles()
        self._pruner = _Pruner(services, self.files)
        self.abandoner = _Abandoner(services, self)
        self._job: WriteJob | None = None
        self._sources: list[_Source] = []  # of the job's snapshots
        self._began_s = 0.0  # of the present job
        self._took_s = 0.0  # of the last job that has worked
        self._moved_s = 0.0  # when the job has last made progress
        self._begun: Key | None = None  # the newest key of this generation that was begun
        self._waiting: dict[Key, tuple[list[RankBuffer], dict[int, int]]] = {}  # with the writers of shared parts
        self._failed: Key | None = None
        self.problem = ""
        self._is_announced = False
        self._last_finite: Key | None = None
        self._marked: Key | None = None
        self._marking = 0

    @property
    def is_writing(self) -> bool:
        return self._job is not None

    @property
    def is_writing_last_finite(self) -> bool:
        return self._last_finite is not None and (self.is_writing or self._marking > 0)

    def assign(self, assignment: Assignment, history: int) -> None:
        previous = self.files.assignment
        if previous is not None and previous.generation != assignment.generation:
            self._begun = None
            self._failed = None
            for key in list(self._waiting):
                self._stop_waiting(key)

        newly_skipped = tuple(steps for steps in assignment.skipped if steps not in self.files.skipped)
        directory = self._services.options.durable_directory
        if newly_skipped and 0 in assignment.ranks and directory is not None:
            self._write_mark(partial(mark_skipped, directory, self._services.options.run_id, newly_skipped))
        self.files.assign(assignment, history)

    def follow(self, verdict: GroupVerdict, ranks: Sequence[LocalRank]) -> None:
        """Start to write what the coordinator has ordered, unless that has already started."""
        if verdict.number >= 0:
            self._is_announced = verdict.is_failing
            self.files.note_complete(verdict.in_files)

        sharing = dict(verdict.sharing)
        self._write_lasting(verdict, ranks)
        for key in reversed(verdict.persist):
            if self._job is None and self._is_new(key):
                self._begin(key, ranks, dict(sharing.get(key, ())))

        self._set_aside_last_finite(verdict.last_finite)
        anchor = verdict.anchor
        if anchor is not None and verdict.kept_files and anchor not in self.files.certified:
            self.files.certified.add(anchor)
            if any(rank.rank == 0 for rank in ranks):
                self._mark(anchor, layout.CERTIFIED)  # for the next job

        job = self._job
        if job is not None and (job.key != verdict.safe or any(rank.last_step > job.key.step for rank in ranks)):
            for source in self._sources:
                source.free_buffers()

    def report(self, ranks: Collection[LocalRank], complete: Collection[Key], verdict: GroupVerdict) -> Writing | None:
        """Return what the coordinator needs to know. Digests are sent only for the few keys that it may order."""
        options = self._services.options
        if options.durable_directory is None:
            return None

        may_persist_any = verdict.wants_files or any(rank.not_finite_step is not None for rank in ranks)
        shared_digests: dict[Key, dict[int, str]] = {}
        for key in complete:
            if (
                may_persist_any
                or is_due(key, verdict.safe, options.durable_every)
                or is_lasting(key.step, options.retention.every)
            ):
                shared_digests[key] = {}

        if shared_digests:
            for rank in ranks:
                for copy in rank.copies():
                    if copy.key in shared_digests and copy.shared.length:
                        shared_digests[copy.key][copy.rank] = copy.shared.digest

        return Writing(
            is_busy=self.is_writing,
            shared=shared_digests,
            failed=self._failed,
            problem=self.problem if self._failed is not None else "",
            is_announced=self._is_announced,
            certified=max(self.files.certified & self.files.durable, default=None),
        )

    def delete(self, keys: Sequence[Key], in_files: Key | None, kept_files: Collection[Key] = ()) -> None:
        """Remove files that are no longer needed. See ``GroupVerdict`` for the arguments."""
        self.files.note_complete(in_files)
        self._pruner.remove(keys, kept_files)

    def status(self) -> dict[str, object]:
        """``newest``: the newest key that is complete in files, with the parts that other vaults write.

        ``write_s``: how long the last write took, or the present one if that is longer already.
        """
        if self.is_writing:
            writing_s = self._services.loop.attended_s - self._began_s
        else:
            writing_s = 0.0
        newest = max(self.files.durable & {self.files.complete, *self.files.aside}, default=None)
        return {
            "newest": None if newest is None else list(newest),
            "writing": sorted(source.snapshot.copy.rank for source in self._sources),
            "problem": self.problem,
            "write_s": round(max(self._took_s, writing_s), 2) or None,
        }

    def give_way(self) -> None:
        """Cancel the current write if it has spare memory, since that is needed for a state."""
        job = self._job
        if job is not None and job.key != self._last_finite and any(source.spare for source in self._sources):
            self._services.log(f"cancelling the checkpoint of {job.key} to free memory for snapshots")
            self.stop()

    def stop(self) -> None:
        """Stop writing and remove incomplete files."""
        if self._job is not None:
            self._job.cancel()
        for source in self._sources:
            source.cancel()

    def _is_new(self, key: Key) -> bool:
        return key not in self.files.durable and (self._begun is None or key > self._begun)

    def _write_lasting(self, verdict: GroupVerdict, ranks: Sequence[LocalRank]) -> None:
        """Begin with the oldest ordered key that must not be skipped, and keep the others in memory."""
        keep_every = self._services.options.retention.every
        sharing = dict(verdict.sharing)
        for key in verdict.persist:
            if key not in self._waiting and self._is_new(key) and is_lasting(key.step, keep_every):
                buffers = _sealed(ranks, key)
                writers = dict(sharing.get(key, ()))
                self._waiting[key] = (buffers, writers)
                for buffer in buffers:
                    buffer.pins += 1

        for key in sorted(self._waiting):
            if self._job is None:
                writers = self._stop_waiting(key)
                self._begin(key, ranks, writers)
            elif self._failed is not None:
                self._stop_waiting(key)

    def _stop_waiting(self, key: Key) -> dict[int, int]:
        """Unpin the buffers of a waiting key, and return which rank writes the shared part for which."""
        buffers, writers = self._waiting.pop(key)
        for buffer in buffers:
            buffer.pins -= 1
        return writers

    def _set_aside_last_finite(self, key: Key | None) -> None:
        self._last_finite = key
        if key is None or key not in self.files.durable:
            return
        # A program may recover from NaN in each epoch, and must not fill the disk with states that stay for good.
        if self._marked is None or self._marked.origin != key.origin:
            self._marked = key
            self._mark(key, layout.SET_ASIDE)

    def _mark(self, key: Key, name: str) -> None:
        directory = self._services.options.durable_directory
        run_id = self._services.options.run_id
        assert directory is not None, "a persisted step implies a checkpoint directory"
        self._write_mark(partial(mark, directory, run_id, key, name))

    def _write_mark(self, write: Callable[[], None]) -> None:
        self._marking += 1

        def on_done(_: None, error: Exception | None) -> None:
            self._marking -= 1
            if error is not None:
                self._services.emit(vault_events.OperationFailed(reason=str(error)))

        self._services.writing.run(write, on_done)

    def _begin(self, key: Key, ranks: Sequence[LocalRank], writers: Mapping[int, int]) -> None:
        """Start the job for this key, if all local ranks have all its parts. ``writers``: see ``sharing_ranks``."""
        options = self._services.options
        copies = {buffer: buffer.copy for buffer in _sealed(ranks, key) if buffer.copy is not None}
        shared_buffers = {copy.shared: buffer for buffer, copy in copies.items() if "shared" in buffer.segments}
        has_all_ranks = bool(ranks) and len(copies) == len(ranks)
        is_complete = has_all_ranks and all(copy.shared in shared_buffers for copy in copies.values())
        if options.durable_directory is None or not is_complete:
            return

        local_writers = sharing_ranks({copy.rank: copy.shared for copy in copies.values() if copy.shared.length})
        writers = {**local_writers, **writers}
        for buffer, copy in copies.items():
            if copy.rank in writers:
                buffers = {"own": buffer}
            else:
                buffers = {"own": buffer, "shared": shared_buffers[copy.shared]}
            snapshot = SnapshotToWrite(copy.for_files(writers), {}, writers.get(copy.rank))
            self._sources.append(_Source(self._services, snapshot, buffers, most_spare=2 * len(ranks)))

        self._begun = key
        self._began_s = self._services.loop.attended_s
        snapshots = [source.snapshot for source in self._sources]
        job = WriteJob(
            PERIODIC,
            options.durable_directory,
            options.run_id,
            key,
            snapshots,
            retention=options.retention,
            skipped=self.files.skipped,
            on_progress=self._moved,
        )
        self._job = job

        self._moved()
        self._services.writing.run(job.run, partial(self._ended, job))
        self._services.loop.call(self._services.changed)  # the coordinator is to know that this vault is busy
        self._services.loop.after(_LOOK_S, partial(self._watch, job))

    def _moved(self) -> None:
        """Note progress. Any thread."""
        self._moved_s = self._services.loop.attended_s

    def _watch(self, job: WriteJob) -> None:
        """Check that the store still takes bytes. A call into it cannot be interrupted, and may never return."""
        if job is not self._job:
            return
        self._services.loop.after(_LOOK_S, partial(self._watch, job))
        if any(source.state is _SourceState.COPYING for source in self._sources):
            return

        stalled_s = self._services.loop.attended_s - self._moved_s
        directory = self._services.options.durable_directory
        for source in self._sources:
            source.unpin_if_read()

        key = job.key
        blocks_captures = any(source.state is _SourceState.NO_SPARE and source.pinned for source in self._sources)
        if stalled_s >= HOLD_S and key != self._last_finite and blocks_captures:
            problem = (
                f"writing to {directory} made no progress for {HOLD_S:g} s, so the checkpoint of step {key.step} was"
                " cancelled: it blocked new snapshots, because checkpoint.memory_limit_fraction leaves no memory for a"
                " staging copy"
            )
            self._fail(key, problem)
            self.stop()
            self._services.changed()
        elif stalled_s >= SILENT_S and self._failed != key:
            self._fail(key, f"writing step {key.step} to {directory} made no progress for {SILENT_S:g} s")
            self._services.changed()

    def _fail(self, key: Key, problem: str) -> None:
        """Note the first problem of a key. A recovery may have overwritten the memory of an earlier generation's."""
        if self._failed == key:
            return

        assignment = self.files.assignment
        is_current = assignment is not None and key.origin == assignment.generation
        if is_current or problem != self.problem:
            self._services.log(problem)
        if is_current:
            self._failed = key
            self.problem = problem[:_MAX_PROBLEM]

    def _ended(self, job: WriteJob, _: None, error: Exception | None) -> None:
        sources = self._sources
        self._sources = []
        self._job = None
        if job.key not in self._pruner.ordered:
            self.files.note_written([snapshot.copy for snapshot in job.snapshots if snapshot.is_written])

        if error is None:
            self._failed = None
            self.problem = ""
            self._took_s = self._services.loop.attended_s - self._began_s
            self._services.emit(vault_events.CheckpointWritten(step=job.key.step, origin=job.key.origin))
        elif not job.is_cancelled:
            self._fail(job.key, str(error))

        for source in sources:
            source.close()
        self._services.changed()


def _sealed(ranks: Sequence[LocalRank], key: Key) -> list[RankBuffer]:
    return [buffer for rank in ranks for buffer in rank.buffers if buffer.copy is not None and buffer.key == key]


class _SourceState(Enum):
    """From where a job reads a snapshot."""

    BUFFERS = auto()
    """From the rank's buffers, which no capture needs yet."""
    COPYING = auto()
    """Still from there, while a thread copies them to spare memory."""
    SPARE = auto()
    """From spare memory."""
    NO_SPARE = auto()
    """From the rank's buffers, since there is no spare memory."""


class _Source:
    """The memory from which a job writes one snapshot. ``buffers``: that of each part, pinned while it is needed.

    ``most_spare``: how many spare segments the vault keeps for the next key.
    """

    def __init__(
        self, services: Services, snapshot: SnapshotToWrite, buffers: Mapping[str, RankBuffer], *, most_spare: int
    ) -> None:
        self.snapshot = snapshot
        self.state = _SourceState.BUFFERS
        self._services = services
        self._most_spare = most_spare
        self.pinned = list(buffers.values())
        for buffer in self.pinned:
            buffer.pins += 1
        self._segments = {name: buffer.segments[name] for name, buffer in buffers.items()}
        self.spare: dict[str, Segment] = {}
        self._open: list[Segment] = []
        self._after_copy = self._read_spare
        self._read_from(self._segments)

    def free_buffers(self) -> None:
        """Let captures have the buffers soon."""
        self.unpin_if_read()
        if self.pinned and self.state is _SourceState.BUFFERS:
            self.state = _SourceState.COPYING
            self._services.touching.run(self._copy, self._copied)

    def unpin_if_read(self) -> None:
        """Unpin the buffers if all their bytes are read. A store may need minutes after that to finish a file."""
        if self.snapshot.read_bytes >= sum(part.length for part in self.snapshot.copy.held()):
            self._unpin()

    def cancel(self) -> None:
        """Free buffers and memory now. The job's thread may be stuck; whatever it still reads has a wrong digest."""
        self._after_copy = self.cancel
        for segment in self.spare.values():
            segment.drop_pages()
            self._services.memory.give_back(segment)
        self.spare = {}
        self._unpin()

    def close(self) -> None:
        """Release the memory after the job, as soon as no thread uses it any more."""
        self._after_copy = self.close
        self._unpin()
        if self.state is not _SourceState.COPYING:
            for segment in self._open:
                segment.release()
            for segment in self.spare.values():
                self._services.memory.spare(segment, most=self._most_spare)
            self._open = []
            self.spare = {}

    def _copy(self) -> dict[str, Segment]:
        """Copy the parts to spare memory, in a thread. Return nothing if there is too little.

        If the bytes change meanwhile, the digest shows it.
        """
        memory = self._services.memory
        staging = {}
        try:
            for name, segment in self._segments.items():  # the size of the buffer, since that of a part varies
                staging[name] = memory.take_touched(segment.capacity, "staging a checkpoint")
        except MemoryRefused:
            for segment in staging.values():
                memory.spare(segment, most=self._most_spare)
            return {}

        for name, segment in staging.items():
            length = self.snapshot.copy.part(name).length
            with segment.view(0, length) as target, self._segments[name].view(0, length) as source:
                copy_bytes(source, target)
        return staging

    def _copied(self, spare: dict[str, Segment] | None, error: Exception | None) -> None:
        if error is not None:
            self._services.log(
                f"failed to make a staging copy for the checkpoint of {self.snapshot.copy.key}: {error!r}"
            )
        self.spare = spare or {}
        self.state = _SourceState.SPARE if spare else _SourceState.NO_SPARE
        self._after_copy()

    def _read_spare(self) -> None:
        if self.spare:
            self._read_from(self.spare)
            self._unpin()

    def _read_from(self, segments: Mapping[str, Segment]) -> None:
        for segment in segments.values():
            if segment.acquire():
                self._open.append(segment)
        self.snapshot.fds.update({name: segment.fd for name, segment in segments.items()})

    def _unpin(self) -> None:
        while self.pinned:
            buffer = self.pinned.pop()
            buffer.pins -= 1
            self._services.loop.call(self._services.changed)


class _Pruner:
    """Removes steps in one thread, so that a store that does not answer takes no more. ``ordered``: the last ones."""

    def __init__(self, services: Services, files: KnownFiles) -> None:
        self._services = services
        self._files = files
        self.ordered: set[Key] = set()
        self._waiting: set[Key] = set()
        self._kept: Collection[Key] = ()
        self._is_busy = False
        self._has_warned = False

    def remove(self, keys: Sequence[Key], kept: Collection[Key]) -> None:
        """``kept``: old steps that stay. A vault that has taken over its ranks may not know of them."""
        self._kept = kept
        new_keys = set(keys) - self.ordered
        if new_keys:
            self.ordered = set(keys)
            self._files.note_removed(new_keys)
            self._waiting |= new_keys
            self._begin()

    def _begin(self) -> None:
        options = self._services.options
        catalog = self._files
        if self._is_busy or not self._waiting or catalog.assignment is None or options.durable_directory is None:
            return

        ranks = catalog.assignment.ranks
        complete = catalog.complete
        is_replaced = complete is not None and complete in catalog.durable and min(self._waiting) < complete
        keys_to_keep = {*catalog.durable, *self._kept} if is_replaced else set()
        prune = partial(
            layout.prune,
            options.durable_directory,
            options.run_id,
            keys_to_keep,
            history=catalog.history,
            ranks=ranks,
            also=self._waiting if 0 in ranks else (),  # else every host would read a step that lacks rank 0
            retention=options.retention,
        )

        self._waiting = set()
        self._is_busy = True
        self._services.writing.run(prune, self._ended)

    def _ended(self, pruned: layout.Pruned | None, error: Exception | None) -> None:
        self._is_busy = False
        if pruned is None:
            pruned = layout.Pruned(removed=(), problems=(str(error),))
        for problem in pruned.problems:
            self._services.log(f"failed to delete old checkpoints: {problem}")

        if pruned.refused and not self._has_warned:
            self._has_warned = True
            directory = self._services.options.durable_directory
            reason = (
                f"failed to delete old checkpoints ({pruned.refused[:_MAX_PROBLEM]}); retrying after each checkpoint,"
                f" without further warnings. Check that this job may delete files in {directory}, or it will fill up"
            )
            self._services.emit(vault_events.PruningFailed(reason=reason))
        self._begin()


class _MarkRequest(NamedTuple):
    step_ranges: tuple[Doubt, ...]
    lineage: int


class _Abandoner:
    """Marks the steps that the run has abandoned: this job knows them by their ``Doubt``, but a new one has only files.

    Only the vault of rank 0 does that, since no step is complete without its files. A step that it was still writing is
    marked when that has ended. After an error it tries again, until it gets another order.
    """

    def __init__(self, services: Services, persister: Persister) -> None:
        self._services = services
        self._persister = persister
        self._threads = Threads(services.loop, "abandon", 1)
        self._order = _MarkRequest(step_ranges=(), lineage=0)
        self._has_reported = False
        self._is_busy = False

    def abandon(self, doubts: tuple[Doubt, ...], history: int) -> None:
        """Start to mark the steps of this history that these doubts cover."""
        self._order = _MarkRequest(doubts, history)
        self._has_reported = False
        if not self._is_busy:
            self._begin()

    def _begin(self) -> None:
        directory = self._services.options.durable_directory
        self._is_busy = False
        if directory is not None and self._order.step_ranges:
            self._is_busy = True
            on_done = partial(self._done, self._order, self._persister.is_writing)
            self._threads.run(partial(self._mark, directory, self._order), on_done)

    def _mark(self, directory: str, request: _MarkRequest) -> None:
        """Mark the steps, in a thread. Raises DurableError."""
        run_id = self._services.options.run_id
        scan = layout.scan(directory, run_id, (0,))
        for copy in scan.copies:
            if copy.is_banned or copy.history not in (0, request.lineage):
                continue
            if any(step_range.covers(copy.key) for step_range in request.step_ranges):
                mark(directory, run_id, copy.key, layout.BANNED)

        problem = scan.unlisted or scan.unreadable
        if problem:
            raise DurableError(problem)

    def _done(self, order: _MarkRequest, was_writing: bool, _: None, error: Exception | None) -> None:
        if error is not None and not self._has_reported:
            self._has_reported = True
            reason = (
                f"failed to mark the checkpoints of rolled-back steps as abandoned: {error}; retrying. Until this"
                " succeeds, a new job may resume from one of them"
            )
            self._services.emit(vault_events.OperationFailed(reason=reason))

        if order != self._order:
            self._begin()
        elif error is not None or was_writing:
            self._services.loop.after(_AGAIN_S, self._begin)
        else:
            self._is_busy = False

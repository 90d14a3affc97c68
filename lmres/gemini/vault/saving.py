"""Write checkpoints at the agent's request, in addition to the periodic checkpoints of ``persisting``.

The agent *saves* snapshots before its host exits, and *sets aside* a state that the run is about to discard.
``files.job`` defines what each write mode does in the directory.

1. Any snapshot whose parts are in this vault can be written, including a peer copy.
2. Without a checkpoint directory, a save waits until other hosts hold peer copies. If the directory rejects the run's
   final save, the snapshots are set aside, and the save still reports its error.
3. While a state is being set aside, no buffer is overwritten. This delays the next capture, but not training.
4. A set-aside command lists several directories, which are tried in order until one accepts all snapshots. Each attempt
   has a separate thread and timeout, because a directory may hang forever.
5. Only in the first directory does the vault rely on other nodes to write shared parts, because those nodes may never
   fall back to the later directories.
6. The events ``SaveFinished`` and ``SetAsideFinished`` report the outcome, including any error.
7. In a *rescue*, no plan can be committed. The vault then creates the set-aside commands itself, and runs them in
   order.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial

from lmres.gemini import vault_events
from lmres.gemini.files import layout
from lmres.gemini.files.job import FINISH, FINISH_EARLIER, STOP, SnapshotToWrite, WriteJob, WriteMode
from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.protocol.inventory import (
    SnapshotInfo,
    SnapshotKey,
    shared_part_writers,
    writer_hints,
    writers_by_rank,
)
from lmres.gemini.protocol.limits import write_timeout_s
from lmres.gemini.protocol.messages import Rescue, SaveSnapshots, SetAside
from lmres.gemini.protocol.restore import SnapshotIndex, find_replica_mismatch
from lmres.gemini.vault.listing import CheckpointCatalog
from lmres.gemini.vault.replication.announcer import CopyAnnouncer, ReplicationState
from lmres.gemini.vault.services import VaultServices
from lmres.gemini.wire.loop import LoopExecutor

SEAL_TIMEOUT_S = 5.0
"""How long a save waits for its snapshots to be sealed or replicated, in addition to the replication timeout."""


@dataclass(eq=False)
class Saver:
    """Executes the agent's save, set-aside and rescue commands. Runs on the event loop thread."""

    services: VaultServices
    catalog: CheckpointCatalog
    announcer: CopyAnnouncer
    list_snapshots: Callable[[], list[SnapshotInfo]]
    """Returns all readable snapshots in this vault, including peer copies."""
    snapshot_timeout_s: Callable[[], float]
    """Returns the time allowed for a snapshot to become safe after its capture."""
    _last_save: tuple[SnapshotKey, frozenset[int], bool | None] | None = None
    _writes: list[_WriteTask] = field(default_factory=list)
    _rescue_queue: list[SetAside] = field(default_factory=list)  # the head is being written

    @property
    def is_setting_aside(self) -> bool:
        return any(isinstance(write.command, SetAside) for write in self._writes)

    def save(self, command: SaveSnapshots) -> None:
        """Save the requested snapshots once they are sealed, then emit ``SaveFinished``. Repeats are ignored."""
        key = command.key
        ranks = frozenset(command.ranks)
        if self._last_save == (key, ranks, command.is_finished):
            return

        self._last_save = key, ranks, command.is_finished
        self.cancel_rescue()
        directory = self.services.options.durable_directory
        unsaved_ranks = ranks - self.catalog.persisted_ranks(key)
        timeout_s = SEAL_TIMEOUT_S + self.snapshot_timeout_s()

        def report(problem: str) -> None:
            if problem:
                self.services.log(f"{key} could not be saved: {problem}")
            self.services.emit(vault_events.SaveFinished(step=key.step, origin=key.origin, problem=problem))

        def missing_ranks() -> list[int]:
            return sorted(unsaved_ranks - {copy.rank for copy in self.list_snapshots() if copy.key == key})

        def is_ready() -> bool:
            if missing_ranks():
                return False
            if directory is not None:
                return True
            return all(
                self.announcer.replication_state(rank, key) is ReplicationState.COMPLETE for rank in unsaved_ranks
            )

        def start() -> None:
            if missing_ranks():
                report(f"this node has no snapshot of {key} for rank {', '.join(map(str, missing_ranks()))}")
            elif directory is not None:
                self._write_checkpoint(command, directory, report)
            elif is_ready():
                report("")
            else:
                report(f"no other host holds a copy of {key} after {timeout_s:.0f} s")

        self.services.loop.call_when(is_ready, start, timeout_s)

    def _write_checkpoint(self, command: SaveSnapshots, run_directory: str, report: Callable[[str], None]) -> None:
        def on_end(directory: str, problem: str) -> None:
            if directory != run_directory:
                self._report_set_aside(command, directory, problem)
                problem = problem or f"{write.problems[0]}; this node's files are set aside in {directory}"
            report(problem)

        write = self._write(command, [run_directory, *command.fallback_directories], on_end)

    def set_aside(self, command: SetAside) -> None:
        """Start writing a checkpoint of a state that the run discards. ``SetAsideFinished`` reports the outcome."""

        def report(directory: str, problem: str) -> None:
            self._report_set_aside(command, directory, problem)
            if self._rescue_queue and self._rescue_queue[0] is command:
                self._rescue_next(self._rescue_queue[1:])
            self.services.notify_changed()

        self._write(command, command.directories, report)

    def _report_set_aside(self, command: SaveSnapshots | SetAside, directory: str, problem: str) -> None:
        key = command.key
        finished = vault_events.SetAsideFinished(
            step=key.step, origin=key.origin, ranks=list(command.ranks), directory=directory, problem=problem
        )
        self.services.emit(finished)

    def rescue(self, command: Rescue, verdict: GroupVerdict, local_ranks: Collection[int]) -> None:
        """Start persisting the safe key, and each newer key that other vaults may already consider safe.

        Args:
            command: Names the directories and the suspect steps.
            verdict: The last verdict that this vault received.
            local_ranks: The ranks of this host. For each key, they are written before the peer copies.
        """
        self.cancel_rescue()
        timeout_s = write_timeout_s(self.services.memory.held_bytes)
        index = SnapshotIndex()
        for copy in self.list_snapshots():
            index.copies.setdefault(copy.key, []).append(copy)

        commands = []
        for key, copies in sorted(index.copies.items()):
            is_newer = verdict.safe is None or key > verdict.safe
            may_be_safe = (
                is_newer and not verdict.is_aborted(key) and not find_replica_mismatch(index, key, copies[0].topology)
            )
            ranks = {copy.rank for copy in copies}
            if key != verdict.safe and not (may_be_safe and ranks.issuperset(local_ranks)):
                continue

            sharing = shared_part_writers({copy.rank: copy.shared for copy in copies})
            writers = writer_hints(sharing)
            is_abandoned = any(step_range.covers(key) for step_range in command.doubts)
            for rank_group in (ranks.intersection(local_ranks), ranks.difference(local_ranks)):
                if not rank_group:
                    continue
                set_aside = SetAside(
                    key=key,
                    ranks=tuple(sorted(rank_group)),
                    sharing=tuple(sharing),
                    shared_by=writers,
                    directories=(command.directory, *command.fallback_directories),
                    for_good=False,
                    within_s=timeout_s,
                    is_abandoned=is_abandoned,
                    is_rescue=True,
                    is_finished=key.step == command.finished_step,
                )
                commands.append(set_aside)
        self._rescue_next(commands)

    def _rescue_next(self, commands: list[SetAside]) -> None:
        self._rescue_queue = commands
        if commands:
            self.set_aside(commands[0])

    def cancel_rescue(self) -> None:
        """Cancel any rescue when the run continues, because its writes would block the restore and new captures."""
        if not self._rescue_queue:
            return
        current = self._rescue_queue[0]
        self._rescue_queue = []
        for write in list(self._writes):
            if write.command == current:
                write.cancel(wait=False)
                self._writes.remove(write)

    def close(self) -> None:
        """Cancel all writes, and wait briefly for them to remove their incomplete files."""
        for write in self._writes:
            write.cancel()

    def _write(
        self, command: SaveSnapshots | SetAside, directories: Sequence[str], report: Callable[[str, str], None]
    ) -> _WriteTask:
        def on_end(directory: str, problem: str) -> None:
            self._writes.remove(write)
            report(directory, problem)

        copies = [copy for copy in self.list_snapshots() if copy.key == command.key]
        write = _WriteTask(self.services, self.catalog, command, directories, copies, on_end)
        self._writes.append(write)
        return write


@dataclass(eq=False)
class _WriteTask:
    """Executes one save or set-aside command, with one ``WriteJob`` per attempted directory. Starts on construction.

    Args:
        services: The vault's shared resources.
        catalog: The known checkpoints, for skipping ranks that are already written.
        command: The command to execute.
        directories: The directories to try, in order.
        copies: This vault's snapshots of the command's key.
        on_end: Called with the directory and an error message, which is empty on success.
    """

    services: VaultServices
    catalog: CheckpointCatalog
    command: SaveSnapshots | SetAside
    directories: Sequence[str]
    copies: Sequence[SnapshotInfo]
    on_end: Callable[[str, str], None]

    def __post_init__(self) -> None:
        self._persisted_ranks = self.catalog.persisted_ranks(self.command.key)
        self._memory = ExitStack()
        self._snapshots: dict[int, SnapshotToWrite] = {}
        self._missing_ranks = dict.fromkeys(self.command.ranks, "this node does not have its snapshot")
        self.problems: list[str] = []  # one entry per failed directory
        self._running_jobs: dict[WriteJob, LoopExecutor] = {}
        self._current_job: WriteJob | None = None  # None once the task has finished or was cancelled

        for copy in self.copies:
            for sharing in ((), self.command.sharing):  # include the shared part if this vault has it
                if copy.rank in self._missing_ranks:
                    self._acquire_snapshot(copy.for_checkpoint(sharing))
        self._try_next_directory()

    def cancel(self, *, wait: bool = True) -> None:
        """Cancel the running jobs without calling ``on_end``. With ``wait``, give each job a second to clean up."""
        self._current_job = None
        for job in self._running_jobs:
            job.cancel()
        if wait:
            for executor in self._running_jobs.values():
                executor.join(1.0)

    def _acquire_snapshot(self, copy: SnapshotInfo) -> None:
        """Keep a snapshot's memory open until all jobs have ended, or record which of its parts is missing."""
        fds = {}
        for name in copy.has:
            location = self._memory.enter_context(self.services.part_index.open_part(copy.part(name).digest))
            if location is None:
                self._missing_ranks[copy.rank] = f"its {name} part is no longer in this node's memory"
                return
            fds[name] = location.segment.fd
        self._snapshots[copy.rank] = SnapshotToWrite(copy, fds)
        del self._missing_ranks[copy.rank]

    def _try_next_directory(self) -> None:
        command = self.command
        options = self.services.options
        loop = self.services.loop
        directory = self.directories[len(self.problems)]
        is_run_directory = directory == options.durable_directory
        written_ranks = self._persisted_ranks if is_run_directory else frozenset[int]()

        mode = self._write_mode(is_run_directory=is_run_directory, has_files=bool(written_ranks))
        snapshots = self._snapshots_to_write(written_ranks)
        manifest = self.copies[0] if self.copies else self.catalog.listed.get(command.key)
        job = WriteJob(
            mode,
            directory,
            options.run_id,
            command.key,
            snapshots,
            retention=options.retention,
            sample_snapshot=manifest,
            skipped_steps=self.catalog.skipped,
            known_complete=self.catalog.newest_complete,
        )
        self._current_job = job

        problems = [
            f"rank {rank} was not written: {cause}"
            for rank, cause in self._missing_ranks.items()
            if rank not in written_ranks
        ]
        self._running_jobs[job] = LoopExecutor(loop, "save", 1)
        self._running_jobs[job].run(job.run, partial(self._on_job_done, job, directory, "; ".join(problems)))
        if isinstance(command, SetAside):
            timeout_message = f"writing to {directory} did not finish within {command.within_s:.0f} s"
            loop.call_later(command.within_s, partial(self._on_job_failed, job, timeout_message))

    def _write_mode(self, *, is_run_directory: bool, has_files: bool) -> WriteMode:
        """Choose the write mode, including the marker files, for the command and the current directory."""
        command = self.command
        if not isinstance(command, SetAside):
            return {True: FINISH, False: FINISH_EARLIER, None: STOP}[command.is_finished]

        marks_before: list[str] = []
        marks_after: list[str] = []
        # Mark an abandoned state before writing it. The run may end at any moment, and the checkpoint must be neither
        # resumed from nor pruned. A rescue writes several steps, so its suspect ones need the marker in any directory.
        if command.is_abandoned and (is_run_directory or command.is_rescue):
            marks_before += [layout.BANNED, layout.SET_ASIDE]
        if command.is_rescue and not has_files:
            marks_before.append(layout.RESCUED)
        if command.for_good and (self._snapshots or has_files):
            marks_after.append(layout.SET_ASIDE)
        if command.is_finished:
            marks_after.append(layout.FINISHED)
        return WriteMode(
            skips_written=command.is_rescue, markers_before=tuple(marks_before), markers_after=tuple(marks_after)
        )

    def _snapshots_to_write(self, written_ranks: Collection[int]) -> list[SnapshotToWrite]:
        """Return the snapshots to write to the next directory, omitting shared parts that another rank writes."""
        sharing: Collection[int] = self.command.sharing
        writers = writers_by_rank(self.command.sharing, self.command.shared_by)
        if self.problems:
            shared_parts = {
                rank: snapshot.copy.shared for rank, snapshot in self._snapshots.items() if "shared" in snapshot.fds
            }
            sharing = shared_part_writers(shared_parts)
            writers = sharing

        snapshots = []
        for rank, snapshot in sorted(self._snapshots.items()):
            if rank in written_ranks:
                continue
            copy = snapshot.copy
            if "shared" in snapshot.fds:
                copy = copy.for_checkpoint(sharing)
            snapshots.append(SnapshotToWrite(copy, snapshot.fds, writers.get(rank)))
        return snapshots

    def _on_job_done(self, job: WriteJob, directory: str, problem: str, _: None, error: Exception | None) -> None:
        """Report a job's outcome or try the next directory. Release the snapshots' memory after the last job.

        Args:
            job: The job that ended, which may already have timed out.
            directory: The job's target directory.
            problem: Describes the ranks that were left out of the job, or is empty.
            _: The executor's result, which is always None.
            error: The job's exception, or None on success.
        """
        del self._running_jobs[job]
        if error is not None:
            self._on_job_failed(job, str(error))
        elif job is self._current_job:
            self._current_job = None
            self.on_end(directory, problem)
        if not self._running_jobs:
            self._memory.close()

    def _on_job_failed(self, job: WriteJob, problem: str) -> None:
        """Try the next directory after a job's error or timeout, whichever comes first. Fail if none is left."""
        if job is not self._current_job:
            return

        job.cancel()
        self.problems.append(problem)
        if len(self.problems) < len(self.directories):
            self._try_next_directory()
        else:
            self._current_job = None
            self.on_end(self.directories[0], "; ".join(dict.fromkeys(self.problems)))

"""Write the checkpoints of ``lmres.enable`` in a folder or object store URL that all ranks share.

The design follows these rules:

1. All ranks restore the same step (``reading``).
2. A background thread writes each checkpoint from dedicated buffers, with the same ``WriteJob`` that vaults use
   (``gemini.files.job``).
3. Rank 0 prunes old steps of the current lineage with the default ``Retention``, which keeps two complete checkpoints.
4. Ranks do not wait for each other during training, so each rank chooses its checkpoint interval independently.
   Intervals are powers of two, so ranks have steps in common even if their disks differ in speed.
5. Unreadable files are never treated as missing. The program fails to start instead.
6. A slow or unreachable object store does not stall training. The affected checkpoints are skipped.
7. A URL cannot be locked. The program that started last owns it, and earlier programs stop pruning. So does a program
   that has lost the lock of a folder while it was suspended (``folder_lock``).
8. A checkpoint from a different world size is resharded (``capture.reshard``), and its lineage continues.
9. The part that replicas share is written only once (``sharing``).
"""

import contextlib
import errno
import functools
import math
import os
import secrets
import time
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path

import torch

from lmres.adapters.capture.copy import CopyResult
from lmres.adapters.capture.layout import Layout
from lmres.adapters.capture.state import CollectedState
from lmres.adapters.detectors.numbers.inspection import has_nan
from lmres.adapters.snapshots.destination import Buffer, Capture, Destination, Urgency
from lmres.adapters.snapshots.own_checkpoints import OwnCheckpoints
from lmres.enabled.collectives import RankCollectives
from lmres.enabled.folder_lock import FolderLock
from lmres.enabled.reading import RUN_ID, CheckpointReader, RankCheckpoint, complete_keys, read_record
from lmres.enabled.sharing import SharedPartDeduplicator
from lmres.enabled.waits import log_once, run_with_retries, run_with_timeout
from lmres.gemini.files import layout, mount, write
from lmres.gemini.files.job import STANDALONE, SnapshotToWrite, WriteJob
from lmres.gemini.files.storage import open_storage
from lmres.gemini.files.storage_path import StoragePath, Url
from lmres.gemini.memory import MemoryRefused, Segment, compute_digest, measure_headroom
from lmres.gemini.protocol.inventory import (
    PART_NAMES,
    SnapshotInfo,
    SnapshotKey,
    StatePart,
)
from lmres.gemini.protocol.retention import Retention
from lmres.gemini.wire.loop import lower_priority
from lmres.system.atomic_files import write_atomically
from lmres.system.file_locks import try_lock

LOCK_NAME = ".lock"
LOCK_TIMEOUT_S = 100.0
"""How long to wait for a program that is still using the directory."""
RETENTION = Retention()
MAX_WRITE_FRACTION = 0.1
"""The maximum fraction of the time that a rank spends writing checkpoints."""
SLOW_WRITE_BASE_S = 5.0
SLOW_WRITE_BYTES_PER_S = 10 << 20
"""A write counts as slow if it takes longer than ``SLOW_WRITE_BASE_S`` plus its transfer time at this rate."""
_FAILED_WRITE_S = 1.0
RESERVE_HEADROOM = 1.25
MEMORY_FRACTION = 0.5
"""The fraction of the host's free memory that the copy of the training state may use."""


def _topology(world_size: int) -> str:
    """Return the topology string that manifests store for this world size."""
    return "1 rank" if world_size == 1 else f"{world_size} ranks"


def checkpoint_interval(*, write_s: float, step_s: float) -> int:
    """Return the checkpoint interval in steps: the smallest power of two that satisfies ``MAX_WRITE_FRACTION``."""
    write_budget_per_step_s = MAX_WRITE_FRACTION * max(step_s, 1e-6)
    min_steps = max(write_s, 1e-6) / write_budget_per_step_s
    return 1 << max(0, math.ceil(math.log2(min_steps)))


class CheckpointFiles(Destination):
    """Reads and writes this rank's checkpoints. All ranks must construct it together.

    Args:
        directory: The folder or URL that all ranks share.
        ranks: The collectives through which the ranks agree.
        models: The models, which are not saved while they contain NaN.

    Raises:
        ConfigError: The directory is inaccessible, locked by another program, or not shared by all ranks.
    """

    def __init__(self, directory: StoragePath, ranks: RankCollectives, models: Sequence[torch.nn.Module]) -> None:
        super().__init__()
        self.captured_step = 0
        """The step of the latest capture, or the step at which training began."""
        self.write_s = 0.0
        """The shorter of the last two write durations, so that one slow write does not lengthen the interval."""
        self.resume_count = 0
        """The number of times that the run has resumed from a checkpoint."""
        self.ranks = ranks
        self._models = models
        self._captured_s = time.monotonic()
        self._busy_steps = 0
        self._lineage = 1
        self._directory = directory
        self._folder = layout.run_folder(directory, RUN_ID)
        self._buffers: dict[str, Segment] = {}
        self._lengths: dict[str, int] = {}
        self._executor = ThreadPoolExecutor(1, "lmres-files", initializer=lower_priority)
        self._write_future: Future[None] | None = None
        self._last_error = ""
        self._owner_token = ""
        self._lock: FolderLock | None = None
        self._last_written_step = -1
        self._last_duration_s = math.inf
        self._write_deadline_s = 0.0
        self._last_request_s = -math.inf
        self._deduplicator = SharedPartDeduplicator(directory, ranks.rank, ())

        self._check_directory()

    def _check_directory(self) -> None:
        """Claim the directory for this program, and check that all ranks see the same directory."""
        problem = ""
        token = ""
        folder = self._folder
        if self.ranks.rank == 0:
            try:
                if isinstance(folder, Url):
                    token = self._claim_url(folder)
                else:
                    token = run_with_timeout(self._directory, lambda: self._claim_folder(folder))
            except BlockingIOError:
                problem = (
                    f"another program is saving checkpoints in {self._directory}: give each program its own directory"
                )
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):  # a full disk does not keep a program from training
                    problem = f"cannot save checkpoints in {self._directory}: {error.strerror or error}"
        self.ranks.raise_if_any(problem)

        self._owner_token = self.ranks.from_rank0(lambda: token)
        if self._owner_token and self.ranks.rank:
            try:
                if isinstance(folder, Url):
                    visible_token = run_with_retries(folder, self._read_owner_token)
                else:
                    visible_token = self._read_owner_token()
                if visible_token != self._owner_token:
                    problem = f"{self._directory} is not the same directory as on rank 0: all ranks must share it"
            except OSError as error:
                problem = f"{self._directory} cannot be read, and all ranks must share it: {error.strerror or error}"
        self.ranks.raise_if_any(problem)

    def _claim_url(self, folder: Url) -> str:
        """Write a new owner token to the object store and return it, or return an empty string if the write fails.

        Write errors other than PermissionError are tolerated, because a full store may not report that it is full.
        """
        token = secrets.token_hex(16)
        # List before writing, because a write could create a bucket with a mistyped name.
        run_with_retries(folder, lambda: open_storage(folder).list(folder))
        try:
            open_storage(folder).put(folder / LOCK_NAME, token.encode())
        except PermissionError:
            raise
        except OSError as error:
            self._record_error(error)
            return ""
        return token

    def _claim_folder(self, folder: Path) -> str:
        """Lock the folder until this process exits, write a new owner token, and return the token. Raises OSError."""
        token = secrets.token_hex(16)
        mount.make_folder(folder)
        try:
            if mount.probe(folder).renames:
                self._lock = FolderLock(folder / LOCK_NAME)
                self._acquire_lock(self._lock.try_acquire)
                return self._lock.token
        except OSError as error:
            if error.errno not in mount.UNSUPPORTED_ERRNOS:
                raise

        self._lock = None
        # A file in a mounted bucket is immutable and becomes visible only when it is closed. Lock the folder instead,
        # which only excludes programs on this host.
        folder_fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        cleanup = contextlib.ExitStack()
        cleanup.callback(os.close, folder_fd)
        os.register_at_fork(after_in_child=cleanup.close)  # an orphaned DataLoader worker must not hold the lock
        try:
            self._acquire_lock(functools.partial(try_lock, folder_fd))
        except OSError as error:
            if error.errno not in mount.UNSUPPORTED_ERRNOS:
                raise

        log_once(
            f"{self._directory} cannot be locked across hosts: make sure that no other program saves checkpoints there"
        )
        (folder / LOCK_NAME).unlink(missing_ok=True)
        mount.create_file(folder / LOCK_NAME, token.encode())
        return token

    def abandon_lock(self) -> None:
        if self._lock is not None:
            self._lock.abandon()

    def _acquire_lock(self, attempt: Callable[[], bool]) -> None:
        deadline_s = time.monotonic() + LOCK_TIMEOUT_S
        while not attempt():
            if time.monotonic() > deadline_s:
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            log_once(
                f"another program is saving checkpoints in {self._directory}:"
                f" waiting up to {LOCK_TIMEOUT_S:g} s for it to exit"
            )
            time.sleep(0.1)

    def _read_owner_token(self) -> str:
        """Return the owner token in the lock file, or an empty string if the file is missing. Raises OSError."""
        try:
            return open_storage(self._folder).read_small(self._folder / LOCK_NAME).decode(errors="replace")
        except FileNotFoundError:
            return ""

    # -- restoring

    def load(self, apply: Callable[[RankCheckpoint], None]) -> int:
        """Restore the newest checkpoint like ``CheckpointReader.load``, and remove the later steps of its lineage."""
        reader = CheckpointReader(self._directory, self.ranks, self._get_buffers)
        step = reader.load(apply, with_other_runs=True)
        self.resume_count = reader.last_origin
        self._lineage = self.resume_count + 1 if reader.newest_own is None else reader.newest_own.lineage
        if reader.newest_own is not None:
            if self.ranks.rank == 0 and reader.newest_own.step == step:
                layout.discard_after(self._directory, RUN_ID, reader.newest_own)
            self.ranks.all_gather(None)  # barrier: no rank may write until the later steps are removed
        return step

    def open_record(self) -> OwnCheckpoints:
        """Return the record of the program's own checkpoints."""
        path = self._folder / layout.SAVES_NAME

        def write_record(data: bytes) -> None:
            if isinstance(path, Path):
                write_atomically(path, data)
            else:
                self._executor.submit(open_storage(path).put, path, data)

        return OwnCheckpoints(read_record(self._directory) if self.ranks.rank == 0 else b"", write_record)

    # -- writing

    def find_replicas(self, replica_key: Hashable) -> None:
        """Group the ranks by ``replica_key``, so that each group writes one shared part. All ranks must call this."""
        self._deduplicator = SharedPartDeduplicator(
            self._directory, self.ranks.rank, self.ranks.all_gather(replica_key)
        )

    @property
    def token(self) -> str:
        """A text that identifies this start of the program on all ranks. Empty if the directory was full."""
        return self._owner_token

    def finish(self) -> None:
        """Wait for the pending write, and say where the newest checkpoint of this process is."""
        self.wait()
        if self.ranks.rank == 0 and self._last_written_step >= 0 and not self._last_error:
            part = "the checkpoint" if self.ranks.world_size == 1 else "rank 0's part of the checkpoint"
            log_once(f"{part} of step {self._last_written_step} is in {self._directory}")

    def mark_ended_later(self) -> None:
        """Note in the newest checkpoint that the training has ended at a later step, so that no export mistakes it."""
        self.wait()
        for key in complete_keys(layout.scan(self._directory, RUN_ID).copies)[:1] if self.ranks.rank == 0 else ():
            write.write_marker(self._directory, RUN_ID, key, layout.ENDED_LATER)

    @property
    def is_writing(self) -> bool:
        return self._write_future is not None and not self._write_future.done()

    def wait(self) -> None:
        """Block until the pending write, if any, has finished."""
        if self._write_future is not None:
            self._write_future.result()

    def start_interval(self, step: int) -> None:
        """Measure the duration of the steps from this step on, whose state needs no further capture."""
        self.captured_step = step
        self._captured_s = time.monotonic()
        self._busy_steps = 0

    def urgency(self, step: int) -> Urgency:
        if self.is_writing:
            self._busy_steps = step - self.captured_step
            return Urgency.NONE
        step_s = (time.monotonic() - self._captured_s) / (step - self.captured_step)
        interval = checkpoint_interval(write_s=self.write_s, step_s=step_s)
        interval = max(interval, 1 << self._busy_steps.bit_length())  # or ranks that skip steps could take turns
        return Urgency.NONE if step % interval else Urgency.BEST_EFFORT

    def admit_request(self) -> bool:
        """Return whether a checkpoint that the program has requested should be saved.

        If requests arrive faster than a slow object store can write, the ranks would save different steps. Such
        requests are rejected, and the regular interval applies.
        """
        previous_request_s = self._last_request_s
        self._last_request_s = time.monotonic()
        if isinstance(self._directory, Url) and self.write_s > max(
            self._slow_write_s, self._last_request_s - previous_request_s
        ):
            self._warn_slow()
            return False
        return True

    def open(self, step: int) -> bool:
        """Wait for the pending write and return True. Return False early if an object store is slow or failing."""
        if isinstance(self._directory, Url) and self._write_future is not None:
            remaining_s = 0 if self._last_error else max(self._write_deadline_s - time.monotonic(), 0)
            if not wait([self._write_future], remaining_s).done:
                self._warn_slow()
                return False
        self.wait()
        return True

    @property
    def _slow_write_s(self) -> float:
        return SLOW_WRITE_BASE_S + sum(self._lengths.values()) / SLOW_WRITE_BYTES_PER_S

    def _warn_slow(self) -> None:
        if not self._last_error:
            log_once(f"{self._directory} is too slow to save each step that checkpoint() asks for; training continues")

    def get_buffer(self, step: int, state: CollectedState, layout: Layout) -> Buffer:
        """Return the only buffer. Raise ``MemoryRefused`` if it would have to grow beyond the memory budget."""
        size = layout.shared_bytes + layout.own_bytes
        if not self._fits(layout.shared_bytes, layout.own_bytes):
            self.copier.release_buffers()
            budget = measure_headroom(0, MEMORY_FRACTION)
            if not budget.fits(size):
                raise MemoryRefused(
                    f"a copy of the state needs {size} bytes of memory, and only {budget.limit} may be used;"
                    " free some host memory"
                )
        parts = self._get_buffers(layout.shared_bytes, layout.own_bytes)
        self.start_interval(step)
        return Buffer(shared=parts["shared"], own=parts["own"])

    def _fits(self, shared_bytes: int, local_bytes: int) -> bool:
        buffers = self._buffers
        return bool(buffers) and buffers["shared"].capacity >= shared_bytes and buffers["own"].capacity >= local_bytes

    def _get_buffers(self, shared_bytes: int, local_bytes: int) -> dict[str, memoryview]:
        """Return the buffers for the "shared" and "own" parts of a checkpoint, enlarging them if necessary.

        Raises:
            VaultError: The memory cannot be allocated.
        """
        lengths = {"shared": shared_bytes, "own": local_bytes}
        if not self._fits(shared_bytes, local_bytes):
            for segment in self._buffers.values():
                segment.close()
            self._buffers = {name: Segment(int(RESERVE_HEADROOM * length)) for name, length in lengths.items()}
        self._lengths = lengths
        return {name: segment.view() for name, segment in self._buffers.items()}

    def accepts(self, capture: Capture, result: CopyResult) -> bool:
        if not result.finite and has_nan(self._models):  # infinity alone may be a mask
            log_once("a parameter is NaN; skipping checkpoints while the model contains NaN")
            return False
        return True

    def poll_forced(self, step: int, capture: Callable[[], bool], *, wait_for_replication: bool) -> bool:
        """Make one attempt, even if the previous write is slow."""
        self.wait()
        capture()
        return True

    def commit(self, capture: Capture, result: CopyResult) -> None:
        """Start writing the contents of the buffers in the background."""
        self._write_deadline_s = time.monotonic() + self._slow_write_s
        self._write_future = self._executor.submit(self._write, capture.step)

    def _write(self, step: int) -> None:
        """Write a checkpoint, prune old checkpoints and update ``write_s``. Errors are logged instead of raised."""
        start_s = time.monotonic()
        try:
            with self._deduplicator.announce_write(SnapshotKey(step, self.resume_count + 1), self._lengths["shared"]):
                self._write_files(step)
                # Prune while the replicas still wait, so that they do not choose a shorter interval than this rank.
                if self.ranks.rank == 0 and self._may_prune():
                    layout.prune_lineage(self._directory, RUN_ID, self._lineage, RETENTION)
        except Exception as error:
            self._record_error(error)
            # The time until a write fails is not a valid duration. Cap it so that it does not delay the next attempt.
            self.write_s = max(self.write_s, min(time.monotonic() - start_s, _FAILED_WRITE_S))
            return

        if self._last_error:
            log_once(f"saved the checkpoint of step {step}; checkpointing works again")
        previous_duration_s = self._last_duration_s
        self._last_duration_s = time.monotonic() - start_s
        self.write_s = min(previous_duration_s, self._last_duration_s)
        self._last_error = ""

    def _write_files(self, step: int) -> None:
        parts = {}
        for name, length in self._lengths.items():
            with self._buffers[name].view(0, length) as view:
                parts[name] = StatePart(digest=compute_digest(view), length=length)
        copy = SnapshotInfo(
            rank=self.ranks.rank,
            step=step,
            origin=self.resume_count + 1,
            shared=parts["shared"],
            own=parts["own"],
            has=PART_NAMES,
            place="durable",
            finite=True,
            trust="unverified",
            topology=_topology(self.ranks.world_size),
            history=self._lineage,
        )

        fds = {name: segment.fd for name, segment in self._buffers.items()}
        writer = self._deduplicator.find_writer(copy, self._slow_write_s)
        if writer is not None:
            copy = copy.for_checkpoint([copy.rank])
        if isinstance(self._folder, Url) and step == self._last_written_step:  # recaptured by an outer loop
            manifest = layout.step_folder(self._folder, copy.key) / layout.manifest_name(copy.rank)
            open_storage(manifest).remove(manifest)  # the old manifest must not appear next to new data
        self._last_written_step = step
        to_write = [SnapshotToWrite(copy, fds, writer)]
        job = WriteJob(
            STANDALONE, self._directory, RUN_ID, copy.key, to_write, retention=RETENTION, may_prune=self._may_prune
        )
        job.run()

    def _record_error(self, error: Exception) -> None:
        if not self._last_error:
            log_once(f"failed to save a checkpoint: {error}; training continues, and saving is retried at a later step")
        self._last_error = str(error)

    def _is_taken_over(self) -> bool:
        if self._lock is not None:
            return self._lock.is_taken_over()
        return isinstance(self._folder, Url) and self._read_owner_token() not in ("", self._owner_token)

    def _may_prune(self) -> bool:
        """Return whether old checkpoints may be removed, which is the case unless another program has taken over."""
        if self._owner_token:
            with contextlib.suppress(OSError):  # pruning removes nothing from an unreadable store either
                if self._is_taken_over():
                    log_once(
                        f"another program is now also saving checkpoints in {self._directory}:"
                        " give each program its own directory"
                    )
                    return False
        return True

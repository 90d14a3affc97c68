"""The launch ledger, a file shared by all hosts that lists the training runs launched under one run id.

The file is ``DIRECTORY/.lmres-launches/RUN.json``. Hosts coordinate through POSIX record locks: byte 0 is a mutex for
reads and writes, and each live launcher holds a shared lock on the byte that corresponds to its entry. The kernel
releases that lock no matter how the launcher exits, but a file server may keep that of a dead host. The launchers of an
entry therefore also touch a file beside the ledger (``lmres.system.file_pulse``). The rules for matching a launch to an
entry are in ``trainings``.

Buckets and some file systems do not support locks. In that case the supervisor provides an in-memory file, which covers
only the launches of its own command on this host.
"""

import contextlib
import copy
import os
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from lmres.errors import ConfigError
from lmres.prefix.trainings import HostLaunch, LedgerEntry, Outcome, find_training, new_run_id
from lmres.system import file_locks
from lmres.system.file_pulse import Pulse, PulseWatch

LEDGER_DIR = ".lmres-launches"
VERSION = 1
LOCK_TIMEOUT_S = 120.0
_MUTEX = 0
_FIRST_ENTRY_LOCK = 1


@dataclass(slots=True)
class _LedgerFile:
    version: int = VERSION
    trainings: list[LedgerEntry] = field(default_factory=list)


def read_trainings(data: bytes, path: Path) -> list[LedgerEntry]:
    """Parse the contents of the ledger file at ``path``. Raises ConfigError if it is corrupt or has another version."""
    try:
        contents = msgspec.json.decode(data or b"{}", type=_LedgerFile)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise ConfigError(
            f"{path} is damaged ({error}). Delete the file. To continue an earlier run, pass its --id (see "
            "'lmres checkpoints list')"
        ) from error

    if contents.version != VERSION:
        raise ConfigError(
            f"{path} has version {contents.version}, expected {VERSION}. Use the version of lmres that wrote it"
        )
    return contents.trainings


class Ledger:
    """An open ledger file. Closing it releases the lock that marks this process's entry as running.

    Methods raise OSError if the file cannot be accessed or locked, and ConfigError if its contents are invalid.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
        self._is_in_memory = os.fstat(self._fd).st_nlink == 0  # then the kernel's word on a lock is final
        self._pulse: Pulse | None = None
        self._index = 0
        self._launches = 0
        self._previous_entry: LedgerEntry | None = None

    def close(self) -> None:
        if self._pulse is not None:
            self._pulse.stop()
        os.close(self._fd)

    def begin(self, launch: HostLaunch, *, is_exclusive: bool, hosts: int = 1) -> str:
        """Find or create the entry for a launch, mark it as running, and return its run id.

        Args:
            launch: This host's launch.
            is_exclusive: Whether to raise ConfigError if another command is currently training under the same run id.
            hosts: The number of hosts in the launch.
        """
        dead_launches = self._find_dead_launches(launch)
        with self._transaction() as trainings:
            for entry in trainings:
                if (entry.run_id, entry.launches) in dead_launches:
                    entry.group = []
            locked = self._locked_entries(trainings).values()
            running = {entry.run_id for entry in locked}
            is_taken = launch.run_id in running and not any(map(launch.is_in_group_of, locked))
            if is_exclusive and is_taken and not launch.has_launched(trainings[0]):
                raise ConfigError(
                    f"another job is training with the id {launch.run_id!r} in this checkpoint directory. Use a "
                    "different --id, or wait for that job to finish"
                )

            training = find_training(launch, trainings, running)
            self._previous_entry = copy.deepcopy(training)
            if training is None:
                training = LedgerEntry(run_id=new_run_id(launch, trainings), digest=launch.digest, task=launch.task)
                trainings.append(training)

            if training.run_id in running:
                self._previous_entry = None
                training.per_host += launch.changed_inputs(training)
            else:
                _record_launch(training, launch)

            self._index = trainings.index(training)
            self._launches = training.launches
            file_locks.try_lock(self._fd, shared=True, byte=_FIRST_ENTRY_LOCK + self._index)
            if not self._is_in_memory:
                self._pulse_path(self._index).touch()
                self._pulse = Pulse(self._pulse_path(self._index), hosts)
            return training.run_id

    def _locked_entries(self, trainings: list[LedgerEntry]) -> dict[int, LedgerEntry]:
        return {index: entry for index, entry in enumerate(trainings) if entry.group and self._is_entry_locked(index)}

    def _find_dead_launches(self, launch: HostLaunch) -> set[tuple[str, int]]:
        """Return the run id and launch count of other groups' locked entries that show no sign of life.

        This waits for such a sign, so it must not hold the mutex meanwhile.
        """
        if self._is_in_memory:
            return set()
        with self._transaction() as trainings:
            locked = self._locked_entries(trainings)
        others = ((index, entry) for index, entry in locked.items() if not launch.is_in_group_of(entry))
        watches = [(entry, PulseWatch(self._pulse_path(index))) for index, entry in others]
        return {(entry.run_id, entry.launches) for entry, watch in watches if not watch.wait_for_change()}

    def _pulse_path(self, index: int) -> Path:
        return self.path.with_suffix(f".{index}.alive")

    def end(self, outcome: Outcome | None) -> None:
        """Record the outcome of the launch that ``begin`` registered.

        Args:
            outcome: How the launch ended. None means that it was refused, which reverts the entry to its earlier state.
        """
        with self._transaction() as trainings:
            if self._index >= len(trainings) or trainings[self._index].launches != self._launches:
                return  # a faster host has already begun the next launch

            training = trainings[self._index]
            if outcome is None and self._previous_entry is not None:
                training = self._previous_entry
                trainings[self._index] = training
            elif outcome in ("stopped", "finished"):
                training.outcome = outcome
            training.group = []

    def close_trainings(self, run_ids: Collection[str]) -> None:
        """Mark these finished training runs as closed, because the command that ran them has succeeded."""
        with self._transaction() as trainings:
            for training in trainings:
                if training.run_id in run_ids and training.outcome == "finished":
                    training.is_closed = True

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[list[LedgerEntry]]:
        """Lock the file and yield its entries. Changes to them are written back unless the block raises."""
        if not self._try_lock(_MUTEX):
            self._wait_for_mutex()

        try:
            old_data = os.pread(self._fd, os.fstat(self._fd).st_size, 0)
            trainings = read_trainings(old_data, self.path)
            yield trainings

            new_data = msgspec.json.encode(_LedgerFile(trainings=trainings))
            if new_data != old_data:
                # Write in place, as a rename would lose the locks. Padding keeps the JSON valid until the truncation.
                os.pwrite(self._fd, new_data.ljust(len(old_data)), 0)
                os.ftruncate(self._fd, len(new_data))
                os.fsync(self._fd)
        finally:
            file_locks.unlock(self._fd, _MUTEX)

    def _wait_for_mutex(self) -> None:
        import tenacity  # not at the top, because most launches find the mutex free

        retrying = tenacity.Retrying(
            retry=tenacity.retry_if_result(lambda is_locked: not is_locked),
            wait=tenacity.wait_random_exponential(multiplier=0.01, max=2.0),
            stop=tenacity.stop_after_delay(LOCK_TIMEOUT_S),
        )
        try:
            retrying(self._try_lock, _MUTEX)
        except tenacity.RetryError as error:
            raise TimeoutError(
                f"timed out after {LOCK_TIMEOUT_S:.0f} s waiting for another process to unlock {self.path}"
            ) from error

    def _is_entry_locked(self, index: int) -> bool:
        """Return whether another live launcher holds the lock of the entry at ``index``."""
        offset = _FIRST_ENTRY_LOCK + index
        if not self._try_lock(offset):
            return True
        file_locks.unlock(self._fd, offset)
        return False

    def _try_lock(self, offset: int) -> bool:
        return file_locks.try_lock(self._fd, byte=offset)


def _record_launch(training: LedgerEntry, launch: HostLaunch) -> None:
    training.digest = launch.digest
    training.inputs = launch.inputs
    training.launches += 1
    training.group = launch.group
    training.command = launch.command
    training.attempt = launch.attempt
    training.outcome = "unfinished"
    training.is_closed = False

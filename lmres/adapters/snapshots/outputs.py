"""The worker's part in keeping the program's outputs across a restart. ``lmres.link.outputs`` has the overview."""

import contextlib
import itertools
import os
import stat
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from types import CodeType, FrameType

import torch

from lmres.adapters.runtime.call_stack import is_user_file, program_stack
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.listeners import NEVER, ForwardArguments, StepListener
from lmres.link.outputs import open_files, record, search, stash
from lmres.link.outputs.put_back import Outcome, Restorer, Rules
from lmres.link.outputs.record import OutputRecord
from lmres.link.settings import ResumeSettings
from lmres.system.linux import mtime_barrier
from lmres.system.log_output import write_log_line

OTHER_SETUPS_TIMEOUT_S = 20.0
"""How long missing files wait for the other ranks' setups, which may fail if files appear under them."""
MAX_EXAMINED_FILES = 4096
MAX_SETUP_FILES_PER_FOLDER = 64
_PUT_BACK = "put back the earlier outputs"


class OutputKeeper(StepListener):
    """Records where the program writes, and in a restarted worker puts back what the setup has destroyed.

    Args:
        engine: Carries the record from one process to the next.
        settings: This worker's resume settings.
        mark_progress: Keeps long work on the disk from being taken for a hang.

    Attributes:
        find_names: Returns further strings of the setup that may be paths.
        deleted: The resolved paths that the setup is known to have deleted.
    """

    def __init__(self, engine: StepEngine, settings: ResumeSettings, mark_progress: Callable[[], None]) -> None:
        self.find_names: Callable[[], Iterable[str]] = tuple
        self.deleted: set[str] = set()
        self._engine = engine
        self._settings = settings
        self._mark_progress = mark_progress
        self._state_dir = os.environ.get("LMRES_STATE_DIR", "")
        self._rank = os.environ.get("RANK", "0")
        self._attempt = str(settings.generation)
        self._start_folder = os.path.realpath("/proc/self/cwd")
        self._attached_s = mtime_barrier()
        self._record: OutputRecord | None = None
        self._stashes: list[stash.Stash] | None = None
        """None until ``keep``."""
        self._entries: dict[str, stash.Entry] = {}
        self._restorers: list[Restorer] = []
        self._outcome = Outcome()
        self._has_ended_setup = False

    def keep(self, loop_began_s: float | None = None) -> None:
        """Stash the outputs that the agent did not know of. Call it once the snapshot's metadata is restored.

        Args:
            loop_began_s: When the run's loop first began, for a snapshot of a format that has no record.
        """
        if self._stashes is not None:
            return
        self._stashes = []
        known = self._read_record()
        if known is None and loop_began_s is not None:
            known = OutputRecord(began_s=loop_began_s, loop_began_s=loop_began_s)
        if known is None:
            return
        self._record = known.merge(replace(known, working_dirs=(self._start_folder,)))
        with self._engine.ours, _logging_errors("keep the earlier outputs while the setup runs again"):
            self._publish(self._record)
            if self._has_agent_searched(self._record):
                self._stashes = stash.find(self._settings.run_id, self._record)
            else:
                self._stashes = stash.keep(self._settings.run_id, self._record, self._mark_progress)
            for each in self._stashes:
                each.join(self._attempt, self._rank)
                self._entries |= each.entries

    def _has_agent_searched(self, known: OutputRecord) -> bool:
        """Return whether another search would be in vain. A search that finds no output leaves no stash to tell."""
        searched = record.read_file(record.job_file(self._state_dir, self._settings.job_began_s, record.SEARCHED))
        return searched is not None and searched.covers(known)

    def may_delete(self, path: str) -> bool:
        """Return whether an output can be put back if the setup deletes it, and nobody needs it meanwhile."""
        if self._record is not None and path in self._record.excluded:
            return True
        entry = self._entries.get(search.database_of(path) or path)
        if entry is None:  # the database of such a file may be gone already
            return path.endswith(search.DATABASE_SIDECARS) and path.rpartition("-")[0] in self.deleted
        if self._settings.is_of_replica:  # the other replicas may use the file
            return self._record is not None and entry.path in self._record.setup_files
        return entry.is_linked or entry.is_copied or stat.S_ISLNK(entry.mode)

    def restore_open_files(self, rules: Rules | None = None) -> None:
        """Restore the files that this process has open, and tell the other ranks that its setup is over.

        ``end_setup`` does this too. Call it earlier if this rank waits for another one before that.
        """
        stashes, self._stashes = self._stashes, []
        if not stashes or self._record is None:
            return
        settings = self._settings
        rules = replace(
            rules or Rules(),
            has_live_writers=settings.is_of_replica,
            deleted=self.deleted,
            is_new_job=settings.is_new_job,
            snapshot_s=max((snapshot_s for snapshot_s, _ in self._engine.lost_times), default=0.0),
            is_same_setup=not (settings.is_new_job or settings.is_update or settings.follows_rejected_update),
        )
        self._restorers = [Restorer(each, self._record, rules, self._outcome, self._mark_progress) for each in stashes]
        for restorer in self._restorers:
            with _logging_errors(_PUT_BACK), restorer.stash.locked(self._mark_progress) as exists:
                if exists:
                    restorer.stash.leave(self._attempt, self._rank)
                    restorer.restore_open_files(self._attempt)

    def end_setup(self, frame: FrameType) -> dict[str, str]:
        """Put the earlier outputs back, and record what this setup has written. Only the first call has an effect.

        Returns:
            For each file that begins anew, the path of its earlier contents.
        """
        if self._has_ended_setup:
            return {}
        self._has_ended_setup = True
        self.restore_open_files()
        deadline_s = time.monotonic() + OTHER_SETUPS_TIMEOUT_S
        while self._restorers:
            with _logging_errors(_PUT_BACK):
                self._restore_rest(self._restorers.pop(), deadline_s)
        for line in self._outcome.describe():
            write_log_line(f"lmres: {line}")

        with _logging_errors("record where the program writes"):
            self._record_setup(frame)
        self._entries = {}
        return self._outcome.kept_beside

    def next_due_step(self, step: int) -> float:
        return NEVER if self._has_ended_setup else step

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        if is_in_loop and not self._has_ended_setup:
            with self._engine.ours:
                self.end_setup(frame)

    def _restore_rest(self, restorer: Restorer, deadline_s: float) -> None:
        """Put back the files that no rank has open. If none is missing, that is left to the last rank."""
        kept = restorer.stash
        if kept.has_setups(self._attempt) and not restorer.has_missing_files():
            return
        while kept.has_setups(self._attempt) and time.monotonic() < deadline_s:
            self._mark_progress()
            time.sleep(stash.POLL_S)
        with kept.locked(self._mark_progress) as exists:
            if exists:
                restorer.restore_all(self._attempt)
                if not kept.has_setups(self._attempt):
                    kept.release()

    def _read_record(self) -> OutputRecord | None:
        stored = self._engine.notes.output_record
        on_node = record.read_job_files(self._state_dir, self._settings.job_began_s) if self._state_dir else None
        return record.merged([on_node, OutputRecord.decode(stored) if stored else None])

    def _publish(self, known: OutputRecord) -> None:
        if self._state_dir:
            with contextlib.suppress(OSError):  # the state directory is full or gone; the snapshots get the record
                record.write_file(record.job_file(self._state_dir, self._settings.job_began_s, self._rank), known)

    def _record_setup(self, frame: FrameType) -> None:
        earlier = self._read_record()
        launched_s = self._attached_s
        if earlier is not None and earlier.launched_s:
            launched_s = min(launched_s, earlier.launched_s)
        began_s = min(launched_s, earlier.began_s) if earlier is not None else launched_s

        working_dir = os.path.realpath("/proc/self/cwd")
        literals = _user_literals(frame)
        variables = (value for name, value in os.environ.items() if name in literals)
        descriptors = open_files.open_for_writing("self")
        open_paths = [
            path for path, fds in descriptors.items() if min(fds) > 2 and not open_files.is_shared_memory(path)
        ]
        names = itertools.chain(sys.argv[1:], literals, variables, open_paths, self.find_names())
        known = OutputRecord(
            began_s=began_s,
            loop_began_s=mtime_barrier(),
            working_dirs=tuple({self._start_folder: None, working_dir: None}),
            paths=record.find_paths(names, working_dir, began_s),
            excluded=tuple(os.path.realpath(path) for path in (self._state_dir, _store_file()) if path),
        )
        known = known if earlier is None else earlier.merge(known)
        written = {
            path: time_ns
            for path, time_ns in _setup_files(known, launched_s, filter(known.is_own, open_paths))
            if path not in self._entries or self._entries[path].is_from_setup(known)  # else it gets the loop's version
        }
        known = replace(known, setup_files=written).merge(known)
        self._engine.notes.output_record = replace(known, launched_s=0.0).encode()
        self._publish(known)


def _setup_files(known: OutputRecord, since_s: float, likely: Iterable[str]) -> Iterator[tuple[str, int]]:
    """Yield the program's own files that were written since a Unix time, with their modification times."""
    per_folder: Counter[str] = Counter()
    written = search.written_since(replace(known, loop_began_s=since_s), since_s, enters_shared=False)
    found = dict(itertools.islice(written, MAX_EXAMINED_FILES))
    for path in (*likely, *known.setup_files):  # the search may miss them among many other files
        with contextlib.suppress(OSError):
            status = os.lstat(path)
            if status.st_mtime >= since_s and stat.S_IFMT(status.st_mode) in (stat.S_IFREG, stat.S_IFLNK):
                found.pop(path, None)
                yield search.database_of(path) or path, status.st_mtime_ns
    for path, status in found.items():
        folder, _, _ = path.rpartition("/")
        if not stat.S_ISDIR(status.st_mode) and per_folder[folder] < MAX_SETUP_FILES_PER_FOLDER and known.is_own(path):
            per_folder[folder] += 1
            yield search.database_of(path) or path, status.st_mtime_ns


def _store_file() -> str:
    """Return the file of the default process group's store, if it has one. Its earlier contents must not come back."""
    if not (torch.distributed.is_available() and torch.distributed.is_initialized()):
        return ""
    store = torch.distributed.distributed_c10d._get_default_store()
    while isinstance(store, torch.distributed.PrefixStore):
        store = store.underlying_store
    return str(store.path) if isinstance(store, torch.distributed.FileStore) else ""


def _user_literals(frame: FrameType) -> set[str]:
    """Return the string constants of the user's running code, and of the functions of its modules."""
    frames = [each for each in program_stack(frame) if is_user_file(each.f_code.co_filename)]
    pending: list[object] = [each.f_code for each in frames]
    for names in {id(each.f_globals): each.f_globals for each in frames}.values():
        functions = (value for value in list(names.values()) if type(value) is type(_user_literals))
        pending += (each.__code__ for each in functions if is_user_file(each.__code__.co_filename))

    literals = set()
    while pending:
        item = pending.pop()
        if type(item) is str:
            literals.add(item)
        elif isinstance(item, CodeType):
            pending += item.co_consts
        elif type(item) is tuple:
            pending += item
    return literals


@contextlib.contextmanager
def _logging_errors(action: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        write_log_line(f"lmres: failed to {action}: {error}. Training continues")

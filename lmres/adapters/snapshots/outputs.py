"""The worker's part in keeping the program's outputs across a restart. ``lmres.outputs`` has the overview."""

import atexit
import contextlib
import fcntl
import functools
import os
import subprocess
import sys
import threading
import zlib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import FrameType

import psutil

from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime.call_stack import is_user_file, program_stack
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.listeners import NEVER, ForwardArguments, StepListener
from lmres.adapters.verification import ranks
from lmres.link.settings import ResumeSettings
from lmres.outputs import guard, new_paths, open_files
from lmres.outputs.appends import Appends, stamp_of
from lmres.outputs.events import FileEvents, FileListener, resolve_path
from lmres.outputs.journal import (
    ALL_NOTES,
    Entry,
    Journal,
    database_of,
    find_entry,
    node_file,
    parents_of,
    read_journals,
    series_of,
)
from lmres.outputs.put_back import Rules, put_back
from lmres.outputs.recorder import LoopRecorder, SetupRecorder
from lmres.outputs.renames import Renames
from lmres.outputs.stash import Stash
from lmres.system.atomic_files import write_atomically
from lmres.system.log_output import write_log_line

OTHER_SETUPS_TIMEOUT_S = 20.0
"""How long deleted files wait for the other ranks' setups, which may fail if files appear under them."""
MAX_WRITE_STEPS = 256
_MIN_MAPPED_BYTES = 64
"""A smaller file that is open for reading and writing is a lock."""


def command_digest() -> int:
    return zlib.crc32(repr(sys.orig_argv[1:]).encode())


class OutputKeeper(StepListener):
    """Keeps the journal of this rank, and in a restarted worker undoes what the setup does to the journal's files.

    Args:
        engine: Carries the journal from one process to the next.
        settings: This worker's resume settings.
        reporter: Tells the agent about a new journal, and keeps long work on the disk from being taken for a hang.

    Attributes:
        on_occasional_write: Called in the step of a write that does not recur in every step.
        replaced_folders: The folders that a repeated setup has created in place of earlier ones, by the latter.
        has_dropped_cache: Whether files that the loop may have read back stay deleted, because the settings are new.
        is_earlier_output: Stands in for the journal after a snapshot of a format that has none.
    """

    def __init__(self, engine: StepEngine, settings: ResumeSettings, reporter: Reporter) -> None:
        self.on_occasional_write: Callable[[], None] = lambda: None
        self.is_earlier_output: Callable[[str], bool] = lambda path: False
        self.replaced_folders: dict[str, str] = {}
        self.has_dropped_cache = False
        self.journal = Journal()
        self._engine = engine
        self._settings = settings
        self._mark_progress = reporter.mark_progress
        self._report_note = reporter.report_note
        self._state_dir = os.environ.get("LMRES_STATE_DIR", "")
        self._rank = int(os.environ.get("RANK", "0"))
        self._start_folder = os.path.realpath("/proc/self/cwd")
        self._stash = Stash(settings.run_key, self._rank, self._start_folder)
        note = Path(self._state_dir, f"appends-{self._rank}") if self._state_dir else None
        self._appends = Appends(note, lambda path: self._peer_entry(path) is not None)
        self._renames = Renames(note and note.with_name(f"renames-{self._rank}"))
        self._setup: SetupRecorder | None = SetupRecorder(self.journal, self._appends)
        """None after the setup."""
        self._loop = LoopRecorder(self.journal, self._appends, self._renames, self._on_output)
        self._events = FileEvents(self._current_listener, self._state_dir)
        self._stored_revision = -1
        self._write_steps: dict[str, int] = {}
        """The last step in which each series of names was written."""
        self._command_threads: set[int] = set()
        self._named: set[str] = set()
        """The outputs that a running command names, and so may truncate."""
        self._has_left_setup = False
        self._has_problems = False
        """Whether the stash has files that could not be put back."""
        self._rules = Rules()
        self._read_by_setup: set[str] = set()

    def install(self) -> None:
        """Begin to observe the program."""
        patches.skip_compilation(self._events.on_event.__code__, recursive=True)
        os.register_at_fork(after_in_child=self._events.stop)
        atexit.register(self._events.stop)
        self._events.start()

    def _node_file(self, name: str) -> Path:
        return node_file(self._state_dir, self._settings.job_began_s, name)

    def _current_listener(self) -> FileListener | None:
        return self._setup or (None if self._engine.phase == "seek" else self._loop)

    def on_save(self, path: str) -> None:
        if not Path(path).is_dir():
            self._events.on_save(path)

    # -- a repeated setup ----------------------------------------------------------------------------------------------

    def guard_setup(self) -> None:
        """Treat the setup as a repeated one. Call it once the snapshot's metadata is restored."""
        if isinstance(self._setup, guard.SetupGuard):
            return
        notes = self._engine.notes
        self.journal = Journal.decode(notes.output_journal, self._start_folder)
        if self._settings.is_of_replica:  # the journal that the agent has may be newer, and no step is lost
            self.journal = self._peers.pop(self._rank, self.journal)
        else:
            self._appends.restore(notes.output_sizes, is_same_job=not self._settings.is_new_job)
            self._renames.restore(self._appends.snapshots)
            if self.journal.earlier_start_folder:
                self._appends.move(self.journal.earlier_start_folder, self._start_folder)
        self._stash.find(self.journal.entries)
        self._setup = guard.SetupGuard(self.journal, self._appends, self._stash, self.find_entry, self._before_command)
        self._read_by_setup = self._setup.read
        self._loop = LoopRecorder(self.journal, self._appends, self._renames, self._on_output)
        if os.environ.get("WORLD_SIZE", "1") == "1":  # else the entry script of another rank may still be running
            self._after_command()
        for owner, name in ((os, "system"), (subprocess.Popen, "wait")):
            patches.wrap(table.SETUP_COMMANDS, owner, name, self._wrap_wait)

    @functools.cached_property
    def _peers(self) -> dict[int, Journal]:
        """The journals that the agent has collected, by rank."""
        return read_journals(self._node_file(ALL_NOTES), self._start_folder) if self._state_dir else {}

    def _peer_journals(self) -> list[Journal]:
        return [journal for rank, journal in self._peers.items() if rank != self._rank]

    def _peer_entry(self, path: str) -> Entry | None:
        entry = find_entry(self._peer_journals(), path)
        return entry if entry is not None and entry.is_observed else None

    def find_entry(self, path: str) -> Entry | None:
        """Return the entry of a path in the journal of any rank."""
        entry = find_entry([self.journal, *self._peer_journals()], path)
        if entry is None and not self.journal.command_digest and self.is_earlier_output(path):
            return Entry("loop")
        return entry

    def is_output(self, path: str) -> bool:
        """Return whether the training has written a file."""
        entry = self.find_entry(resolve_path(path))
        return entry is not None and entry.is_observed

    def output_folders(self) -> set[str]:
        """Return the folders into which any rank's training has written files that it has not read back.

        A folder that the run has created passes this on to its parent, as ``out/step-10`` does to ``out``.
        """
        folders = set()
        for journal in (self.journal, *self._peer_journals()):
            for path, entry in journal.entries.items():
                for folder in parents_of(path) if entry.is_observed and not entry.is_read else ():
                    folders.add(folder)
                    if folder not in journal.folders:
                        break
        return folders

    def is_of_run(self, path: str) -> bool:
        """Return whether the training has written a file, or the run has created a folder."""
        return self.is_output(path) or resolve_path(path) in self.journal.folders

    def _before_command(self, named: list[str]) -> None:
        callers = program_stack(sys._getframe())
        if callers and is_user_file(callers[-1].f_code.co_filename):  # libraries only query the machine
            self._command_threads.add(threading.get_ident())
            self._named.update(guard.copy_in_advance(self._stash, filter(self.is_output, named), "linked"))
            journals = [self.journal, *self._peer_journals()]
            guard.link_in_advance(self._stash, journals, self._mark_progress, may_move=not self._settings.is_of_replica)

    def _wrap_wait(self, original: Callable[..., object]) -> Callable[..., object]:
        def wait(*args: object, **kwargs: object) -> object:
            result = original(*args, **kwargs)
            if threading.get_ident() in self._command_threads:
                self._command_threads.remove(threading.get_ident())
                if not self._command_threads:
                    self._after_command()
            return result

        return wait

    def _after_command(self) -> None:
        if isinstance(setup := self._setup, guard.SetupGuard) and self._stash:
            with self._events.unobserved():
                setup.has_deleted |= guard.after_command(self._stash, self.find_entry, {*setup.written, *self._named})
                self._named = set()

    def leave_setup(self) -> None:
        """Tell the other ranks that this setup is over. ``end_setup`` does so too, but may follow a wait for them."""
        if self._has_left_setup or not isinstance(self._setup, guard.SetupGuard):
            return
        self._has_left_setup = True
        patches.remove(table.SETUP_COMMANDS)
        self._after_command()
        with self._events.unobserved():
            open_files.flush(self._held_outputs())
        if self._has_peers:
            if self._setup.has_deleted:
                ranks.count("outputs to put back")
            ranks.count("ended setups")

    @property
    def _has_peers(self) -> bool:
        return ranks.has_peers() and not self._settings.is_of_replica

    def _held_outputs(self) -> list[int]:
        """Return this process's descriptors for writing to what the loop had written before the restart."""
        held = open_files.open_for_writing("self").items()
        return [fd for path, fds in held if self.journal.entries.get(path, Entry("setup")).is_observed for fd in fds]

    def end_setup(self, rules: Rules | None = None) -> dict[str, str]:
        """Put the earlier outputs back, and begin to record the loop's. Only the first call has an effect.

        Returns:
            For each file that begins anew, the path of its earlier contents.
        """
        setup = self._setup
        if setup is None:
            return {}
        self.leave_setup()
        kept_beside = {}
        with self._events.unobserved():
            if isinstance(setup, guard.SetupGuard):
                kept_beside = self._put_back(setup, rules)
                earlier = filter(self.journal.folders.get, self.journal.folders)
                self.replaced_folders = new_paths.pair_folders(earlier, setup.new_folders(), setup.folders)
            setup.finish()
            self._appends.end_setup(lambda path: self.journal.entries.get(path, Entry("setup")).is_read)
            self._begin_loop(setup)
            self._setup = None
        return kept_beside

    def _put_back(self, setup: guard.SetupGuard, rules: Rules | None) -> dict[str, str]:
        settings = self._settings
        has_peers = self._has_peers
        world_size = int(os.environ.get("WORLD_SIZE", "1"))
        if rules is None:
            rules = Rules(has_new_settings=settings.is_new_job and self.journal.command_digest != command_digest())
        self._rules = replace(
            rules,
            has_new_settings=rules.has_new_settings or settings.is_update,
            written=setup.written,
            renamed_folders=setup.renamed_folders,
            is_newer_elsewhere=lambda path: world_size > 1 and path not in setup.backdated,
            has_remote_writers=world_size > int(os.environ.get("LOCAL_WORLD_SIZE", "1")),
        )
        held = self._held_outputs()
        if has_peers and (setup.has_deleted or (held and ranks.count("outputs to put back", 0))):
            ranks.await_count("ended setups", world_size, OTHER_SETUPS_TIMEOUT_S, self._mark_progress)

        kept_beside = {}
        if self._stash:
            for folder in setup.renamed_folders.values():
                with contextlib.suppress(OSError):  # it has other files
                    os.rmdir(folder)  # noqa: PTH106
            outcome = put_back(self._stash, self.find_entry, self._rules, self._mark_progress)
            for folder, modified_ns in setup.folder_times.items():  # programs sort checkpoints by these times
                with contextlib.suppress(OSError):  # its files stay deleted
                    os.utime(folder, ns=(modified_ns, modified_ns))
            for line in outcome.describe():
                write_log_line(f"lmres: {line}")
            kept_beside = outcome.kept_beside
            self.has_dropped_cache = outcome.has_dropped_cache
            self._has_problems = bool(outcome.problems)

        if has_peers and setup.has_deleted:
            ranks.count("outputs put back")
        if has_peers and held and (expected := ranks.count("outputs to put back", 0)):
            ranks.await_count("outputs put back", expected, 2 * OTHER_SETUPS_TIMEOUT_S, self._mark_progress)
            with open_files.at_end_after(
                [fd for fd in self._held_outputs() if _open_flags(fd) & os.O_ACCMODE == os.O_WRONLY]
            ):
                pass
        return kept_beside

    def move_outputs(self, old: str, new: str, *, may_link: bool, is_named: bool) -> int:
        """Copy this rank's outputs to the path that the setup has chosen instead, and return their number.

        Args:
            old: The earlier file or folder.
            new: What takes its place.
            may_link: Whether the new path continues the same output, as opposed to one that the user has branched off.
            is_named: Whether the program names the path. Of a library's own folder, only observed files are copied.
        """
        old, new = map(os.path.realpath, (old, new))
        world_size = int(os.environ.get("WORLD_SIZE", "1"))
        inherited = [journal for rank, journal in self._peers.items() if rank >= world_size and not self._rank]
        files = {
            path: entry
            for journal in (*inherited, self.journal)
            for path in journal.paths()
            if (entry := journal.entries[journal.key_of(path)]).is_observed
            or (is_named and self._peer_entry(path) is None)
        }
        with self._events.unobserved():
            outcome = new_paths.fill(files, old, new, self._rules, self._mark_progress, may_link=may_link)
        self.journal.move_folder(old, new)
        self._appends.move(old, new)
        for line in replace(outcome, restored=[]).describe():
            write_log_line(f"lmres: {line}")
        return len(outcome.restored)

    def keep_lost_steps(self) -> list[str]:
        """Leave the files as the steps after the snapshot have left them, because these steps are not repeated.

        Returns:
            The files that the setup has read without the lines of these steps.
        """
        self._renames.keep_lost_steps()
        with self._events.unobserved():
            return [path for path in self._appends.keep_lost_steps() if path in self._read_by_setup]

    def guard_mapped_files(self) -> None:
        """Keep copies of the outputs that are mapped into memory, in case the process dies in a warm-up iteration."""
        if held := [path for path in open_files.open_for_writing("self") if path in self.journal.entries]:
            mapped = Path("/proc/self/maps").read_text(errors="replace")
            with self._events.unobserved():
                guard.copy_in_advance(self._stash, (path for path in held if f" {path}\n" in mapped), "moved")

    def release_mapped_files(self) -> None:
        if not self._has_problems:
            with self._events.unobserved():
                self._stash.clear()

    # -- the loop ------------------------------------------------------------------------------------------------------

    def next_due_step(self, step: int) -> float:
        return NEVER if self._setup is None else step

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        if is_in_loop and self._setup is not None:
            with self._engine.ours:
                self.end_setup()

    def _begin_loop(self, setup: SetupRecorder) -> None:
        journal = self.journal
        journal.command_digest = command_digest()
        journal.revision += 1
        held = {path: fds for path, fds in open_files.open_for_writing("self").items() if self._may_be_output(path)}
        consoles = {path for path, fds in held.items() if min(fds) <= 2}
        consoles.update(filter(self._may_be_output, _files_of_entry_script()))
        for path in consoles:
            journal.add(path, "console")
        flags = {path: _open_flags(fds[0]) for path, fds in held.items() if path not in consoles}
        for path, flag in flags.items():  # the time of a mapped file does not show every write
            is_large = (stamp := stamp_of(path)) is not None and stamp.size >= _MIN_MAPPED_BYTES
            if flag & os.O_ACCMODE == os.O_RDWR and is_large and not open_files.is_database(database_of(path)):
                journal.add(path, "loop")
        self._appends.hold({path for path, flag in flags.items() if flag & os.O_APPEND})
        self._loop.begin([*flags, *setup.databases])

    def _may_be_output(self, path: str) -> bool:
        return path.startswith("/") and self._events.may_be_output(path) and Path(path).is_file()

    def _on_output(self, path: str) -> None:
        step = self._engine.steps
        last_step = self._write_steps.pop(series_of(path), self._engine.resume_step)
        self._write_steps[series_of(path)] = step
        if len(self._write_steps) > MAX_WRITE_STEPS:
            del self._write_steps[next(iter(self._write_steps))]
        if step > last_step + 1 and self._engine.phase == "live" and self._engine.outside():
            self.on_occasional_write()

    def update_notes(self) -> None:
        """Bring the journal in the notes up to date, and pass it to the agent. Call this for each snapshot."""
        notes = self._engine.notes
        with self._events.unobserved():
            self._loop.look()
            notes.output_sizes = self._appends.measure_for_snapshot(_is_open_test())
            if self._stored_revision != self.journal.revision:
                self._stored_revision = self.journal.revision
                notes.output_journal = self.journal.encode(self._start_folder)
                if self._state_dir:
                    with contextlib.suppress(OSError):  # the state directory is full or gone; the snapshot has it
                        write_atomically(self._node_file(str(self._rank)), notes.output_journal.encode())
                        self._report_note()


def _is_open_test() -> Callable[[str], bool]:
    held = functools.cache(lambda: open_files.open_for_writing("self"))
    return lambda path: path in held()


def _open_flags(descriptor: int) -> int:
    with contextlib.suppress(OSError):  # another thread has closed it
        return fcntl.fcntl(descriptor, fcntl.F_GETFL)
    return os.O_RDONLY


def _files_of_entry_script() -> list[str]:
    """Return the files that the other processes of an entry script write, such as ``tee``."""
    if os.getsid(0) == os.getpid() or "LMRES_NODE_ID" not in os.environ:
        return []
    with contextlib.suppress(psutil.Error):
        own = {os.getpid(), *(child.pid for child in psutil.Process().children(recursive=True))}
        pids = {child.pid for child in psutil.Process(os.getsid(0)).children()} - own
        return [path for pid in pids for path in open_files.open_for_writing(str(pid))]
    return []

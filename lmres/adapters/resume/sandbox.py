"""Keep the code that runs once more during a resume from doing harm.

From the first loop until the arrival, the first round, the head of an outer loop and the code between two phases of a
training run again.

1. A file that exists is not replaced or appended to. The program writes to a scratch file instead. If it still has that
   open at the arrival, it goes on at the end of the real one. In the set-up this holds for files that the loop has
   written, such as a log that is opened with ``w``. Without a route to follow, all before the first forward is set-up.
2. Whatever else would change a file, start a command or send something is *refused*: an exception ends the program's
   call that has led there. That call returns ``NOTHING``, and the program goes on behind it. To catch the exception,
   each call of the program's own code is wrapped, just before Python makes it.
   SQLite refuses changes by itself, and its error ends the call in the same way.
3. Files that a round creates are removed afterwards, and ``silence`` holds back the rest of what it would show.
4. Loaders and forwards are not sandboxed, and neither are the caches of compilers.
"""

from __future__ import annotations

import builtins
import contextlib
import fcntl
import functools
import io
import os
import queue
import re
import shutil
import socket
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.untraced import untraced
from lmres.adapters.program.outputs import places
from lmres.adapters.resume import silence
from lmres.adapters.spi.engine import Position
from lmres.adapters.variables import frames
from lmres.adapters.variables.bytecode import flow_of
from lmres.adapters.variables.names import is_walked
from lmres.adapters.variables.scopes import is_program, module_of, stack
from lmres.system.file_times import dividing_time

_CACHES = re.compile(
    r"__pycache__|/\.cache/(torch|huggingface|triton|flashinfer|matplotlib)|torchinductor|/\.triton/|\.lock$"
    r"|^/(dev/(?!shm/)|proc/)"
)
_CHANGES = {"os.remove": 1, "os.rmdir": 1, "os.truncate": 1, "shutil.rmtree": 1, "os.rename": 2, "shutil.move": 2}
"""Events of Python's audit hooks, each with the number of its paths."""
_COMMANDS = ("subprocess.Popen", "os.system", "os.exec", "os.posix_spawn", "os.spawn")
_REQUEST = re.compile(rb"(?!GET|HEAD|OPTIONS|CONNECT)([A-Z]+ \S+) HTTP/")
_READS_REMOTELY = re.compile(
    r"_?(ls|info|cat|get|head|list|exists|is|find|glob|walk|du|size|set_session|inner_fetch|fetch|connect)"
)
_CALLBACK = re.compile(r"_?(on|log|save|write|flush|upload|push)(_|$)")
_SAVERS = {("torch.serialization", "save"): "f", ("safetensors.torch", "save_file"): "filename"}
_LOOKS_AT_CALLER = frozenset({"builtins", "sys", "inspect", "typing", "collections", "enum", "warnings", "logging"})


class RefusedCall(BaseException):
    """No Exception, so that no library tries again."""


class _Nothing:
    """What a refused call returns. It takes whatever is done to a response or to a file."""

    def _self(self, *args: Any, **kwargs: Any) -> Any:
        return self

    __call__ = __enter__ = __getitem__ = _self
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = __rtruediv__ = _self

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return self

    def __exit__(self, *error: object) -> None:
        return None

    def __iter__(self) -> Iterator[Any]:
        return iter(())

    def __bool__(self) -> bool:
        return False

    def __format__(self, spec: str) -> str:
        return "?"


NOTHING = _Nothing()


class Sandbox:
    """``is_of_loop``: whether the loop of an earlier process has written a file."""

    WATCHED = frozenset({"save", "async_save", "save_file", "open", "sync", *silence.WATCHED})
    """The names of the functions that ``at_call`` looks at."""

    def __init__(self, engine: Position, is_of_loop: Callable[[str], bool]) -> None:
        self.refused: list[str] = []
        self.excuses = 0
        """Rises with each refusal and each loop that is left out. An error after one ends only the call around it."""
        self.on_refused: Callable[[], None] = lambda: None
        self.on_c_call: Callable[[Any], None] = lambda _: None
        self._engine, self._is_of_loop = engine, is_of_loop
        self._main = threading.get_ident()
        self._since_s = 0.0
        self._is_up = self._is_opening = False
        self._threads: set[int | None] = set()
        self._files: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()
        """The files that the program writes, and whether it does so at their ends."""
        self._held: dict[int, tuple[str, Any]] = {}
        self._copies: set[int] = set()
        self._saved: list[str] = []
        self._folders: list[str] = []
        """Those that a round has made."""
        self._databases: dict[Any, bool] = {}
        """The connections that only read for now, and whether each was in a transaction."""
        self._silence: silence.RoundSilence | None = None
        self._scratch: tempfile.TemporaryDirectory[str] | None = None
        self._open: Any = builtins.open
        patched = functools.wraps(self._open)(functools.partial(self._opened))
        for owner in (builtins, io):
            patches.put(table.SANDBOX, owner, "open", patched)
        for traced in (Sandbox._guarded, Sandbox._on_audit, Sandbox._on_profile):
            untraced(traced.__code__)
        self._is_auditing = True
        sys.addaudithook(functools.partial(Sandbox._on_audit, self))

    @property
    def is_guarding(self) -> bool:
        return self._is_up and not self._engine.inside

    @property
    def is_in_set_up(self) -> bool:
        return self._is_auditing and not (self._is_up or self._is_free)

    def guards(self, frame: FrameType) -> bool:
        """Return whether a refusal ends only a call of this frame, and not the frame itself. In a round that holds for
        the callbacks of libraries too, or one rank would leave out the rest of its step."""
        is_callback = self._silence is not None and _CALLBACK.match(frame.f_code.co_name)
        is_library = is_callback and is_walked(module := module_of(frame)) and not module.startswith("torch.")
        return self.is_guarding and (is_program(frame.f_code.co_filename) or bool(is_library))

    @property
    def _is_free(self) -> bool:
        """Whether a loader, a forward or our own code runs in this thread."""
        return bool(self._engine.inside) and threading.get_ident() == self._main

    def watch_calls(self, *, is_on: bool) -> None:
        if self._is_up:
            sys.setprofile(self._on_profile if is_on else None)

    def begin_round(self) -> None:
        self._silence = self._silence or silence.RoundSilence(self._refuse, self.guards)

    def note_forward(self) -> None:
        if self._silence is not None:
            self._silence.has_forward = True

    def end_round(self, *, waits: bool = True) -> None:
        ending, self._silence = self._silence, None
        if ending is not None:
            with ending:
                ending.settle() if waits else None

    def before_save(self, _: bool) -> None:
        """Refuse a save in another thread during a round. ``at_call`` sees only the main one."""
        if self._silence is not None and threading.get_ident() != self._main:
            self._refuse("a save")

    def begin(self) -> None:
        self._since_s, self._is_up = dividing_time(), True
        self._threads = {each.ident for each in threading.enumerate()} - {self._main}
        for file in [each for each in self._files if not each.closed and each.seekable()]:
            if (flags := self._flags(file.fileno())) & (os.O_APPEND | os.O_WRONLY) and os.fstat(file.fileno()).st_nlink:
                file.flush()
                scratch = self._open_scratch(os.readlink(f"/proc/self/fd/{file.fileno()}"), flags | os.O_CREAT)  # noqa: PTH115
                os.dup2(scratch, file.fileno(), inheritable=os.get_inheritable(file.fileno()))
                os.close(scratch)
        sys.setprofile(self._on_profile)

    def end(self, *, keeps_files: bool = True) -> None:
        """End all of it. The files that the program has open go on in the real ones."""
        if self._is_up:
            sys.setprofile(None)
        self._is_up, self._is_auditing, self._is_of_loop = False, False, lambda _: False
        patches.remove(table.HIDING)
        patches.remove(table.SANDBOX)
        self.end_round(waits=False)
        for database, was_in_transaction in self._databases.items():
            with contextlib.suppress(database.Error):  # it is closed
                database.execute("pragma query_only = off")
                None if was_in_transaction else database.rollback()
        self._databases = {}
        if not keeps_files:
            return
        with self.at_ends():
            for number, (path, _) in self._open_scratch_files():
                real = os.open(path, os.O_CREAT | self._flags(number), 0o666)
                is_copy = os.fstat(number).st_ino in self._copies
                os.lseek(real, *((os.lseek(number, 0, os.SEEK_CUR), os.SEEK_SET) if is_copy else (0, os.SEEK_END)))
                os.dup2(real, number, inheritable=os.get_inheritable(number))
                os.close(real)
        for _, scratch in self._held.values():
            scratch.close()
        self._remove_new_files()
        if self._scratch is not None:
            self._scratch.cleanup()
        self._held, self._saved, self._scratch = {}, [], None

    # -- files ---------------------------------------------------------------------------------------------------------

    def _remove_new_files(self) -> None:
        """They have the names of an earlier moment, and not its contents. A log that is still open stays."""
        in_use = set(map(_absolute, places.written_files())) if self._saved else set()
        removed = [Path(each) for each in self._saved if each not in in_use and not os.path.isdir(each)]  # noqa: PTH112
        for path in removed:
            path.unlink(missing_ok=True)
        for folder in map(Path, reversed(self._folders)):
            if any(folder in each.parents for each in removed):
                with contextlib.suppress(OSError):  # it has other files
                    folder.rmdir()

    @contextlib.contextmanager
    def at_ends(self) -> Iterator[None]:
        """Flush the files that the program writes. After the block, in which they may grow, it writes at their ends."""
        files = [each for each in self._files if not each.closed and each.seekable()]
        for file in files:
            file.flush()
        yield
        for file in filter(self._files.get, files):
            file.seek(0, os.SEEK_END)

    def _open_scratch_files(self) -> Iterator[tuple[int, tuple[str, Any]]]:
        own = {scratch.fileno() for _, scratch in self._held.values()}
        for number in map(int, os.listdir("/proc/self/fd")) if self._held else ():  # noqa: PTH208
            with contextlib.suppress(OSError):  # that of the listing
                if (
                    number not in own
                    and (found := self._held.get(os.fstat(number).st_ino))
                    and os.path.sameopenfile(number, found[1].fileno())
                ):
                    yield number, found

    @staticmethod
    def _flags(number: int) -> int:
        return fcntl.fcntl(number, fcntl.F_GETFL) & (os.O_APPEND | os.O_ACCMODE)

    def _is_kept(self, path: Any) -> bool:
        """Return whether this is a file or a folder from before the sandbox."""
        if not isinstance(path, (str, bytes, os.PathLike)) or _CACHES.search(name := _absolute(path)):
            return False
        if not self._is_up:
            return self._is_of_loop(name)
        try:
            return os.lstat(name).st_mtime < self._since_s or (
                Path(name).is_dir() and any(map(self._is_kept, Path(name).iterdir()))
            )
        except OSError:
            return False

    def _opened(self, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        writes = (
            isinstance(mode, str) and ("r" not in mode or ("+" in mode and self._is_up)) and not isinstance(file, int)
        )
        if not writes or self._is_free or len(args) > 5 or kwargs.get("opener"):
            return self._open(file, mode, *args, **kwargs)
        if self._is_kept(file) and (self._is_up or "w" in mode or "x" in mode):
            caller = sys._getframe(1)
            is_mapped = module_of(caller).startswith("numpy") and caller.f_code.co_name == "__new__"
            kwargs["opener"] = (
                (lambda path, flags: os.open(path, flags & ~os.O_TRUNC)) if is_mapped else self._open_scratch
            )
        self._is_opening = "opener" in kwargs
        try:
            opened = self._open(file, mode, *args, **kwargs)
        finally:
            self._is_opening = False
        self._files[opened] = "r" not in mode
        return opened

    def _open_scratch(self, path: Any, flags: int) -> int:
        scratch = tempfile.TemporaryFile()  # noqa: SIM115
        self._held[os.fstat(scratch.fileno()).st_ino] = os.path.abspath(path), scratch  # noqa: PTH100
        if not flags & os.O_CREAT:  # the program reads it too
            with self._open(path, "rb") as real:
                shutil.copyfileobj(real, scratch)
            scratch.flush()
            self._copies.add(os.fstat(scratch.fileno()).st_ino)
        return os.open(f"/proc/self/fd/{scratch.fileno()}", flags & ~os.O_EXCL)

    def at_call(self, frame: FrameType) -> None:
        """Look at a call of a function that writes without ``open``."""
        module, name = module_of(frame), frame.f_code.co_name
        if self._engine.inside:
            return
        if self._silence is not None and name in silence.WATCHED:
            self._silence.at_call(frame)
        elif (argument := _SAVERS.get((module, name))) is not None:
            path = frames.variables(frame)[argument]
            is_named = self._is_up and isinstance(path, (str, os.PathLike))
            if self._is_kept(path) or (is_named and os.path.lexists(path) and _absolute(path) not in self._saved):
                self._scratch = self._scratch or tempfile.TemporaryDirectory(prefix="lmres-")
                frames.assign(frame, argument, f"{self._scratch.name}/{Path(os.fsdecode(path)).name}")
            elif is_named:
                self._saved.append(os.path.abspath(path))  # noqa: PTH100
        elif self._is_up and module.startswith("torch.distributed.checkpoint") and "save" in name:
            self._refuse("a distributed checkpoint")
        elif self._is_up and module.startswith("fsspec."):
            given = frames.variables(frame)
            is_remote = (
                name == "open"
                and "r" not in str(given.get("mode", "r"))
                and "file" not in getattr(given.get("self"), "protocol", "file")
            )
            if is_remote or (name == "sync" and _changes_remotely(given)):
                self._refuse(f"a change of {given.get('path') or 'a bucket'}")

    # -- refusing ------------------------------------------------------------------------------------------------------

    def _refuse(self, what: str) -> None:
        self.excuses += 1
        self.refused += [what[:200]] * (self._silence is None)
        raise RefusedCall(what) if threading.get_ident() == self._main else RuntimeError(f"lmres has refused {what}")

    def _on_audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._is_auditing or self._is_free:
            return
        # Nothing is refused in the set-up and its threads, so a new file gets the bytes of the one that it replaces.
        if not self._is_up or threading.get_ident() in self._threads:
            if event == "os.rename" and self._replaces_kept_file(*arguments):
                shutil.copy2(arguments[1], arguments[0])
        elif event == "open":
            if arguments[2] & (os.O_TRUNC | os.O_APPEND) and not self._is_opening and self._is_kept(arguments[0]):
                self._refuse(f"writing {arguments[0]}")
            self._saved += [_absolute(arguments[0])] if arguments[2] & os.O_CREAT and self._is_new(arguments[0]) else []
        elif event == "os.mkdir":
            self._folders += [_absolute(arguments[0])] if self._is_new(arguments[0]) else []
        elif event in ("os.symlink", "os.link") and self._silence is not None and not _CACHES.search(str(arguments[1])):
            self._refuse(f"the link {arguments[1]}")
        elif event in _CHANGES:
            paths = arguments[: _CHANGES[event]]
            is_relative = event in ("os.remove", "os.rmdir") and arguments[1] not in (None, -1)
            if not is_relative and any(map(self._is_kept, paths)):
                self._saved += (
                    [os.fsdecode(paths[0])]
                    if len(paths) > 1 and not self._is_kept(paths[0]) and Path(paths[0]).is_file()
                    else []
                )
                self._refuse(f"{event} of {paths[-1]}")
            if len(paths) > 1 and _absolute(paths[0]) in self._saved and not os.path.lexists(paths[1]):
                self._saved.append(_absolute(paths[1]))
        elif event in _COMMANDS and (running := stack(sys._getframe())) and _is_called_by(running[-1]):
            self._refuse(f"the command {arguments[0]}")
        elif (
            event == "http.client.send" and isinstance(arguments[1], bytes) and (found := _REQUEST.match(arguments[1]))
        ):
            self._refuse(f"the request {found[1].decode(errors='replace').partition('?')[0]}")

    def _is_new(self, path: Any) -> bool:
        """Return whether a round is about to create this output."""
        if self._silence is None or isinstance(path, int) or os.path.lexists(path):
            return False
        name = _absolute(path)
        return not (_CACHES.search(name) or "tfevents" in name or silence.is_loading(sys._getframe()))

    def _replaces_kept_file(self, source: Any, target: Any, *folders: int | None) -> bool:
        are_files = all(os.path.isfile(each) and not os.path.islink(each) for each in (source, target))  # noqa: PTH113, PTH114
        return are_files and set(folders) <= {None, -1} and self._is_kept(target) and not self._is_kept(source)

    def _on_profile(self, frame: FrameType, event: str, called: Any) -> None:
        if event != "c_call" or not self._is_up or self._engine.inside:
            return
        self.on_c_call(called)
        owner, name = getattr(called, "__self__", None), getattr(called, "__name__", "")
        if type(owner).__module__ == "sqlite3" and name.startswith("execute"):
            self.excuses += 1
            database: Any = getattr(owner, "connection", owner)
            if database not in self._databases:
                self._databases[database] = database.in_transaction
                database.execute("pragma query_only = on")
        if self._silence is not None and type(owner) is queue.SimpleQueue and name.startswith("put"):
            self._silence.at_put(frame)
        is_sent = (isinstance(owner, socket.socket) and name.startswith("send")) or (
            type(owner).__name__ == "_SSLSocket" and name == "write"
        )
        if is_sent and not _is_below(frame, ("http.client", "multiprocessing", "lmres", "logging")):
            self._refuse("a message to a server")

    def guard_call(self, frame: FrameType) -> None:
        """If the frame is about to make a call, let a refusal end only that call."""
        if self.is_guarding:
            wrap_call(frame, self._guarded)

    def _guarded(self, called: Any, /, *args: Any, **kwargs: Any) -> Any:
        before = self.excuses
        try:
            return called(*args, **kwargs)
        except (RefusedCall, Exception) as error:
            is_repeated = self._silence is not None and isinstance(error, FileExistsError)
            is_excused = self.excuses != before and not isinstance(error, StopIteration)
            if not self._is_up or not (is_excused or is_repeated or isinstance(error, RefusedCall)):
                raise
            if type(error).__module__ == "sqlite3" and self._silence is None:
                self.refused.append("a change of an SQLite database")
        self.on_refused()  # Python has dropped the hook that has raised
        sys.setprofile(self._on_profile)
        return nothing_for(sys._getframe(1))


def wrap_call(frame: FrameType, wrapper: Callable[..., Any]) -> None:
    """If the frame is about to make a call, let it call ``wrapper`` with that function as the first argument."""
    slot = flow_of(frame.f_code).callee(frame.f_lasti)
    if slot is not None:
        slot += frames.on_stack(frame, slot) is frames.MISSING
        called = frames.on_stack(frame, slot)
        if callable(called) and getattr(called, "__module__", None) not in _LOOKS_AT_CALLER:
            frames.put_on_stack(frame, slot, functools.partial(wrapper, called))


def nothing_for(frame: FrameType) -> Any:
    """Return ``NOTHING`` as the result of the call that the program makes, as often as it unpacks that."""
    while module_of(frame).startswith("lmres.") and frame.f_back is not None:
        frame = frame.f_back
    following = (flow := flow_of(frame.f_code)).instructions[flow.index(frame.f_lasti) + 1]
    return (NOTHING,) * following.argval if following.opname == "UNPACK_SEQUENCE" else NOTHING


def _changes_remotely(given: dict[str, Any]) -> bool:
    """Return whether fsspec is about to run a coroutine that does not only read."""
    name, arguments = getattr(given.get("func"), "__name__", ""), given.get("args", ())
    return not _READS_REMOTELY.match(str(arguments[0]) if name.startswith("_call") and arguments else name)


def _is_called_by(frame: FrameType) -> bool:
    """Return whether the program's own code starts this command. Libraries ask the machine in that way."""
    return is_program(frame.f_code.co_filename) and not _is_below(
        sys._getframe(), ("torch", "platform", "ctypes"), frame
    )


def _is_below(frame: FrameType | None, modules: tuple[str, ...], last: FrameType | None = None) -> bool:
    """Return whether one of these modules has led to this frame, after the last frame of the program or a library."""
    last = last or next(iter(stack(frame)[-1:]), None)
    while frame is not None and frame is not last:
        if module_of(frame).startswith(modules) and frame.f_globals is not globals():
            return True
        frame = frame.f_back
    return False


def _absolute(path: Any) -> str:
    return os.path.abspath(os.fsdecode(path))  # noqa: PTH100 -- a link and its target are different files here

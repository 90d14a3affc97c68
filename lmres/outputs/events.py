"""Translate Python's audit events into the file operations of the program. Each event precedes its operation."""

from __future__ import annotations

import contextlib
import functools
import operator
import os
import re
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any, Literal
from urllib.parse import unquote, urlsplit

from lmres.system.log_output import write_log_line

WriteMode = Literal["replace", "append", "update"]
_NO_OUTPUT = re.compile(r"^/(proc|sys)/|^/dev/(?!shm/.*/)|/(__pycache__|\.triton)/|/torchinductor_")
_PINNING_MODULE = "lmres.link.code"
"""It reads the program's configuration files, which must not count as the program reading an output back."""
_WORD = re.compile(r"""[^\s'"=;,&|<>()\0]+""")
MAX_COMMAND_WORDS = 32
_log_once = functools.lru_cache(64)(write_log_line)


class FileListener:
    """Receives the operations, from any thread but one at a time. Its own operations are not reported."""

    def may_want_read(self, name: str) -> bool:
        """Return whether to report the reading of a file with this name. A dataset causes many such calls."""
        return False

    def on_read(self, path: str) -> None: ...

    def on_write(self, path: str, mode: WriteMode) -> None: ...

    def on_database(self, path: str) -> None:
        """Handle a connection to an SQLite database."""

    def on_set_times(self, path: str) -> None: ...

    def on_create_folder(self, path: str) -> None: ...

    def on_delete(self, path: str) -> None:
        """Handle the deletion of a file, a link or an empty folder."""

    def on_delete_tree(self, path: str) -> None:
        """Handle the start of ``shutil.rmtree``, which calls ``on_delete`` for each path."""

    def on_rename(self, source: str, target: str) -> None: ...

    def on_command(self, paths: list[str]) -> None:
        """Handle the start of a command, whose words may name these paths."""


class FileEvents:
    """The audit hook. Only an OSError of a listener reaches the program: without it, an output would be wrong or lost.

    Args:
        current_listener: Returns who gets an operation that happens now, if anybody.
        private_folder: A folder whose files are no outputs.
    """

    def __init__(self, current_listener: Callable[[], FileListener | None], private_folder: str) -> None:
        self._current_listener = current_listener
        self._private_prefix = f"{os.path.realpath(private_folder)}/" if private_folder else "\0"
        self._lock = threading.RLock()
        self._is_busy = False
        self._handlers: dict[str, Callable[..., None]] = {
            "open": self._open,
            "os.truncate": lambda to, path, _: self._report(to.on_write, path, None, "replace"),
            "os.link": lambda to, _, path, *fds: self._report(to.on_write, path, fds[-1], "update"),
            "os.symlink": lambda to, _, path, dir_fd: self._report(to.on_write, path, dir_fd, "update"),
            "os.utime": lambda to, path, *rest: self._report(to.on_set_times, path, rest[-1]),
            "os.mkdir": lambda to, path, _, dir_fd: self._report(to.on_create_folder, path, dir_fd),
            "os.remove": lambda to, path, dir_fd: self._report(to.on_delete, path, dir_fd),
            "os.rmdir": lambda to, path, dir_fd: self._report(to.on_delete, path, dir_fd),
            "shutil.rmtree": lambda to, path, dir_fd=None: self._report(to.on_delete_tree, path, dir_fd),
            "os.rename": self._rename,
            "sqlite3.connect": self._connect,
            "os.system": lambda to, command: self._command(to, [command], None),
            "subprocess.Popen": lambda to, _, words, folder, env: self._command(to, words, folder),
        }
        handlers = self._handlers
        dispatch = self._dispatch

        def on_event(event: str, arguments: tuple[Any, ...]) -> None:
            if event in handlers:
                dispatch(event, arguments)

        self.on_event = on_event
        self._hook: Any = functools.partial(on_event)

    def start(self) -> None:
        sys.addaudithook(self._hook)

    def stop(self) -> None:
        """Make the hook a C function without any effect, because it cannot be removed."""
        self._hook.__setstate__((operator.is_, (), None, None))
        self._lock = threading.RLock()  # in a forked child, another thread may have held it

    @contextlib.contextmanager
    def unobserved(self) -> Iterator[None]:
        """Run a block whose operations are not the program's. Other threads wait with theirs."""
        with self._lock:
            was_busy, self._is_busy = self._is_busy, True
            try:
                yield
            finally:
                self._is_busy = was_busy

    def on_save(self, path: str) -> None:
        """Report a file that a library is about to write from C code."""
        self._dispatch("open", (path, None, os.O_WRONLY | os.O_TRUNC))

    def _dispatch(self, event: str, arguments: tuple[Any, ...]) -> None:
        listener = self._current_listener()
        if listener is None or (event == "open" and not _is_wanted_open(listener, *arguments)):
            return
        with self._lock:
            if self._is_busy:
                return
            with self.unobserved():
                try:
                    self._handlers[event](listener, *arguments)
                except (ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError) as error:
                    _log_once(f"lmres: failed to follow a file operation of the program ({event}): {error!r}")

    def _open(self, listener: FileListener, path: Any, _: object, flags: int) -> None:
        with contextlib.suppress(OSError, ValueError):  # opening follows a link
            if os.path.islink(path):
                path = os.path.realpath(path)
        if flags & os.O_ACCMODE == os.O_RDONLY:
            caller = sys._getframe(2).f_back  # beyond ``_dispatch`` and the hook
            if caller is None or caller.f_globals.get("__name__") != _PINNING_MODULE:
                self._report(listener.on_read, path, None)
        elif flags & (os.O_TRUNC | os.O_EXCL):
            self._report(listener.on_write, path, None, "replace")
        else:
            self._report(listener.on_write, path, None, "append" if flags & os.O_APPEND else "update")

    def _rename(self, listener: FileListener, source: Any, target: Any, source_fd: int, target_fd: int) -> None:
        if resolved_target := self._resolve(target, target_fd):
            listener.on_rename(self._resolve(source, source_fd), resolved_target)

    def _connect(self, listener: FileListener, database: Any) -> None:
        name = os.fsdecode(database) if isinstance(database, (str, bytes, os.PathLike)) else ""
        name = unquote(urlsplit(name).path) if name.startswith("file:") else name
        if name not in ("", ":memory:"):
            self._report(listener.on_database, name, None)

    def _command(self, listener: FileListener, arguments: Any, folder: Any) -> None:
        texts = [os.fsdecode(each) for each in arguments if isinstance(each, (str, bytes, os.PathLike))]
        words = list(dict.fromkeys(word for text in texts for word in (*_WORD.findall(text), text)))
        paths = (os.path.join(os.fsdecode(folder or ""), word) for word in words[:MAX_COMMAND_WORDS])
        listener.on_command([resolved for path in paths if (resolved := self._resolve(path, None))])

    def _report(self, handler: Callable[..., None], path: Any, dir_fd: int | None, *arguments: object) -> None:
        if resolved := self._resolve(path, dir_fd):
            handler(resolved, *arguments)

    def _resolve(self, path: Any, dir_fd: int | None) -> str:
        """Return the absolute path, or an empty string if it is invalid or cannot be an output."""
        try:
            resolved = resolve_path(path, None if dir_fd == -1 else dir_fd)
        except (OSError, TypeError, ValueError):  # a descriptor, or an argument that the operation will refuse
            return ""
        return resolved if self.may_be_output(resolved) else ""

    def may_be_output(self, path: str) -> bool:
        return "\0" not in path and not (path.startswith(self._private_prefix) or _NO_OUTPUT.search(path))


def _is_wanted_open(listener: FileListener, path: Any, _: object, flags: int) -> bool:
    if not isinstance(path, (str, bytes, os.PathLike)):
        return False
    return flags & os.O_ACCMODE != os.O_RDONLY or listener.may_want_read(os.fsdecode(path).rpartition("/")[2])


def resolve_path(path: Any, dir_fd: int | None = None) -> str:
    """Return the absolute path, with symbolic links resolved in all but the last component."""
    text = os.fsdecode(path).rstrip("/")
    if dir_fd is not None:
        text = os.path.join(os.readlink(f"/proc/self/fd/{dir_fd}"), text)
    folder, name = os.path.split(text)
    return os.path.realpath(text) if name in (".", "..") else os.path.join(os.path.realpath(folder), name)

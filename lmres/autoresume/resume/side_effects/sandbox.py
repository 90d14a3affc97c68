"""Suppress the external side effects of the code that a resume reruns.

Between the first loop and the restore point, the program reruns warm-up iterations, the start of each outer loop's
body, and the code between training phases.

1. Existing files are neither overwritten nor appended to. The program writes to a scratch file instead, and switches to
   the real file if it still has the file open at the restore point (``scratch``). Without a call path, everything
   before the first forward pass counts as setup, for which see ``lmres.outputs``.
2. Any other operation that would modify a file, run a command or send a message is *blocked*: an exception aborts the
   call in the user's code that led to it. That call returns ``PLACEHOLDER``, and the program continues. To catch the
   exception, each call in the user's code is wrapped just before Python executes it. SQLite connections are made
   read-only, and their errors abort a call in the same way.
3. Files that a warm-up iteration creates are removed afterwards, and ``silence`` suppresses its other output.
4. Data loaders, forward passes, backward passes and compiler caches are exempt.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import io
import operator
import os
import queue
import re
import socket
import sys
import threading
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from types import BuiltinFunctionType, FrameType, MethodDescriptorType
from typing import Any, Literal

from lmres.adapters.interpose import patches, table, training_thread
from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.runtime import device_waits
from lmres.adapters.runtime.call_stack import is_user_file, module_of, program_stack
from lmres.adapters.spi.engine import Position
from lmres.adapters.variables import frames
from lmres.adapters.variables.names import is_walked
from lmres.autoresume.interpose import profile_hook
from lmres.autoresume.program.outputs import path_calls, places
from lmres.autoresume.resume.side_effects import silence, stateful_files
from lmres.autoresume.resume.side_effects.placeholders import has_placeholder, placeholder_for, skip_instruction
from lmres.autoresume.resume.side_effects.scratch import ScratchFiles
from lmres.link.code import CODE_DIR
from lmres.system.file_clock import times_of
from lmres.system.linux import mtime_barrier

_CACHE_PATH = re.compile(
    r"__pycache__|/\.cache/(torch|huggingface|triton|flashinfer|matplotlib)|torchinductor|/\.triton/|\.lock$"
    rf"|^/(dev/(?!shm/)|proc/)|/{CODE_DIR}/"
)
_COMPILER_MODULES = ("torch._inductor.", "torch.utils.cpp_extension", "triton.")
_FILE_CHANGE_EVENTS = {
    "os.remove": 1,
    "os.rmdir": 1,
    "os.truncate": 1,
    "shutil.rmtree": 1,
    "os.rename": 2,
    "shutil.move": 2,
}
"""The audit events that modify files, each with its number of path arguments."""
_COMMAND_EVENTS = ("subprocess.Popen", "os.system", "os.exec", "os.posix_spawn", "os.spawn")
_MUTATING_REQUEST = re.compile(rb"(?!GET|HEAD|OPTIONS|CONNECT)([A-Z]+ \S+) HTTP/")
_REMOTE_READ_NAME = re.compile(
    r"_?(ls|info|cat|get|head|list|exists|is|find|glob|walk|du|size|set_session|inner_fetch|fetch|connect)"
)
_CALLBACK_NAME = re.compile(r"_?(on|log|save|write|flush|upload|push)(_|$)")
_SAVERS = {("torch.serialization", "save"): "f", ("safetensors.torch", "save_file"): "filename"}
"""The save functions that bypass ``open``, as (module, function), each with the name of its path parameter."""
_DEBUGGERS = ("pdb", "bdb", "ipdb.__main__", "pudb", "debugpy.public_api")
_CALLER_SENSITIVE_MODULES = frozenset(
    {"builtins", "sys", "inspect", "typing", "collections", "enum", "warnings", "logging", *_DEBUGGERS}
)
_SEND_METHODS = ("send", "sendall", "sendto", "sendmsg")


class RefusedCall(BaseException):
    """Aborts a call that the sandbox blocks. It is not an ``Exception``, so libraries do not catch it and retry."""


class Sandbox:
    """Suppresses the program's external side effects during one resume.

    The sandbox has three stages. In ``set-up`` it only tracks the files that the program opens. After ``begin`` it is
    ``closed`` and blocks side effects. After ``end`` it is ``ended`` and does nothing.

    Args:
        engine: Tells whether exempt code, such as a forward pass, is running.
        is_loop_output: Returns whether the training loop of an earlier process wrote a file.
        on_c_call: Called with each C function that the program calls while the sandbox is closed.
    """

    WATCHED = frozenset({"save", "async_save", "save_file", "open", "sync", *silence.WATCHED})
    """The names of the functions whose calls must be reported to ``on_call``."""

    def __init__(
        self,
        engine: Position,
        is_loop_output: Callable[[str], bool],
        on_c_call: Callable[[object], None] = lambda _: None,
    ) -> None:
        self.blocked_effects: list[str] = []
        self.skip_count = 0
        """Incremented for each blocked call, skipped loop and SQLite statement."""
        self._after_blocked_call: Callable[[], None] = lambda: None
        self._before_new_tracer: Callable[[], None] = lambda: None
        self._engine = engine
        self._is_loop_output = is_loop_output
        self._on_c_call = on_c_call
        self._closed_at_s = 0.0
        self._stage: Literal["set-up", "closed", "ended"] = "set-up"
        self._is_opening = False
        self._setup_threads: set[int | None] = set()
        self._scratch = ScratchFiles()
        self.seek_to_end_after = self._scratch.seek_to_end_after
        self._muted_writers = contextlib.ExitStack()
        self._new_files: list[str] = []
        self._new_directories: list[str] = []
        """The directories that warm-up iterations have created."""
        self._databases: dict[Any, bool] = {}
        """The SQLite connections that were made read-only, and whether each was in a transaction at that time."""
        self._unasked_connections: set[object] = set()
        """The sockets on which a message was blocked."""
        self._setup_events: list[object] = []
        self._silencer: silence.WarmupSilencer | None = None

        self._original_open: Any = builtins.open
        patched = functools.wraps(self._original_open)(functools.partial(self._patched_open))
        for owner in (builtins, io):
            patches.set_attribute(table.SANDBOX, owner, "open", patched)
        if (tarfile := sys.modules.get("tarfile")) is not None:  # it has bound ``open`` at its import
            patches.set_attribute(table.SANDBOX, tarfile, "bltn_open", patched)
        for method in (Sandbox._call_guarded, Sandbox._call_exempt, Sandbox._on_audit, Sandbox._on_profile):
            skip_compilation(method.__code__)
        self._audit_hook: Any = functools.partial(Sandbox._on_audit, self)
        sys.addaudithook(self._audit_hook)

    @property
    def is_guarding(self) -> bool:
        """Whether the sandbox is closed and no exempt code is running."""
        return self._stage == "closed" and not self._engine.inside

    @property
    def is_in_setup(self) -> bool:
        return self._stage == "set-up" and not self._is_exempt

    def guards(self, frame: FrameType) -> bool:
        """Return whether this frame's calls are guarded, so that the frame continues after a blocked call.

        That applies to the user's code. During a warm-up iteration it also applies to library callbacks, because one
        rank would otherwise skip the rest of its step.
        """
        if not self.is_guarding:
            return False
        if is_user_file(frame.f_code.co_filename):
            return True
        if self._silencer is None or not _CALLBACK_NAME.match(frame.f_code.co_name):
            return False
        module = module_of(frame)
        return is_walked(module) and not module.startswith("torch.")

    @property
    def _is_exempt(self) -> bool:
        """Whether this thread is running a data loader, a forward pass, a backward pass or lmres code."""
        return bool(self._engine.inside) and (training_thread.is_current() or device_waits.is_in_backward())

    def set_blocked_call_hook(self, hook: Callable[[], None]) -> None:
        """Set the hook that runs after each blocked call, to reinstall a trace function that Python has dropped."""
        self._after_blocked_call = hook

    def set_new_tracer_hook(self, hook: Callable[[], None]) -> None:
        """Set the hook that runs whenever code outside lmres is about to install a trace function."""
        self._before_new_tracer = hook

    def record_skip(self) -> None:
        """Record that code was skipped, so that a resulting error aborts only the enclosing guarded call."""
        self.skip_count += 1

    def watch_c_calls(self, *, enabled: bool) -> None:
        """Start or stop inspecting the calls of C functions. Has no effect unless the sandbox is closed."""
        if self._stage != "closed":
            return
        if not enabled:
            profile_hook.remove(self._on_profile)
        elif not profile_hook.add(self._on_profile):
            self._watch_sends()

    def _watch_sends(self) -> None:
        """Patch the send methods of sockets, for when no profile function can be installed.

        ``_call_guarded`` then inspects the other C functions that the program calls.
        """
        if patches.is_installed(table.SOCKET_SENDS):
            return

        def wrap_send(original: Callable[..., object]) -> Callable[..., object]:
            def send(*args: object, **kwargs: object) -> object:
                if self.is_guarding and training_thread.is_current():
                    self._on_send(sys._getframe(1), args[0])
                return original(*args, **kwargs)

            return send

        for name in _SEND_METHODS:
            patches.wrap(table.SOCKET_SENDS, socket.socket, name, wrap_send)
        if (ssl := sys.modules.get("ssl")) is not None:
            patches.wrap(table.SOCKET_SENDS, ssl.SSLSocket, "send", wrap_send)

    def begin_warmup(self) -> None:
        """Start silencing the program for a warm-up iteration."""
        if self._silencer is None:
            self._silencer = silence.WarmupSilencer(self._block, self.guards, self._setup_events)

    def record_forward(self) -> None:
        if self._silencer is not None:
            self._silencer.has_seen_forward = True

    def end_warmup(self, *, wait: bool = True) -> None:
        """Stop silencing the program. With ``wait``, first let the threads that the iteration started become idle."""
        silencer, self._silencer = self._silencer, None
        if silencer is not None:
            with silencer:
                if wait:
                    silencer.wait_for_new_threads()

    def before_save(self, _: bool) -> None:
        """Block a checkpoint save in another thread during a warm-up. ``on_call`` sees only the training thread."""
        if self._silencer is not None and not training_thread.is_current():
            self._block("a checkpoint save")

    def register_open_files(self, objects: Collection[object], positioned: Iterable[str]) -> None:
        """Register the files that the program has open. Must be called before ``begin``.

        Args:
            objects: All objects that the setup has created. Archive and compression writers among them are muted.
            positioned: The paths of the files whose offsets are stored in the snapshot.
        """
        self._scratch.positioned = set(map(os.path.realpath, positioned))
        self._setup_events = [obj for obj in objects if issubclass(type(obj), threading.Event)]
        self._muted_writers.enter_context(stateful_files.muted_writers(objects))

    def begin(self) -> None:
        """Start blocking side effects. Call this at the end of the setup."""
        self._closed_at_s = mtime_barrier()
        self._stage = "closed"
        self._setup_threads = {thread.ident for thread in threading.enumerate()} - {training_thread.ident}
        self._scratch.redirect_open_files()
        self.watch_c_calls(enabled=True)

    def end(self, *, restore_files: bool = True) -> None:
        """Stop blocking side effects, and remove the sandbox's patches.

        Args:
            restore_files: Whether to switch the program's open files back to the real files, and to delete the files
                that the rerun code created.
        """
        self.watch_c_calls(enabled=False)
        self._stage = "ended"
        self._unasked_connections.clear()
        # An audit hook cannot be removed, and even ``id()`` calls it. Make it a C function without any effect.
        self._audit_hook.__setstate__((operator.is_, (), None, None))
        patches.remove(table.SOCKET_SENDS)
        patches.remove(table.SETUP_PATHS)
        patches.remove(table.HIDDEN_OUTPUTS)
        patches.remove(table.SANDBOX)
        self.end_warmup(wait=False)

        for database, was_in_transaction in self._databases.items():
            with contextlib.suppress(database.Error):  # the connection may be closed
                database.execute("pragma query_only = off")
                if not was_in_transaction:
                    database.rollback()
        self._databases = {}

        if restore_files:
            self._muted_writers.close()
            self._scratch.restore_real_files()
            self._remove_new_files()
            self._new_files = []

    # -- files ---------------------------------------------------------------------------------------------------------

    def _remove_new_files(self) -> None:
        """Delete the files that the rerun code created, except for those that are still open, such as a log.

        Such files are named after an earlier point of the training, but do not have the contents from that point.
        """
        if self._new_files:
            in_use = set(map(_absolute, places.written_files()))
        else:
            in_use = set()
        # A file is noted before its creation, which may fail. On a read-only file system, its deletion then fails too.
        created = (name for name in self._new_files if os.path.lexists(name) and not os.path.isdir(name))  # noqa: PTH112
        removed = [Path(name) for name in created if name not in in_use]
        for path in removed:
            path.unlink(missing_ok=True)

        for folder in map(Path, reversed(self._new_directories)):
            if any(folder in path.parents for path in removed):
                with contextlib.suppress(OSError):  # the directory is not empty
                    folder.rmdir()

    def _is_preserved(self, path: object) -> bool:
        """Return whether the closed sandbox protects a path: all that existed before it closed, except for caches."""
        if self._stage != "closed" or not isinstance(path, (str, bytes, os.PathLike)):
            return False
        name = _absolute(path)
        if _is_cache(name):
            return False
        try:
            if times_of(name).modified_s < self._closed_at_s:
                return True
            return Path(name).is_dir() and any(map(self._is_preserved, Path(name).iterdir()))
        except OSError:
            return False

    def _patched_open(self, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        """Open a file like ``open``, but redirect writes to a protected file into a scratch file."""
        is_write = isinstance(mode, str) and ("r" not in mode or ("+" in mode and self._stage == "closed"))
        has_opener = len(args) > 5 or kwargs.get("opener")
        if not is_write or isinstance(file, int) or self._is_exempt or has_opener:
            return self._original_open(file, mode, *args, **kwargs)

        if self._is_preserved(file):
            caller = path_calls.direct_caller(sys._getframe())
            is_memmap = module_of(caller).startswith("numpy") and caller.f_code.co_name == "__new__"
            if is_memmap:
                kwargs["opener"] = _open_untruncated
            else:
                kwargs["opener"] = self._scratch.opener
        elif (
            "a" in mode
            and self._is_loop_output(_absolute(file))
            and stateful_files.is_truncated_stream(_absolute(file))
        ):
            stateful_files.move_to_backup(_absolute(file))

        self._is_opening = "opener" in kwargs
        try:
            opened = self._original_open(file, mode, *args, **kwargs)
        finally:
            self._is_opening = False
        self._scratch.track(opened, is_at_end="r" not in mode)
        return opened

    def on_call(self, frame: FrameType) -> None:
        """Inspect a call of a ``WATCHED`` function, and redirect or block a side effect that bypasses ``open``."""
        module = module_of(frame)
        name = frame.f_code.co_name
        if self._engine.inside:
            return

        if self._silencer is not None and name in silence.WATCHED:
            self._silencer.on_call(frame)
        elif (argument := _SAVERS.get((module, name))) is not None:
            self._redirect_save(frame, argument)
        elif self._stage == "closed" and module.startswith("torch.distributed.checkpoint") and "save" in name:
            self._block("a distributed checkpoint")
        elif self._stage == "closed" and module.startswith("fsspec."):
            variables = frames.variables(frame)
            if _is_remote_write(name, variables):
                self._block(f"a write to {variables.get('path') or 'a bucket'}")

    def _redirect_save(self, frame: FrameType, argument: str) -> None:
        """Point the path ``argument`` of a save function at a scratch file if it would overwrite an earlier file."""
        path = frames.variables(frame)[argument]
        is_tracked = self._stage == "closed" and isinstance(path, (str, os.PathLike))
        if self._is_preserved(path) or (
            is_tracked and os.path.lexists(path) and _absolute(path) not in self._new_files
        ):
            frames.assign(frame, argument, self._scratch.path_for(os.fsdecode(path)))
        elif is_tracked:
            self._new_files.append(os.path.abspath(path))  # noqa: PTH100

    # -- blocking ------------------------------------------------------------------------------------------------------

    def _block(self, effect: str) -> None:
        """Abort the current operation by raising. The text ``effect`` describes the operation to the user."""
        self.skip_count += 1
        if self._silencer is None:  # effects of a warm-up iteration are not reported
            self.blocked_effects.append(effect[:200])
        if training_thread.is_current():
            raise RefusedCall(effect)
        raise RuntimeError(f"lmres blocked {effect}, because this code is being rerun to resume training")

    def _on_audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle a Python audit event: block file changes, commands and HTTP requests, and track new files."""
        if self._stage != "closed" and (event != "sys.settrace" or self._stage == "ended"):
            return
        if event == "object.__getattr__":  # raised for every traced call
            return
        if event == "sys.settrace" and not module_of(sys._getframe().f_back or sys._getframe()).startswith("lmres."):
            self._before_new_tracer()
        if self._is_exempt or self._stage != "closed" or threading.get_ident() in self._setup_threads:
            return

        if event == "open":
            path, _, flags = arguments[:3]
            if flags & (os.O_TRUNC | os.O_APPEND) and not self._is_opening and self._is_preserved(path):
                self._block(f"writing {path}")
            if flags & os.O_CREAT and self._is_new_output(path):
                self._new_files.append(_absolute(path))
        elif event == "os.mkdir":
            path = arguments[0]
            if self._is_new_output(path):
                self._new_directories.append(_absolute(path))
        elif event in ("os.symlink", "os.link"):
            link = arguments[1]
            if self._silencer is not None and not _is_cache(str(link)):
                self._block(f"creating the link {link}")
        elif event in _FILE_CHANGE_EVENTS:
            has_dir_fd = event in ("os.remove", "os.rmdir") and arguments[1] not in (None, -1)
            if not has_dir_fd:
                self._on_file_change(event, arguments[: _FILE_CHANGE_EVENTS[event]])
        elif event in _COMMAND_EVENTS:
            self._on_command(command=arguments[0])
        elif event == "http.client.send":
            self._on_http_send(data=arguments[1])

    def _on_command(self, command: object) -> None:
        """Block a subprocess that the program's own code starts."""
        callers = program_stack(sys._getframe())
        # Libraries run commands to query the machine, so allow those.
        if not callers or not is_user_file(callers[-1].f_code.co_filename):
            return
        if not _is_called_from(sys._getframe(), ("torch", "platform", "ctypes")):
            self._block(f"the command {command}")

    def _on_http_send(self, data: object) -> None:
        """Block an HTTP request that may modify something on the server."""
        if not isinstance(data, bytes):
            return
        request = _MUTATING_REQUEST.match(data)
        if request is not None:
            method_and_path, _, _ = request[1].decode(errors="replace").partition("?")
            self._block(f"the request {method_and_path}")

    def _on_file_change(self, event: str, paths: tuple[Any, ...]) -> None:
        """Block an operation that would remove, truncate, move or replace a protected file.

        Args:
            event: The name of the audit event.
            paths: The affected path, followed by the destination for a move.
        """
        source = paths[0]
        target = paths[-1]
        is_move = len(paths) > 1
        if not isinstance(source, int) and not os.path.lexists(source):  # the first execution may have removed it
            self.record_skip()
        if any(map(self._is_preserved, paths)):
            if is_move and not self._is_preserved(source) and Path(source).is_file():  # the source would be left over
                self._new_files.append(os.fsdecode(source))
            self._block(f"{event} of {target}")
        if is_move and _absolute(source) in self._new_files and not os.path.lexists(target):
            self._new_files.append(_absolute(target))

    def _is_new_output(self, path: str | int) -> bool:
        """Return whether ``path`` is a new output of a warm-up iteration, which must be removed afterwards."""
        if self._silencer is None or isinstance(path, int) or os.path.lexists(path):
            return False
        name = _absolute(path)
        return not (_is_cache(name) or "tfevents" in name or silence.is_loading_data(sys._getframe()))

    def _on_profile(self, frame: FrameType, event: str, callee: object) -> None:
        """Inspect a C call: make SQLite connections read-only, and block socket sends and silenced queue puts."""
        if event != "c_call" or self._stage != "closed" or self._engine.inside:
            return
        self._on_c_call(callee)

        owner = getattr(callee, "__self__", None)
        name = getattr(callee, "__name__", "")
        if type(owner).__module__ == "sqlite3" and name.startswith("execute"):
            self.skip_count += 1
            database: Any = getattr(owner, "connection", owner)
            if database not in self._databases:
                self._databases[database] = database.in_transaction
                database.execute("pragma query_only = on")
        if self._silencer is not None and type(owner) is queue.SimpleQueue and name.startswith("put"):
            self._silencer.on_queue_put(frame)

        if isinstance(owner, socket.socket) or type(owner).__name__ == "_SSLSocket":
            if name.startswith(("send", "write")):
                self._on_send(frame, owner)
            elif name.startswith(("recv", "read")) and owner in self._unasked_connections:
                self._block("a message to a server")  # its answer would never come

    def _on_send(self, frame: FrameType, connection: object) -> None:
        if not _is_called_from(frame, ("http.client", "multiprocessing", "lmres", "logging")):
            self._unasked_connections.add(connection)
            self._block("a message to a server")

    def guard_call(self, frame: FrameType) -> None:
        """Wrap the call that the frame is about to make, if any, so that a blocked effect aborts only that call."""
        if self.is_guarding:
            if self.skip_count:
                skip_instruction(frame)
            wrap_call(frame, self._call_guarded)

    def exempt_call(self, frame: FrameType, event: str) -> None:
        """If the frame is about to make a call, run that call outside the sandbox and untraced, like a forward."""
        if event == "opcode":
            wrap_call(frame, self._call_exempt)

    def _call_exempt(self, callee: Callable[..., object], /, *args: object, **kwargs: object) -> object:
        with self._engine.ours:
            return callee(*args, **kwargs)

    def _call_guarded(self, callee: Callable[..., object], /, *args: object, **kwargs: object) -> object:
        """Call ``callee``, and return a placeholder if it is blocked or fails because code was skipped or rerun."""
        skips_before = self.skip_count
        try:
            if self.is_guarding and not profile_hook.is_active(self._on_profile):  # the program uses a profiler
                self._inspect_call(callee, args)
            return callee(*args, **kwargs)
        except (RefusedCall, Exception) as error:
            is_caused_by_rerun = self._silencer is not None and isinstance(error, FileExistsError)
            has_skipped = self.skip_count != skips_before or has_placeholder(*args, *kwargs.values())
            follows_skip = has_skipped and not isinstance(error, StopIteration)
            if self._stage != "closed" or not (follows_skip or is_caused_by_rerun or isinstance(error, RefusedCall)):
                raise
            if self._silencer is not None:
                self._silencer.on_blocked_call(error, (*args, *kwargs.values()))
            elif type(error).__module__ == "sqlite3":
                self.blocked_effects.append("a write to an SQLite database")

        self._after_blocked_call()  # Python dropped the trace or profile function when it raised
        self.watch_c_calls(enabled=True)
        return placeholder_for(sys._getframe(1))

    def _inspect_call(self, callee: object, args: tuple[object, ...]) -> None:
        """Pass a direct call of a C function to ``_on_profile``, while that is not the active profile function."""
        self.watch_c_calls(enabled=True)
        if isinstance(callee, MethodDescriptorType) and args and isinstance(args[0], callee.__objclass__):
            callee = callee.__get__(args[0])
        if isinstance(callee, BuiltinFunctionType):
            self._on_profile(sys._getframe(1), "c_call", callee)


def wrap_call(frame: FrameType, wrapper: Callable[..., object]) -> None:
    """If the frame is about to call ``callee(...)``, make it call ``wrapper(callee, ...)`` instead.

    Functions of modules that inspect their caller's frame are not wrapped.
    """
    slot = frames.callee_slot(frame)
    if slot is not None:
        callee = frames.read_stack(frame, slot)
        if callable(callee) and getattr(callee, "__module__", None) not in _CALLER_SENSITIVE_MODULES:
            frames.write_stack(frame, slot, functools.partial(wrapper, callee))


def _is_remote_write(name: str, variables: dict[str, Any]) -> bool:
    """Return whether an fsspec call opens a remote file for writing, or runs a coroutine that is not a known read."""
    if name == "open":
        is_write = "r" not in str(variables.get("mode", "r"))
        return is_write and "file" not in getattr(variables.get("self"), "protocol", "file")

    coroutine_name = getattr(variables.get("func"), "__name__", "")
    arguments = variables.get("args", ())
    if coroutine_name.startswith("_call") and arguments:
        operation = str(arguments[0])
    else:
        operation = coroutine_name
    return name == "sync" and not _REMOTE_READ_NAME.match(operation)


def _is_cache(path: str) -> bool:
    """Return whether a path is in a well-known cache, or is used by a compiler, whose cache may be anywhere."""
    if _CACHE_PATH.search(path):
        return True
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if module_of(frame).startswith(_COMPILER_MODULES):
            return True
        frame = frame.f_back
    return False


def _is_called_from(frame: FrameType | None, modules: tuple[str, ...]) -> bool:
    """Return whether one of ``modules`` is on the stack between ``frame`` and the program's innermost frame."""
    callers = program_stack(frame)
    innermost_caller = callers[-1] if callers else None
    while frame is not None and frame is not innermost_caller:
        if module_of(frame).startswith(modules) and frame.f_globals is not globals():
            return True
        frame = frame.f_back
    return False


def _open_untruncated(path: str, flags: int) -> int:
    return os.open(path, flags & ~os.O_TRUNC)


def _absolute(path: Any) -> str:
    return os.path.abspath(os.fsdecode(path))  # noqa: PTH100 -- a link and its target are different files here

"""Intercept the calls through which a program looks up, lists and creates files, folders and shared memory.

Only Python's own functions are covered. C code and subprocesses reach the file system directly.
"""

import _posixshmem  # type: ignore[import-not-found]
import builtins
import enum
import functools
import io
import os
import pathlib
import sys
from collections.abc import Callable
from dataclasses import dataclass
from types import FrameType
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.builtin_wrapper import BuiltinWrapper
from lmres.adapters.runtime.call_stack import module_of
from lmres.outputs.open_files import SHARED_MEMORY_FOLDER

PROCEED = object()
"""The answer of a ``PathListener`` that leaves a call to the original function."""


class Access(enum.Enum):
    """How a call depends on whether its path exists."""

    READ = "fails if the path is missing"
    LIST = "lists a folder"
    WRITE = "creates the path if it is missing"
    CREATE = "fails if the path exists"


_OS_FUNCTIONS = {
    "stat": (Access.READ, 0),
    "lstat": (Access.READ, 0),
    "access": (Access.READ, 0),
    "listdir": (Access.LIST, 0),
    "scandir": (Access.LIST, 0),
    "mkdir": (Access.CREATE, 0),
    "link": (Access.CREATE, 1),
    "symlink": (Access.CREATE, 1),
    "rename": (Access.WRITE, 1),
    "replace": (Access.WRITE, 1),
}
"""For each function of ``os``, its access and the position of its path."""
_PATHLIB_ACCESSOR = getattr(pathlib, "_normal_accessor", None)
"""In Python 3.10, ``pathlib`` keeps its own references to the file functions here."""
_TEXT_PATHS = (str, pathlib.PurePath)
_READ_MODES = ("r", "rb", "rt")


@dataclass(frozen=True, slots=True)
class PathCall:
    """One call of a file function.

    Attributes:
        function: Its name, such as ``stat``. The built-in ``open`` is ``io.open``.
        access: What the call does with the path.
        path: The absolute path. A segment of shared memory lies in ``SHARED_MEMORY_FOLDER``.
        original: The function that was replaced.
        args: The positional arguments.
        kwargs: The keyword arguments.
    """

    function: str
    access: Access
    path: str
    original: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    def run(self) -> Any:
        return self.original(*self.args, **self.kwargs)

    def run_with_mode(self, change: Callable[[Any], object]) -> Any:
        """Run a call that opens a file, with a changed mode or changed flags."""
        if len(self.args) > 1:
            return self.original(self.args[0], change(self.args[1]), *self.args[2:], **self.kwargs)
        name = _mode_parameter(self.function)
        return self.original(*self.args, **self.kwargs | {name: change(self.kwargs[name])})


class PathListener:
    """Answers or observes the calls. It must ask ``is_program_call`` before it acts on one.

    Attributes:
        watched_names: If not None, the listener only wants a read if that fails, or if the last component of its path
            is one of these. Describing a call takes longer than reading a small file.
    """

    watched_names: set[str] | None = None

    def answer(self, call: PathCall) -> object:
        """Return the result of the call, or ``PROCEED``."""
        return PROCEED

    def observe(self, call: PathCall, *, has_succeeded: bool) -> None:
        """Note a call that has succeeded, or has failed because the path is missing."""


class _Interceptor(BuiltinWrapper):
    def __init__(self, original: Callable[..., Any], function: str, listener: PathListener) -> None:
        super().__init__(original)
        self._function = function
        self._listener = listener
        self._is_open = function == "io.open"
        self._may_be_unwatched = function in ("io.open", "stat", "lstat")

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        names = self._listener.watched_names
        is_unwatched = False
        if names is not None and self._may_be_unwatched and args and isinstance(args[0], _TEXT_PATHS):
            mode = args[1] if self._is_open and len(args) > 1 else kwargs.get("mode", "r")
            is_unwatched = mode in _READ_MODES and os.fspath(args[0]).rpartition("/")[2] not in names
        call = None if is_unwatched else _describe(self._function, self.__wrapped__, args, kwargs)
        try:
            if call is not None and (answer := self._listener.answer(call)) is not PROCEED:
                return answer
            result = self.__wrapped__(*args, **kwargs)
        except Exception as error:
            if isinstance(error, FileNotFoundError):
                call = call or _describe(self._function, self.__wrapped__, args, kwargs)
                if call is not None:
                    self._listener.observe(call, has_succeeded=False)
            if error.__traceback__ is not None:  # since Python 3.11, the traceback then lacks this frame
                error.__traceback__ = error.__traceback__.tb_next
            raise
        if call is not None:
            self._listener.observe(call, has_succeeded=result is not False)
        return result


def intercept(patch: table.Patch, listener: PathListener) -> None:
    """Pass all calls to ``listener``, until the patch is removed."""
    for name in _OS_FUNCTIONS:
        set_os_function(patch, name, _Interceptor(getattr(os, name), name, listener))
    patches.set_attribute(patch, os, "open", _Interceptor(os.open, "open", listener))

    wrapper = _Interceptor(builtins.open, "io.open", listener)
    for owner in (builtins, io, _PATHLIB_ACCESSOR):
        if owner is not None:
            patches.set_attribute(patch, owner, "open", wrapper)
    patches.set_attribute(patch, _posixshmem, "shm_open", _Interceptor(_posixshmem.shm_open, "shm_open", listener))


def set_os_function(patch: table.Patch, name: str, function: Callable[..., object]) -> None:
    """Replace ``os.<name>``, also for ``pathlib``."""
    for owner in (os, _PATHLIB_ACCESSOR):
        if hasattr(owner, name):
            patches.set_attribute(patch, owner, name, function)


def patch_os(patch: table.Patch, name: str, wrapper: Callable[..., object]) -> None:
    """Redirect ``os.<name>`` to ``wrapper(original, *args, **kwargs)``."""
    original = getattr(os, name)
    set_os_function(patch, name, functools.wraps(original)(functools.partial(wrapper, original)))


def _describe(
    function: str, original: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> PathCall | None:
    """Return the call, or None if its arguments name no path."""
    if function in _OS_FUNCTIONS:
        access, position = _OS_FUNCTIONS[function]
    else:
        mode = args[1] if len(args) > 1 else kwargs.get(_mode_parameter(function), "r")
        access = _access_of(mode)
        position = 0

    path = args[position] if len(args) > position else kwargs.get("path", kwargs.get("file"))
    if path is None and access is Access.LIST:
        path = "."
    has_base = kwargs.get("dir_fd") is not None or kwargs.get("dst_dir_fd") is not None
    if has_base or not isinstance(path, (str, bytes, os.PathLike)):
        return None
    try:
        text = os.fsdecode(path)
        if function == "shm_open":
            text = f"{SHARED_MEMORY_FOLDER}/{text.lstrip('/')}"
        return PathCall(function, access, os.path.abspath(text), original, args, kwargs)  # noqa: PTH100
    except (OSError, TypeError):  # the working directory is gone, or the original will reject the argument
        return None


def _mode_parameter(function: str) -> str:
    return "mode" if function == "io.open" else "flags"


def _access_of(mode: object) -> Access:
    """Return the access of a call that opens a file with this mode, or with these flags."""
    if isinstance(mode, int) and mode & os.O_CREAT:
        return Access.CREATE if mode & os.O_EXCL else Access.WRITE
    if isinstance(mode, str) and "r" not in mode:
        return Access.CREATE if "x" in mode else Access.WRITE
    return Access.READ


def direct_caller(frame: FrameType) -> FrameType:
    """Return the caller of a wrapper of a file function, without the interceptors around that wrapper."""
    while frame.f_back is not None:
        frame = frame.f_back
        if module_of(frame) != __name__:
            break
    return frame


def is_program_call(other_packages: tuple[str, ...] = ()) -> bool:
    """Return whether the intercepted call comes from the program, rather than from lmres or ``other_packages``."""
    frame = sys._getframe(1)
    while frame.f_code is not _Interceptor.__call__.__code__ and frame.f_back is not None:
        frame = frame.f_back
    caller = direct_caller(frame)
    while caller.f_back is not None and module_of(caller).partition(".")[0] in sys.stdlib_module_names:
        caller = caller.f_back
    return module_of(caller).partition(".")[0] not in ("lmres", *other_packages)

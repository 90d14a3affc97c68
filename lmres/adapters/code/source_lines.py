"""Show the lines of the running version in tracebacks, warnings and ``inspect``."""

from __future__ import annotations

import io
import sys

from lmres.adapters.code.session import pinned_path
from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.builtin_wrapper import BuiltinWrapper
from lmres.adapters.interpose.imports import when_imported

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from types import ModuleType
    from typing import Any

_FAILURE_WARNING = "tracebacks may show the lines of edited files"


def install() -> None:
    when_imported("linecache", _patch_linecache, _FAILURE_WARNING)
    if sys.version_info < (3, 13):  # later versions print through linecache
        _patch_printer(sys)
        when_imported("threading", _patch_printer, _FAILURE_WARNING)


def _patch_linecache(linecache: ModuleType) -> None:
    original = linecache.updatecache

    def updatecache(filename: str, module_globals: object = None) -> object:
        copy = pinned_path(filename) if isinstance(filename, str) else filename
        if copy == filename:
            return original(filename, module_globals)
        lines = original(copy)
        linecache.cache.pop(copy, None)
        # Without a modification time, ``checkcache`` leaves the entry alone.
        linecache.cache[filename] = (sum(map(len, lines)), None, lines, filename)
        return lines

    patches.set_attribute(table.PINNED_LINES, linecache, "updatecache", updatecache)


class _OpenCopy(BuiltinWrapper):
    def prepare(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        if args[1:] == ["rb"] and isinstance(args[0], str):
            args[0] = pinned_path(args[0])


class _Printer(BuiltinWrapper):
    """Wraps one of the interpreter's exception hooks, which read source lines through ``io.open``."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        with patches.TemporaryPatch(table.PRINTED_LINES, io, {"open": _OpenCopy(io.open)}):
            return self.__wrapped__(*args, **kwargs)


def _patch_printer(module: ModuleType) -> None:
    original = module.__excepthook__
    printer = _Printer(original)
    for name in ("excepthook", "__excepthook__"):
        if getattr(module, name) is original:
            patches.set_attribute(table.PINNED_LINES, module, name, printer)

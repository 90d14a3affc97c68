"""Install the patches that serve the job's code version, in a worker and in the children that it spawns."""

from __future__ import annotations

import sys

from lmres.adapters.code import files, listings, main_script, modules, source_lines
from lmres.adapters.code import session as sessions
from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported
from lmres.link.code import CodeSettings

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from types import ModuleType

_CHILD_MODULES = ("from multiprocessing.spawn ", "from multiprocessing.forkserver ")
_CHILD_PROGRAM = """\
try:
    from lmres.adapters.code.install import install
except ImportError as error:
    import sys
    print("lmres: this child process reads the program's files from the disk:", error, file=sys.stderr)
else:
    install({settings!r})
"""
_has_stepped = False


def install(encoded_settings: str) -> None:
    """Make this process use a code version. Call this before the program starts. A failure is only logged."""
    if sessions.current() is not None:
        return
    try:
        is_child = any(map(_starts_child, sys.orig_argv))
        session = sessions.start(CodeSettings.decode(encoded_settings), is_child=is_child)
    except (OSError, ValueError) as error:
        sessions.warn_of_failure(error)
        return

    modules.install(session)
    files.watch_files()
    if session.settings.has_copies:
        listings.install(session)
    source_lines.install()
    when_imported(
        "multiprocessing.util",
        lambda util: _patch_spawn(util, encoded_settings),
        "spawned processes read the program's files from the disk",
    )
    session.attempt(main_script.install, session)


def on_step() -> None:
    """At the first step, end the setup if nothing else has, and remove the patches that are no longer needed."""
    global _has_stepped
    if _has_stepped:
        return
    _has_stepped = True
    sessions.end_setup()
    session = sessions.current()
    if session is None or not session.must_watch_writes:
        patches.remove(table.PINNED_FILES)


def _starts_child(argument: object) -> bool:
    return isinstance(argument, str) and any(module in argument for module in _CHILD_MODULES)


def _patch_spawn(util: ModuleType, encoded_settings: str) -> None:
    """Add a statement to the ``-c`` command of spawned children, whose environment does not load lmres."""
    original = util.spawnv_passfds
    statement = f"exec({_CHILD_PROGRAM.format(settings=encoded_settings)!r}, {{}})"

    def spawnv_passfds(path: str | bytes, args: list[str], passfds: object) -> object:
        command = list(args)
        for index, argument in enumerate(args):
            if _starts_child(argument) and sessions.current() is not None:
                command[index] = argument.replace(";", f"; {statement};", 1)
        return original(path, command, passfds)

    patches.set_attribute(table.PINNED_CHILDREN, util, "spawnv_passfds", spawnv_passfds)

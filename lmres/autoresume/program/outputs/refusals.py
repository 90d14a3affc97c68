"""Let the setup of a restarted program pass its own check that the output folder does not exist yet.

The first start has passed that check, and this run has created the folder since. The program's source shows which
lookups are such checks, so all other code still sees the folder.

* A lookup is answered with "not found", and a listing is empty, if the statement would otherwise raise or exit.
* Creating the folder again succeeds, unless the program handles the error, as it does to find a free name.
* If a refusal only follows closely, the folder is reported as a suspect, which the next attempt may hide.
"""

import ast
import errno
import functools
import opcode
import os
import stat
import sys
import zlib
from collections.abc import Callable
from types import FrameType
from typing import Any

from lmres.adapters.interpose import table
from lmres.adapters.interpose.builtin_wrapper import ScandirResult
from lmres.adapters.runtime.call_stack import module_of, program_stack
from lmres.autoresume.program.outputs.clearing import patch_os
from lmres.autoresume.program.source import Statement, function_for_frame

MAX_LINES_TO_REFUSAL = 8
_EXIT_FUNCTIONS = frozenset({"exit", "_exit", "quit", "error"})
_WRAPPER_MODULES = ("autoresume.program.outputs.clearing", "autoresume.resume.untraced_setup", "adapters.code.")
"""The modules of ``lmres`` whose frames can lie between the program and its own lookup."""
_SOURCE_FINDERS = ("importlib", "_frozen_importlib", "_frozen_importlib_external", "pkgutil", "inspect", "linecache")
"""The modules of the standard library that look for source files. Their lookups are never checks of an output."""
_HANDLED_ERRORS = ("FileExistsError", "OSError", "IOError")


def folder_digest(path: Any) -> int:
    return zlib.crc32(os.fsencode(os.path.abspath(path)))  # noqa: PTH100


def pass_checks(run_began_s: float, is_in_setup: Callable[[], bool], on_suspect: Callable[[int], None]) -> None:
    """Patch the lookups of paths, until ``table.HIDDEN_CHECKPOINTS`` is removed.

    Args:
        run_began_s: The Unix time of the run's first start. Only paths that have changed since then are affected.
        is_in_setup: Returns whether the rules currently apply.
        on_suspect: Receives the ``folder_digest`` of each suspect.
    """
    original_stat = os.stat

    def status_if_changed(path: Any) -> os.stat_result | None:
        try:
            status = original_stat(path)
        except (OSError, ValueError):
            return None
        return status if status.st_mtime >= run_began_s else None

    def patched(name: str, original: Callable[..., Any], path: Any = ".", *args: object, **kwargs: object) -> object:
        is_plain_path = isinstance(path, (str, os.PathLike)) and kwargs.get("dir_fd") is None
        caller, called = _program_call(name) if is_plain_path and is_in_setup() else (None, "")
        # A setup may look up millions of files on a network file system, so most calls must need no second lookup.
        is_relevant = caller is not None and (name == "mkdir" or _can_refuse(caller) or _can_refuse(caller.f_back))
        status = status_if_changed(path) if is_relevant else None
        statement = _statement_of(caller) if caller is not None and status is not None else None
        if status is None or caller is None or statement is None:
            return original(path, *args, **kwargs)

        is_folder = stat.S_ISDIR(status.st_mode)
        if name == "mkdir":
            if is_folder and called in ("mkdir", "makedirs") and not _handles_existing(caller):
                return None
        elif _refuses_if_found(statement.node, called, may_exit=is_folder):
            if name in ("stat", "lstat"):
                raise FileNotFoundError(errno.ENOENT, "lmres hides this run's output from the setup's check", str(path))
            return [] if name == "listdir" else ScandirResult([])
        elif is_folder and _refusal_follows(caller, statement):
            on_suspect(folder_digest(path))
        return original(path, *args, **kwargs)

    for name in ("stat", "lstat", "listdir", "scandir", "mkdir"):
        patch_os(table.HIDDEN_CHECKPOINTS, name, functools.partial(patched, name))


def _program_call(patched_name: str) -> tuple[FrameType | None, str]:
    """Return the innermost frame outside the standard library, and the name of the function that it has called."""
    called = patched_name
    frame = sys._getframe(1).f_back
    while frame is not None:
        module = module_of(frame)
        package = module.partition(".")[0]
        if package in _SOURCE_FINDERS:
            break
        if package in sys.stdlib_module_names:
            called = frame.f_code.co_name
        elif not module.startswith("lmres."):
            return frame, called
        elif not module.removeprefix("lmres.").startswith(_WRAPPER_MODULES):
            break  # lmres itself looks the path up
        frame = frame.f_back
    return None, ""


def _can_refuse(frame: FrameType | None) -> bool:
    """Return whether a function can raise, assert or exit at all. The bytecode shows that without parsing the file."""
    if frame is None:
        return False
    code = frame.f_code
    if opcode.opmap["RAISE_VARARGS"] in code.co_code[::2]:
        return True
    return not _EXIT_FUNCTIONS.isdisjoint(code.co_names + code.co_varnames + code.co_cellvars + code.co_freevars)


def _statement_of(frame: FrameType) -> Statement | None:
    """Return the statement on the frame's line. For ``if a: b``, that is the ``if``."""
    statements = function_for_frame(frame).statements
    on_line = [each for each in statements if each.first_line <= frame.f_lineno <= each.last_line]
    return next((each for each in on_line if isinstance(each.node, ast.If)), on_line[-1] if on_line else None)


def _refuses_if_found(node: ast.AST, called: str, *, may_exit: bool) -> bool:
    """Return whether a statement refuses to go on if its call of the function ``called`` finds something."""
    if isinstance(node, ast.Assert):
        return _outcomes(node.test, called) == {False}
    if not isinstance(node, ast.If):
        return False
    outcomes = _outcomes(node.test, called)
    if outcomes not in ({True}, {False}):
        return False
    branch = node.body if True in outcomes else node.orelse
    return bool(branch) and is_refusal(branch[-1], may_exit=may_exit)


def _outcomes(node: ast.AST, called: str) -> set[bool | None]:
    """Return toward which truth value each call of ``called`` turns an expression by finding something.

    None stands for a call whose effect is unknown.
    """
    match node:
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)) if name == called:
            return {True}
        case ast.Call(func=ast.Name(id="len" | "any" | "list" | "bool"), args=[inner]):
            return _outcomes(inner, called)
        case ast.BoolOp(values=values):
            return set().union(*(_outcomes(value, called) for value in values))
        case (
            ast.Compare(left=inner, ops=[ast.Gt() | ast.GtE()])
            | ast.Compare(left=inner, ops=[ast.NotEq()], comparators=[ast.Constant(value=0)])
        ):
            return _outcomes(inner, called)
        case (
            ast.UnaryOp(op=ast.Not(), operand=inner)
            | ast.Compare(left=inner, ops=[ast.Eq()], comparators=[ast.Constant(value=0)])
        ):
            return {None if outcome is None else not outcome for outcome in _outcomes(inner, called)}
    return {None for child in ast.iter_child_nodes(node) if _outcomes(child, called)}


def is_refusal(node: ast.AST, *, may_exit: bool) -> bool:
    """Return whether a statement ends the program. A plain exit can also mean that a flag file says it is done."""
    match node:
        case ast.Raise(exc=error):
            return may_exit or error is None or "SystemExit" not in ast.unparse(error)
        case ast.Expr(value=ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name))):
            return may_exit and name in _EXIT_FUNCTIONS
    return False


def _refusal_follows(caller: FrameType, statement: Statement) -> bool:
    """Return whether the caller, or the function that has called it, may refuse within a few lines."""
    for frame, line in ((caller, statement.first_line), (caller.f_back, getattr(caller.f_back, "f_lineno", 0))):
        statements = function_for_frame(frame).statements if frame is not None else ()
        following = (other.node for other in statements if 0 <= other.first_line - line <= MAX_LINES_TO_REFUSAL)
        if any(isinstance(node, ast.Assert) or is_refusal(node, may_exit=True) for node in following):
            return True
    return False


def _handles_existing(caller: FrameType) -> bool:
    """Return whether the program would handle a ``FileExistsError`` that its current call raises."""
    for frame in program_stack(caller):
        if frame is not caller and not any(name in used for used in frame.f_code.co_names for name in _HANDLED_ERRORS):
            continue  # so that its file need not be parsed
        for statement in function_for_frame(frame).statements:
            node = statement.node
            is_block = isinstance(node, (ast.Try, ast.With))
            if not is_block or not node.body[0].lineno <= frame.f_lineno <= (node.body[-1].end_lineno or 0):
                continue
            handled = [handler.type for handler in node.handlers] if isinstance(node, ast.Try) else node.items
            if frame is caller and isinstance(node, ast.Try) and handled:
                return True
            if any(name in ast.unparse(each) for each in handled if each is not None for name in _HANDLED_ERRORS):
                return True
    return False

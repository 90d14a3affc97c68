"""Determine from the program's source whether it expects a call to raise ``FileNotFoundError``.

Only the handlers inside the innermost loop around the call count. A handler further out ends that loop, which may be
the training loop, so it is meant for failures rather than for a missing file.
"""

import ast
from collections.abc import Iterable
from types import FrameType

from lmres.autoresume.program.source import function_for_frame

_SPECIFIC_TYPES = frozenset({"FileNotFoundError", "OSError", "IOError", "EnvironmentError"})
_GENERAL_TYPES = frozenset({"Exception", "BaseException"})
_EXIT_FUNCTIONS = frozenset({"exit", "_exit", "quit", "error"})


def expects_missing_file(caller: FrameType | None) -> bool:
    """Return whether the program would catch a ``FileNotFoundError`` of the frame's current call, and carry on."""
    frame = caller
    while frame is not None:
        nodes = (statement.node for statement in function_for_frame(frame).statements)
        enclosing = [node for node in nodes if _has_line_in_body(node, frame.f_lineno)]
        for node in sorted(enclosing, key=lambda node: node.lineno, reverse=True):
            if isinstance(node, (ast.For, ast.While)):
                return False
            if _absorbs_error(node):
                return True
        frame = frame.f_back
    return False


def _has_line_in_body(node: ast.AST, line: int) -> bool:
    if not isinstance(node, (ast.For, ast.While, ast.Try, ast.With)):
        return False
    return node.body[0].lineno <= line <= (node.body[-1].end_lineno or 0)


def _absorbs_error(node: ast.Try | ast.With) -> bool:
    if isinstance(node, ast.With):  # such as ``contextlib.suppress``
        calls = (item.context_expr for item in node.items if isinstance(item.context_expr, ast.Call))
        arguments = (argument for call in calls for argument in call.args)
        return bool(_names_in(arguments) & (_SPECIFIC_TYPES | _GENERAL_TYPES))

    for handler in node.handlers:
        names = _GENERAL_TYPES if handler.type is None else _names_in([handler.type])
        if names & _SPECIFIC_TYPES:
            return not _ends_program(handler.body[-1])
        if names & _GENERAL_TYPES:  # if such a handler raises in any case, it is waiting for another error
            return not any(map(_ends_program, ast.walk(handler)))
    return False


def _ends_program(node: ast.AST) -> bool:
    match node:
        case ast.Expr(value=ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name))):
            return name in _EXIT_FUNCTIONS
    return isinstance(node, ast.Raise)


def _names_in(expressions: Iterable[ast.AST]) -> set[str]:
    parts = (part for expression in expressions for part in ast.walk(expression))
    return {getattr(part, "id", "") or getattr(part, "attr", "") for part in parts}

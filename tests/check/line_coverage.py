"""Which statements of ``lmres`` the tests run, in any process.

coverage.py cannot tell. It saves its data when a process ends, and most workers here are killed. It also uses Python's
trace function, which the resume needs itself, and it sees nothing of what runs inside that function.

So each module is compiled with a mark before each statement, and put where Python looks for its bytecode. A mark sets
one byte of a file that all processes map. The source is not changed.
"""

from __future__ import annotations

import ast
import contextlib
import importlib.util
import marshal
import struct
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "lmres"
LEAST_PERCENT, LEAST_PERCENT_OF_A_PACKAGE = 90, 80
"""Under ``--release``."""

DISTURBED = {
    "tests/contract/store/test_tcp_server.py::test_the_server_does_not_import_torch": "sees the open file of the marks",
    "tests/contract/adapters/test_worker_watch.py::test_nothing_is_computed_differently": "marks cause graph breaks",
    "tests/device/test_device_timing.py::test_a_compiled_function_stays_one_graph": "the same",
    "tests/e2e/warm_start/test_large_start.py::test_a_standby_neither_reads_the_checkpoint_nor_compiles": "the same",
}
"""The tests that cannot run while the coverage is measured."""

Statement = tuple[Path, int]
"""A file and a line."""

_MAP = """
import mmap, sys
if not hasattr(sys, "lmres_marks"):
    try:
        with open({file!r}, "r+b") as file:
            sys.lmres_marks = mmap.mmap(file.fileno(), 0)
    except OSError:  # the check was killed, and has left this bytecode behind
        sys.lmres_marks = bytearray(1 << 20)
"""


class _Marker(ast.NodeTransformer):
    """Puts a mark before each statement, and appends the statement to ``statements``."""

    def __init__(self, path: Path, statements: list[Statement]) -> None:
        self._path, self._statements = path, statements

    def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
        self.generic_visit(node)
        if not isinstance(node, ast.stmt) or _runs_nothing(node):
            return node
        self._statements.append((self._path, node.lineno))
        return [*_parse_at(f"__marks__[{len(self._statements) - 1}] = 1", node.lineno), node]


def _runs_nothing(node: ast.stmt) -> bool:
    """Return whether this is a docstring, an ellipsis or an import from the future. These must keep their place."""
    if isinstance(node, ast.Expr):
        return isinstance(node.value, ast.Constant)
    return isinstance(node, ast.ImportFrom) and node.module == "__future__"


def _parse_at(source: str, line: int) -> list[ast.stmt]:
    body = ast.parse(source).body
    for node in (each for statement in body for each in ast.walk(statement) if hasattr(each, "lineno")):
        node.lineno = node.end_lineno = line
    return body


def _write_bytecode(path: Path, marks: Path, statements: list[Statement]) -> None:
    tree = _Marker(path, statements).visit(ast.parse(path.read_bytes()))
    first = next((index for index, node in enumerate(tree.body) if not _runs_nothing(node)), len(tree.body))
    begin = f"exec({_MAP.format(file=str(marks))!r}, {{}}); __marks__ = __import__('sys').lmres_marks"
    tree.body[first:first] = _parse_at(begin, 1)
    code, source = compile(tree, str(path), "exec", dont_inherit=True), path.stat()
    header = importlib.util.MAGIC_NUMBER + struct.pack("<III", 0, int(source.st_mtime), source.st_size)  # PEP 552
    cached = Path(importlib.util.cache_from_source(str(path)))
    cached.parent.mkdir(exist_ok=True)
    cached.write_bytes(header + marshal.dumps(code))


@contextlib.contextmanager
def measuring(marks: Path, package: Path = PACKAGE) -> Iterator[dict[Statement, bool]]:
    """Measure the processes that start meanwhile. Afterwards the result says of each statement whether it has run."""
    sources, statements, result = sorted(package.rglob("*.py")), [], {}
    try:
        for path in sources:
            _write_bytecode(path, marks, statements)
        marks.write_bytes(bytes(len(statements)))
        yield result
        result.update(zip(statements, map(bool, marks.read_bytes()), strict=True))
    finally:
        for path in sources:
            Path(importlib.util.cache_from_source(str(path))).unlink(missing_ok=True)


def percents(result: dict[Statement, bool]) -> dict[str, float]:
    """Return the share of the statements that have run, for ``lmres`` and for each package in it."""
    total, run = Counter(), Counter()
    for (path, _), has_run in result.items():
        folder = path.parent.relative_to(PACKAGE.parent)
        for package in (folder, *folder.parents[:-1]):
            total[package] += 1
            run[package] += has_run
    return {".".join(package.parts): 100 * run[package] / total[package] for package in sorted(total)}

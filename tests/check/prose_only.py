"""Verify that a change touches only docstrings and comments, by comparing syntax trees.

``python -m tests.check.prose_only [PATH ...]`` checks the work tree against ``HEAD``, and ``--commit REVISION`` checks
a commit against its parent.
"""

import argparse
import ast
import subprocess
import sys
from pathlib import Path

from tests.check.style import is_docstring


def code_of(source: str) -> str:
    """Return a dump of the syntax tree without docstrings, and without the ``...`` that a docstring may replace."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        for field in ("body", "orelse"):
            block = getattr(node, field, None)
            if isinstance(block, list):
                block[:] = [statement for statement in block if not _has_no_effect(statement)]
    return ast.dump(tree)


def _has_no_effect(statement: ast.stmt) -> bool:
    match statement:
        case ast.Pass():
            return True
        case ast.Expr(value=ast.Constant(value=value)) if value is ...:
            return True
    return is_docstring(statement)


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout


def files_with_code_changes(commit: str | None, paths: list[str]) -> list[str]:
    revisions = [f"{commit}^", commit] if commit else ["HEAD"]
    changed = []
    for line in _git("diff", "--name-status", "--no-renames", *revisions, "--", *paths).splitlines():
        status, path = line.split("\t")
        if not path.endswith(".py"):
            continue
        if status != "M":
            changed.append(path)
            continue
        before = _git("show", f"{revisions[0]}:{path}")
        after = _git("show", f"{commit}:{path}") if commit else Path(path).read_text(encoding="utf-8")
        if code_of(before) != code_of(after):
            changed.append(path)
    return changed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--commit")
    parser.add_argument("paths", nargs="*")
    arguments = parser.parse_args()
    changed = files_with_code_changes(arguments.commit, arguments.paths)
    for path in changed:
        print(f"{path}: the code has changed")
    return 1 if changed else 0


if __name__ == "__main__":
    sys.exit(main())

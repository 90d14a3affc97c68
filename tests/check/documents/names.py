"""Pages name files, functions and tests. Each must exist, and a path through the code stays short enough to follow."""

import ast
import pkgutil
import re
import textwrap
from collections.abc import Iterator
from functools import cache, reduce
from pathlib import Path

from lmres.adapters.interpose.table import TABLE
from lmres.policy.schema import Policy
from tests.support.repository import ROOT

GUIDE = ROOT / "lmres" / "README.md"
MOST_FUNCTIONS = 8
FOLDERS = ("benchmarks", "docs", "examples", "lmres", "tests")
FILE = re.compile(r"[\w./-]+\.(py|pth|md|sh|yaml|yml|toml|json|jsonl|txt|csv|pt|sbatch)|\w[\w.-]*/[\w./-]*")
DOTTED = re.compile(r"[A-Za-z_]\w*(\.\w+)+")
PATCHED = {target.rpartition(".")[0] for row in TABLE for target in row.targets}
"""Frameworks among these need not be installed."""
TEST_FILES = ("e2e/*/test_*.py", "e2e/kit/*.py", "stories/*.py", "contract/*.py", "contract/*/test_*.py")
NOT_OURS = {
    # files of the user, and files that a run writes
    "train.py",
    "own.pt",
    "README.txt",
    "config.json",
    "state.yaml",
    "secrets.json",
    "durable/",
    "enabled/",
    "lmres-set-aside/",
    "events.jsonl",
    "events.jsonl.1",
    "STATE_DIR/events.jsonl",
    # patterns, and variables of examples
    "ID.0",
    "lmres.NAME",
    "p.grad",
    "module.set_all_reduce_hook",
    "optimizer.step",
    # in the docstrings of the API page
    *("engine.is_lost", "engine.outside", "engine.phase", "engine.refuse", "spi.compatibility"),
    *("self.after_import", "self.keep"),
    # names of the kernel and of packages that need not be installed
    "net.ipv4.ip_local_port_range",
    "node.kubernetes.io/out-of-service",
    "inprocess.Wrapper",
    "mlflow.start_run",
    "ruamel.yaml",
    "wandb.init",
    # named in the changelog as removed
    "engine.is_returning",
}


@cache
def tree() -> list[Path]:
    below = (path for folder in FOLDERS for path in (ROOT / folder).rglob("*") if "__pycache__" not in path.parts)
    return [*ROOT.iterdir(), *below]


def quoted(page: Path) -> set[str]:
    """Return the texts in backticks, outside of code blocks. A call counts as its function."""
    text = re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)
    return {found.partition("(")[0] for found in re.findall(r"`([^`]+)`", text)} - NOT_OURS


def is_file(text: str, page: Path) -> bool:
    """A path begins at the root, at ``lmres`` or below the page's folder. The manual may give the end of any path."""
    folder = ROOT if page.parent == ROOT or page.is_relative_to(ROOT / "docs") else page.parent
    end = f"/{text.rstrip('/')}"
    if (ROOT / text).exists() or (ROOT / "lmres" / text).exists():
        return True
    return any(path.is_relative_to(folder) for path in tree() if str(path).endswith(end))


def has(thing: object, names: list[str]) -> bool:
    """Fields of a dataclass count too, although the class has no such attribute unless they have a default."""
    try:
        owner = reduce(getattr, names[:-1], thing)
    except AttributeError:
        return False
    return hasattr(owner, names[-1]) or names[-1] in getattr(owner, "__annotations__", {})


def resolves(text: str) -> bool:
    owner, _, last = text.rpartition(".")
    try:
        return has(pkgutil.resolve_name(owner), [last]) or pkgutil.resolve_name(text) is not None
    except (ImportError, AttributeError):
        return False


@cache
def classes_by_module() -> dict[str, set[str]]:
    """Return the classes of each module of ``lmres`` and of the end-to-end tests, by its name."""
    paths = list(GUIDE.parent.rglob("*.py"))
    for pattern in TEST_FILES:
        paths.extend((ROOT / "tests").glob(pattern))
    texts = {".".join(path.relative_to(ROOT).with_suffix("").parts): path.read_text(encoding="utf-8") for path in paths}
    return {module: set(re.findall(r"\nclass (\w+)", text)) for module, text in texts.items()}


def is_name(text: str) -> bool:
    """A name is a field of the policy, an importable name, or begins with one of our modules or classes."""
    first, *rest = text.split(".")
    policy = Policy()
    if any(has(section, [first, *rest]) for section in (policy, policy.checkpoint, policy.detection)):
        return True
    first = "Session" if first == "session" else first.replace("manager", "Manager")  # variables of examples
    modules = [module for module in classes_by_module() if module.endswith(f".{first}")]
    classes = [f"{module}.{first}" for module, defined in classes_by_module().items() if first in defined]
    starts = (first, f"lmres.{first}", *modules, *classes)
    return any(resolves(".".join([start, *rest])) for start in starts)


def missing_names(page: Path) -> Iterator[str]:
    files = {text for text in quoted(page) if FILE.fullmatch(text)}
    names = {text for text in quoted(page) - files if DOTTED.fullmatch(text)} - PATCHED
    yield from (f"there is no file {text}" for text in sorted(files) if not is_file(text, page))
    yield from (f"there is no name {text}" for text in sorted(names) if not is_name(text))


def broken_code(page: Path) -> Iterator[str]:
    """Imports and classes are run. Other statements are fragments, whose variables the page does not define."""
    if page.name not in ("README.md", "CONTRIBUTING.md"):
        return
    for block in re.findall(r"^( *```python\n.*?)^ *```", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL):
        _, _, code = textwrap.dedent(block).partition("\n")
        if re.search(r"^(from|import) ", code, re.MULTILINE):
            tree = ast.parse(code)
            tree.body = [node for node in tree.body if isinstance(node, (ast.Import, ast.ImportFrom, ast.ClassDef))]
            try:
                exec(compile(tree, str(page), "exec"), {"__name__": "example"})
            except Exception as error:
                yield f"an example fails with {error!r}"


def broken_paths() -> Iterator[str]:
    """Each behaviour in the map of the code is a short list of functions that exist."""
    for section in GUIDE.read_text(encoding="utf-8").split("\n## ")[1:]:
        functions = re.findall(r"^\d+\. `([\w.]+)`", section, re.MULTILINE)
        if len(functions) > MOST_FUNCTIONS:
            yield f"{section.splitlines()[0]!r} has more than {MOST_FUNCTIONS} steps"
        yield from (f"there is no function {name}" for name in functions if not resolves(f"lmres.{name}"))


def untested_guarantees() -> Iterator[str]:
    text = (ROOT / "docs" / "guarantees.md").read_text(encoding="utf-8")
    for row in text.splitlines():
        is_guarantee = row.startswith("| ") and "tested by" not in row and "---" not in row
        if is_guarantee and not re.search(r"`test_\w+\.test_\w+`", row):
            yield f"this row names no test: {row}"
    files = list((ROOT / "tests").rglob("test_*.py"))
    for module, function in re.findall(r"`(test_\w+)\.(test_\w+)`", text):
        if not any(f"def {function}(" in file.read_text() for file in files if file.stem == module):
            yield f"there is no test {module}.{function}"

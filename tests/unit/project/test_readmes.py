"""Pages name files, functions and tests. Each must exist, and a path through the code stays short enough to follow."""

import ast
import pkgutil
import re
import textwrap
from functools import cache, reduce
from pathlib import Path

import pytest

from lmres.adapters.interpose.table import TABLE
from lmres.policy.schema import Policy
from tests.support.pages import PAGES, page_name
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
    if (ROOT / text).exists() or (ROOT / "lmres" / text).exists():
        return True
    return any(path.is_relative_to(folder) and str(path).endswith(f"/{text.rstrip('/')}") for path in tree())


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
def sources() -> dict[str, str]:
    """Return the source of each module of ``lmres`` and of the end-to-end tests, by its name."""
    paths = list(GUIDE.parent.rglob("*.py"))
    for pattern in TEST_FILES:
        paths.extend((ROOT / "tests").glob(pattern))
    return {".".join(p.relative_to(ROOT).with_suffix("").parts): p.read_text(encoding="utf-8") for p in paths}


def is_name(text: str) -> bool:
    """A name is a field of the policy, an importable name, or begins with one of our modules or classes."""
    first, *rest = text.split(".")
    policy = Policy()
    if any(has(section, [first, *rest]) for section in (policy, policy.checkpoint, policy.detection)):
        return True
    first = "Session" if first == "session" else first.replace("manager", "Manager")  # variables of examples
    modules = [module for module in sources() if module.endswith(f".{first}")]
    classes = [f"{m}.{first}" for m, source in sources().items() if re.search(rf"^class {first}\b", source, re.M)]
    starts = (first, f"lmres.{first}", *modules, *classes)
    return any(resolves(".".join([start, *rest])) for start in starts)


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES, ids=page_name)
def test_files_and_names_in_backticks_exist(page: Path) -> None:
    files = {text for text in quoted(page) if FILE.fullmatch(text)}
    names = {text for text in quoted(page) - files if DOTTED.fullmatch(text)} - PATCHED
    missing = [text for text in files if not is_file(text, page)] + [text for text in names if not is_name(text)]
    assert sorted(missing) == []


@pytest.mark.parametrize("page", [p for p in PAGES if p.name in ("README.md", "CONTRIBUTING.md")], ids=page_name)
def test_the_code_of_a_readme_can_be_imported(page: Path) -> None:
    """Imports and classes are run. Other statements are fragments, whose variables the page does not define."""
    found = re.findall(r"^( *```python\n.*?)^ *```", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    for block in found:
        _, _, code = textwrap.dedent(block).partition("\n")
        if re.search(r"^(from|import) ", code, re.MULTILINE):
            tree = ast.parse(code)
            tree.body = [node for node in tree.body if isinstance(node, (ast.Import, ast.ImportFrom, ast.ClassDef))]
            exec(compile(tree, str(page), "exec"), {"__name__": "example"})


def test_files_and_names_that_do_not_exist_are_noticed() -> None:
    page = ROOT / "lmres" / "quorum" / "README.md"
    assert is_file("manager.py", page) and is_name("checkpoint.durable.keep") and is_name("Plan.recovery_step")
    assert not any(is_file(text, page) for text in ("edge/manager.py", "strict_yaml.py", "lmres/quorum/edge/"))
    assert not any(map(is_name, ("checkpoint.durable.kept", "Plan.nothing", "lmres.quorum.edge", "errors.Nothing")))


def paths() -> dict[str, list[str]]:
    """The functions of each behaviour, by its title."""
    sections = GUIDE.read_text(encoding="utf-8").split("\n## ")[1:]
    found = {s.partition("\n")[0]: re.findall(r"^\d+\. `([\w.]+)`", s, re.MULTILINE) for s in sections}
    return {title: names for title, names in found.items() if names}


@pytest.mark.parametrize("title", paths())
def test_a_behaviour_is_a_short_path_of_functions_that_exist(title: str) -> None:
    names = paths()[title]
    assert 1 < len(names) <= MOST_FUNCTIONS
    for function in names:
        assert callable(pkgutil.resolve_name(f"lmres.{function}")), function


def test_each_guarantee_names_a_test() -> None:
    text = (ROOT / "docs" / "guarantees.md").read_text(encoding="utf-8")
    rows = [
        line for line in text.splitlines() if line.startswith("| ") and "tested by" not in line and "---" not in line
    ]
    assert len(rows) > 10
    for row in rows:
        assert re.search(r"`test_\w+\.test_\w+`", row), row
    files = list((ROOT / "tests").rglob("test_*.py"))
    for module, function in re.findall(r"`(test_\w+)\.(test_\w+)`", text):
        assert any(f"def {function}(" in file.read_text() for file in files if file.stem == module), function

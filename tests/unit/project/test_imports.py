"""What the import rules in pyproject.toml can not see: module paths in strings, and circles through a package."""

import ast
import graphlib
import re

import grimp
import pytest
from importlinter.api import read_configuration

from tests.support.repository import ROOT

PATH = re.compile(r"(lmres(?:\.[a-z_]\w*)+)(?:[:.](\w+))?")
STATE_KEYS = {"lmres.join", "lmres.outer", "lmres.padding"}
"""Names of entries in a training state, which only look like modules."""


@pytest.fixture(scope="module")
def graph():
    return grimp.build_graph("lmres", cache_dir=None)


@pytest.fixture(scope="module")
def trees():
    files = {".".join(path.relative_to(ROOT).with_suffix("").parts): path for path in (ROOT / "lmres").rglob("*.py")}
    return {name.removesuffix(".__init__"): ast.parse(path.read_text("utf-8")) for name, path in files.items()}


def written_paths(trees):
    """Yield (the module that has the string, the module that it names, the attribute or None)."""
    for module, tree in trees.items():
        for node in ast.walk(tree):
            found = isinstance(node, ast.Constant) and isinstance(node.value, str) and PATH.fullmatch(node.value)
            if found and found[0] not in STATE_KEYS:
                yield module, found[1], found[2]


def is_program(tree):
    """Return whether the module runs with ``python -m``, in a process of its own."""
    return any(isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'" for node in tree.body)


@pytest.mark.slow
def test_each_path_in_a_string_exists(trees):
    paths = list(written_paths(trees))
    assert {"lmres.gemini.vault.main", "lmres.store.tcp.server"} <= {target for _, target, _ in paths}
    for module, target, attribute in paths:
        assert target in trees, f"{module} names {target}"
        names = {getattr(node, "name", None) for node in trees[target].body}
        assert attribute is None or attribute in names, f"{module} names {target}:{attribute}"


@pytest.mark.slow
def test_no_circle_if_paths_in_strings_count_as_imports(graph, trees):
    imports = {module: set(graph.find_modules_directly_imported_by(module)) for module in graph.modules}
    for module, target, _ in written_paths(trees):
        if module != target and not is_program(trees[target]):
            imports[module].add(target)
    try:
        graphlib.TopologicalSorter(imports).prepare()
    except graphlib.CycleError as error:
        pytest.fail(" -> ".join(reversed(error.args[1])))


def test_pure_modules_import_only_pure_modules(graph):
    contracts = read_configuration(str(ROOT / "pyproject.toml"))["contracts_options"]
    (listed,) = (c["source_modules"] for c in contracts if c["name"] == "pure modules do not touch the world")
    pure = {*listed, *(module for name in listed for module in graph.find_descendants(name))}
    assert [(a, b) for a in sorted(pure) for b in graph.find_modules_directly_imported_by(a) if b not in pure] == []

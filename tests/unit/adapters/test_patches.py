"""Only ``interpose`` changes what others own, and the manual lists all of it."""

import ast
import subprocess
import sys
import typing
from types import SimpleNamespace

import pytest

from lmres.adapters.interpose import patches, table
from lmres.cli.main import main
from lmres.policy.schema import Intervention
from tests.support.repository import ROOT

OF_FORK_SERVER = ("bootstrap/preimport.py", "bootstrap/import_graph.py", "onpath/sitecustomize.py")
OWNERS = {"kind", "base", "owner", "module", "saver", "loader"}
"""What we call a class or a module of somebody else."""


def foreign_names(tree):
    imports = [node for node in ast.walk(tree) if isinstance(node, (ast.Import, ast.ImportFrom))]
    foreign = [node for node in imports if not (getattr(node, "module", None) or "").startswith("lmres")]
    return OWNERS | {each.asname or each.name.partition(".")[0] for node in foreign for each in node.names}


def patching_lines(source):
    """Yield the lines that give a function to a module or a class, or add an import finder."""
    tree = ast.parse(source)
    names = foreign_names(tree)
    functions = {node.name for node in ast.walk(tree) if isinstance(node, (ast.FunctionDef, ast.ClassDef))}

    def is_patch(owner, value):
        root = ast.unparse(owner).replace("[", ".").partition(".")[0]
        called = value.func if isinstance(value, ast.Call) else value
        is_code = isinstance(value, ast.Lambda) or ast.unparse(called).startswith(("functools.", "staticmethod"))
        return root in names and (is_code or getattr(called, "id", "") in functions)

    for node in ast.walk(tree):
        if isinstance(node, ast.Assign):
            targets = [each for target in node.targets for each in getattr(target, "elts", [target])]
            values = getattr(node.value, "elts", [node.value])
            if any(is_patch(t.value, v) for t in targets if isinstance(t, ast.Attribute) for v in values):
                yield node.lineno
        elif isinstance(node, ast.Call):
            called = ast.unparse(node.func)
            if called.startswith("sys.meta_path.") or (called == "setattr" and is_patch(node.args[0], node.args[2])):
                yield node.lineno


@pytest.mark.parametrize(
    "line", ["torch.equal = ours", "kind.a, kind.b = ours, 1", "setattr(os, 'x', ours(1))", "sys.meta_path.append(1)"]
)
def test_the_check_finds_a_patch(line):
    assert list(patching_lines(f"import os, sys, torch\ndef ours(): ...\n{line}")) == [3]


@pytest.mark.slow
def test_no_other_module_of_a_worker_patches():
    parts = ("adapters", "autoresume", "migrations", "quorum")
    files = [file for part in parts for file in (ROOT / "lmres" / part).rglob("*.py")]
    files = [file for file in files if "interpose" not in file.parent.name and not str(file).endswith(OF_FORK_SERVER)]
    found = [(file.name, line) for file in files for line in patching_lines(file.read_text())]
    assert [each for each in found if each[0] != "program_group.py"] == []  # that one fills a class of its own


def test_only_one_module_reads_the_memory_of_objects():
    files = [file.name for file in (ROOT / "lmres").rglob("*.py") if "from_address(id(" in file.read_text()]
    assert files == ["frames.py"]


def test_a_patch_needs_its_row_and_leaves_the_programs_own_in_place():
    owner = SimpleNamespace(showwarning="first")
    with pytest.raises(LookupError, match=r"table\.py"):
        patches.set_attribute(table.REPLAY_WARNINGS, owner, "other", 1)
    with patches.TemporaryPatch(table.REPLAY_WARNINGS, owner, {"showwarning": "ours"}):
        assert owner.showwarning == "ours"
    assert owner.showwarning == "first"
    with patches.TemporaryPatch(table.REPLAY_WARNINGS, owner, {"showwarning": "ours"}):
        owner.showwarning = "the program's"
    assert owner.showwarning == "the program's"


def test_each_patch_is_essential_or_can_be_turned_off_by_name():
    assert {row.name for row in table.TABLE} == {table.ESSENTIAL, *table.OPTIONAL}
    assert set(typing.get_args(Intervention)) == set(table.OPTIONAL)
    with pytest.raises(TypeError, match="name"):
        table.Patch("os.getpid", purpose="none", reason="none")


def test_the_doctor_shows_the_table(capsys):
    assert main(["doctor", "--patches"]) == 0
    assert {target for row in table.TABLE for target in row.targets} <= set(capsys.readouterr().out.splitlines())


@pytest.mark.slow
def test_a_program_that_ends_while_it_is_traced_prints_nothing():
    program = "from lmres.autoresume.interpose.tracing import Tracing; Tracing().start(lambda frame: None)"
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")

"""A restarted setup passes its own check of the output folder, and its other lookups stay cheap and unchanged."""

import os
import runpy

import pytest

from lmres.adapters.interpose import patches, table
from lmres.autoresume.program.outputs import refusals


@pytest.fixture
def run_setup(tmp_path, monkeypatch):
    """Return a function that runs a setup beside the folder ``out``, and returns its variables and the suspects."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "model.pt").touch()

    def run(source):
        program = tmp_path / "train.py"
        program.write_text(f"import os, pathlib, pkgutil, sys\n{source}\n")
        suspects = []
        refusals.pass_checks(0, lambda: True, suspects.append)
        try:
            return runpy.run_path(str(program), run_name="train"), suspects
        finally:
            patches.remove(table.HIDDEN_CHECKPOINTS)

    return run


@pytest.mark.parametrize(
    "check",
    [
        "if os.path.exists('out'): raise ValueError",
        "assert not pathlib.Path('out').is_dir()",
        "if os.listdir('out'): sys.exit(1)",
        "def check(exit):\n    if os.path.isdir('out'): exit(1)\ncheck(sys.exit)",
        "os.makedirs('out')",
    ],
)
def test_only_the_check_misses_the_folder(run_setup, check):
    variables, _ = run_setup(f"{check}\nfiles = os.listdir('out')")
    assert variables["files"] == ["model.pt"]


def test_a_caller_that_handles_an_existing_folder_gets_the_error(run_setup):
    variables, _ = run_setup("def make(): os.mkdir('out')\ntry:\n    make()\nexcept FileExistsError:\n    taken = True")
    assert variables["taken"]


def test_a_refusal_in_the_calling_function_makes_the_folder_a_suspect(run_setup):
    _, suspects = run_setup("def is_taken(): return os.path.isdir('out')\ntaken = is_taken()\nassert taken")
    assert suspects == [refusals.folder_digest("out")]


def test_a_search_for_modules_makes_no_folder_a_suspect(run_setup):
    _, suspects = run_setup("modules = list(pkgutil.iter_modules([os.getcwd()]))\nassert modules")
    assert suspects == []


def test_a_function_that_cannot_refuse_looks_each_file_up_once(run_setup, monkeypatch):
    lookups = []
    original = os.stat

    def counted(path, **options):
        lookups.append(path)
        return original(path, **options)

    monkeypatch.setattr(os, "stat", counted)
    run_setup("def scan(): return os.path.getsize('out/model.pt')\nscan()")
    assert lookups.count("out/model.pt") == 1

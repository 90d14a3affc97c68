"""Advice names the options of the command that the user typed."""

import ast
import os
import re
from pathlib import Path

import pytest

from lmres.system import advice
from lmres.system.advice import FORM_VARIABLE, option_names, record_lmres_run
from lmres.system.option_names import names_for


@pytest.mark.parametrize(
    ("wrapped", "run_id", "checkpoints", "conf", "local_addr"),
    [
        (None, "--rdzv-id", "checkpoint.durable.directory", "--rdzv-conf", "--local-addr"),
        (["--nproc-per-node=2", "train.py"], "--id", "--checkpoints", "PET_RDZV_CONF", "PET_LOCAL_ADDR"),
        (["--rdzv_conf", "timeout=5", "train.py"], "--id", "--checkpoints", "--rdzv-conf", "PET_LOCAL_ADDR"),
        (["--rdzv_endpoint=localhost:0", "--local_addr=h"], "--id", "--checkpoints", "PET_RDZV_CONF", "--local-addr"),
        (["--rdzv-c=timeout=5", "--"], "--id", "--checkpoints", "--rdzv-conf", "PET_LOCAL_ADDR"),
    ],
    ids=["torchrun", "lmres-run", "lmres-run-with-conf", "lmres-run-with-other-flags", "abbreviated"],
)
def test_options_are_named_as_the_command_accepts_them(monkeypatch, wrapped, run_id, checkpoints, conf, local_addr):
    monkeypatch.setenv(FORM_VARIABLE, "")
    if wrapped is not None:
        record_lmres_run(os.environ, wrapped)

    names = option_names()

    assert (names.run_id, names.checkpoints, names.torchrun("--local-addr")) == (run_id, checkpoints, local_addr)
    assert names.add_conf("ports=1-9").startswith("add ports=1-9 to ")
    assert names.add_conf("ports=1-9").endswith(conf)


def test_advice_for_a_host_with_an_unknown_command_line_names_the_variable_and_the_option():
    text = names_for(is_from_lmres_run=True).add_conf("node_id=NAME")
    assert "PET_RDZV_CONF" in text and "--rdzv-conf" in text


SOURCE = Path(advice.__file__).parents[1]
RENAMED_OPTIONS = re.compile(r"--rdzv-(id|conf)|--local-addr|checkpoint\.durable\.directory")
WITH_FIXED_NAMES = (
    *("cli/", "drill/", "export/", "observer/archive", "observer/client", "observer/events"),
    *("policy/", "system/option_names"),
)
"""Commands that have these options themselves, and the fields of the policy file."""


def messages_in(tree):
    """Yield the strings with several words in functions. Docstrings and the tables for the reference are left out."""
    documentation = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for function in (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)):
        for node in ast.walk(function):
            if isinstance(node, ast.Constant) and node not in documentation and " " in str(node.value):
                yield node


def test_no_message_of_a_run_has_the_fixed_name_of_an_option_that_lmres_run_names_otherwise():
    found = set()
    for path in SOURCE.rglob("*.py"):
        name, text = str(path.relative_to(SOURCE)), path.read_text()
        if not name.startswith(WITH_FIXED_NAMES) and RENAMED_OPTIONS.search(text):
            nodes = messages_in(ast.parse(text))
            found.update(f"{name}:{node.lineno}" for node in nodes if RENAMED_OPTIONS.search(str(node.value)))
    assert not found, f"use option_names() in {sorted(found)}"

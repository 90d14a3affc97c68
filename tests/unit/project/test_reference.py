"""The reference: its pages show the tables of the code, and these agree with what the code does."""

import ast
import json
import re
from pathlib import Path

import pytest

from lmres.cli.main import main
from lmres.errors import AGENT_EXITS, ExitCode
from lmres.rendezvous.event_table import EVENTS
from lmres.rendezvous.options import ENV_VARIABLES, RDZV_CONF_KEYS, STORE_KEYS, WORKER_ENV_VARIABLES
from tests import reference
from tests.support.pages import page_name
from tests.support.repository import ROOT


@pytest.mark.parametrize("page", reference.PAGES, ids=page_name)
def test_a_page_is_current(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    assert text == reference.renewed(text), "renew it: bash tests/fix.sh, or python -m tests.reference"


def test_each_table_stands_once() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in reference.PAGES)
    assert sorted(found[2] for found in reference.GENERATED.finditer(text)) == sorted(reference.TABLES)


def texts(node: ast.expr, function: ast.AST) -> set[str]:
    """Return the texts that an expression may be: a literal, a choice of literals, or a variable set to one."""
    if isinstance(node, ast.Constant):
        return {node.value}
    if isinstance(node, ast.IfExp):
        return texts(node.body, function) | texts(node.orelse, function)
    assigned = (n for n in ast.walk(function) if isinstance(n, ast.Assign))
    return {t for n in assigned if ast.unparse(n.targets[0]) == ast.unparse(node) for t in texts(n.value, function)}


def emitted() -> dict[str, set[str]]:
    """Return the events that agents write, each with the fields that the code names at the call."""
    found: dict[str, set[str]] = {}
    for path in (path for package in ("rendezvous", "quorum") for path in (ROOT / "lmres" / package).rglob("*.py")):
        functions = (n for n in ast.walk(ast.parse(path.read_text(encoding="utf-8"))) if isinstance(n, ast.FunctionDef))
        for function, call in ((f, n) for f in functions for n in ast.walk(f) if isinstance(n, ast.Call)):
            named = {keyword.arg: keyword.value for keyword in call.keywords if keyword.arg}
            if re.search(r"\b_?emit$", ast.unparse(call.func)) and call.args:
                event, fields = call.args[0], set(named)
            elif "event" in named:
                keys = getattr(named.get("fields"), "keys", [])
                event, fields = named["event"], {key.value for key in keys if isinstance(key, ast.Constant)}
            else:
                continue
            for text in texts(event, function):
                found.setdefault(text, set()).update(fields - {"generation"})
    return found


@pytest.mark.slow
def test_the_table_of_events_has_every_event_and_no_other() -> None:
    found = emitted()
    assert set(found) == set(EVENTS)
    for event, fields in found.items():
        assert fields <= EVENTS[event].fields.keys(), event


def test_the_tables_of_options_and_codes_agree_with_the_code() -> None:
    sources = {path: path.read_text(encoding="utf-8") for path in (ROOT / "lmres").rglob("*.py")}
    del sources[ROOT / "lmres" / "rendezvous" / "options.py"]
    used = set(re.findall(r'"([A-Z_]+)"', "".join(sources.values())))
    assert ENV_VARIABLES.keys() | WORKER_ENV_VARIABLES.keys() <= used
    given = re.findall(r'"(LMRES_\w+)":', sources[ROOT / "lmres" / "rendezvous" / "agent" / "node.py"])
    assert given and set(given) <= WORKER_ENV_VARIABLES.keys()
    assert RDZV_CONF_KEYS.keys() >= STORE_KEYS and set(AGENT_EXITS) == set(ExitCode)


@pytest.mark.parametrize(
    ("word", "found"),
    [
        ("75", {"75": "exit code"}),
        ("keep_every", {"checkpoint.durable.keep_every": "policy field"}),
        ("state_dir", {"state_dir": "key of --rdzv-conf", "LMRES_STATE_DIR": "variable of a worker"}),
        ("host_checked", {"host_checked": "event"}),
        ("goodput", {"lmres_goodput_ratio": "metric"}),
    ],
)
def test_explain_finds_a_name(word: str, found: dict[str, str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["explain", word, "--json"]) == 0
    entries = json.loads(capsys.readouterr().out)["found"]
    assert {each["name"]: each["kind"] for each in entries} == found and all(each["meaning"] for each in entries)


def test_explain_refuses_an_unknown_name(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["explain", "nothing-like-this"]) == ExitCode.BAD_CONFIGURATION
    assert "nothing-like-this" in capsys.readouterr().err

"""Only the engine changes its state, and a user's own adapter finds all that it was offered."""

import ast
from pathlib import Path

import pytest

import lmres
from lmres.adapters.frameworks import builtin
from lmres.adapters.frameworks.interface import Framework
from lmres.adapters.spi import registry
from lmres.autoresume.program.engine import ProgramEngine

PACKAGE = Path(lmres.__file__).parent


def new_engine(problems):
    return ProgramEngine(resume_step=0, on_step=print, on_problem=problems.append)


def assignments(source):
    """Return the lines that assign to an attribute of the resume engine. DeepSpeed's has other attributes."""
    names = vars(new_engine([]))
    return [
        node.lineno
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute)
        and not isinstance(node.ctx, ast.Load)
        and node.attr in names
        and ast.unparse(node.value).endswith("engine")
    ]


@pytest.mark.slow
def test_only_the_engine_assigns_to_its_attributes():
    assert assignments("engine.steps += 1\nx, self._engine.phase = 1, 2\nx = engine.steps") == [1, 2]
    files = {
        file for name in ("adapters", "autoresume", "migrations", "quorum") for file in PACKAGE.glob(f"{name}/**/*.py")
    }
    assert [(file, line) for file in files for line in assignments(file.read_text())] == []


def test_what_an_own_adapter_was_offered(tmp_path):
    problems = []
    engine = new_engine(problems)
    assert engine.outside() and not engine.is_lost(str(tmp_path))
    with engine.ours:
        assert not engine.outside()
    engine.learned["key"] = 1
    engine.hooks.restored.append(print)
    assert not (list(engine.roots) or list(engine.optimizers))
    Framework().keep(engine, "name", object())  # without protection it does nothing
    engine.phase = "live"
    engine.refuse("reason")
    assert problems == ["reason"]


def test_an_own_adapter_is_asked_first_whenever_the_registry_is_filled(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(registry, "_frameworks", [])
    own = Framework()
    builtin.register()
    registry.add(own)
    builtin.register()
    assert registry._frameworks == [own, *builtin.FRAMEWORKS]

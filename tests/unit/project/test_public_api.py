"""The names in ``tests/public_api.py`` keep their import paths, members and parameters."""

import importlib
import re
import subprocess
import sys

import pytest

from tests.public_api import PUBLIC_PATHS
from tests.signatures import breaking_changes, current_signatures, pinned_signatures
from tests.support.repository import ROOT


def test_pinned_signatures_still_hold():
    changes = list(breaking_changes(pinned_signatures(), current_signatures()))
    assert not changes, "\n".join(changes)


def test_each_public_name_is_pinned():
    assert set(PUBLIC_PATHS) - set(pinned_signatures()) == set(), "run python -m tests.signatures"


def test_each_exported_name_is_listed():
    exported = set()
    for path in (ROOT / "lmres").rglob("*.py"):
        if re.search(r"^__all__\b", path.read_text(encoding="utf-8"), re.MULTILINE):
            module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
            exported.update(f"{module}:{name}" for name in importlib.import_module(module).__all__)
    assert "lmres:enable" in exported
    assert exported - set(PUBLIC_PATHS) == set()


@pytest.mark.slow
def test_public_names_import_in_a_new_process():
    source = "\n".join("from {} import {}".format(*path.split(":")) for path in reversed(PUBLIC_PATHS))
    result = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stderr


def test_additions_are_compatible():
    for parameters in ("(a, b=..., d=..., *, c=...)", "(a=..., b=..., c=...)", "(a, b=..., *args, c=..., **kwargs)"):
        assert not list(breaking_changes({"f": "(a, b=..., *, c=...)"}, {"f": parameters, "g": "()"})), parameters


def test_breaking_changes_are_detected():
    pinned = {"f": "(a, b=..., **kwargs)"}
    changes = {
        "function renamed": {"g": "(a, b=..., **kwargs)"},
        "now an attribute": {"f": ""},
        "parameter renamed": {"f": "(x, b=..., **kwargs)"},
        "parameter moved": {"f": "(a, c=..., b=..., **kwargs)"},
        "now keyword-only": {"f": "(a, *, b=..., **kwargs)"},
        "now positional-only": {"f": "(a, /, b=..., **kwargs)"},
        "default removed": {"f": "(a, b, **kwargs)"},
        "required parameter added": {"f": "(a, b=..., *, c, **kwargs)"},
        "kwargs removed": {"f": "(a, b=...)"},
    }
    for change, current in changes.items():
        assert list(breaking_changes(pinned, current)), change

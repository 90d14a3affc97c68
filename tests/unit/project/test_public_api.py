"""The names in ``tests/public_api.py`` keep their import paths, members and parameters."""

import importlib
import json
import re
import subprocess
import sys
from datetime import timedelta

import pytest
import torch

from lmres.quorum import manager
from lmres.quorum.process_group import (
    ErrorSwallowingProcessGroupWrapper,
    ProcessGroupDummy,
    ProcessGroupGloo,
    ProcessGroupNCCL,
    ProcessGroupWrapper,
    own_timeout,
    uses_nccl,
)
from tests.public_api import DEPRECATED_PATHS, PUBLIC_PATHS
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


IMPORTER = """
import json, sys, warnings
warned = {}
for path in sys.argv[1:]:
    for name in [name for name in sys.modules if name.startswith("lmres.observer.edge")]:
        del sys.modules[name]  # this module warns once, at its import
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        exec(compile("from {} import {}".format(*path.split(":")), "program.py", "exec"))
    ours = [w for w in caught if str(w.message).startswith("lmres.")]
    if ours:
        warned[path] = [[w.category.__name__, w.filename] for w in ours]
print(json.dumps(warned))
"""


def test_public_names_import_in_a_new_process():
    """Exactly the deprecated names warn, at the program's line, except for functions that warn when they are called."""
    warn_at_call = {f"{function.__module__}:{function.__name__}" for function in (own_timeout, uses_nccl)}
    expected = {path: [["DeprecationWarning", "program.py"]] for path in set(DEPRECATED_PATHS) - warn_at_call}
    command = [sys.executable, "-c", IMPORTER, *reversed(PUBLIC_PATHS)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout) == expected


def test_assigning_to_a_deprecated_constant_still_takes_effect(monkeypatch):
    monkeypatch.setattr(manager, "JOIN_S", 7.0)
    assert manager.Manager.__init__.__globals__["JOIN_S"] == 7.0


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


def test_deprecated_own_timeout():
    timeout = timedelta(seconds=60)  # equals the default, but was set explicitly
    with pytest.deprecated_call() as warnings:
        assert own_timeout(ProcessGroupGloo(timeout)) == timeout
        assert own_timeout(ErrorSwallowingProcessGroupWrapper(ProcessGroupNCCL(timeout))) == timeout
        assert own_timeout(ProcessGroupGloo()) is None
        assert own_timeout(ProcessGroupDummy()) is None
        assert own_timeout(None) is None
    assert warnings[0].filename == __file__


def test_deprecated_uses_nccl():
    with pytest.deprecated_call():
        assert uses_nccl(ProcessGroupNCCL())
        assert uses_nccl(ProcessGroupWrapper(pg=ProcessGroupNCCL()))
        assert not uses_nccl(ProcessGroupGloo())
        assert not uses_nccl(ProcessGroupDummy())
        assert uses_nccl(None) == torch.cuda.is_available()

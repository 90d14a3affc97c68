"""Keep ``torch.compile`` from compiling lmres.

After a graph break, Dynamo compiles each function that is called below the compiled one, and so would compile our
wrappers and hooks. One rule prevents that for the whole package: Dynamo treats it as it treats ``torch.nn``. It never
starts a graph at one of our frames, but it looks through a wrapper that traced code calls. For that case, each wrapper
asks ``is_compiling`` first and only passes the call on.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from types import ModuleType
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported

_PACKAGE_DIR = __file__.removesuffix(os.sep.join(("adapters", "interpose", "compiler.py")))  # noqa: PTH118


def exclude_from_compilation() -> None:
    """Apply the rule as soon as Dynamo is imported."""
    when_imported("torch._dynamo.trace_rules", _add_skip_rule, "torch.compile may compile internal lmres functions")


def _add_skip_rule(rules: ModuleType) -> None:
    inlined_paths = getattr(rules, "BUILTIN_INLINE_WHEN_CALLED", None)
    if inlined_paths is not None:
        inlined_paths.add(_PACKAGE_DIR)
        rules.add("lmres")
    elif not patches.is_installed(table.COMPILER):
        _patch_check_file(rules)


def _patch_check_file(rules: ModuleType) -> None:
    """Apply the rule in a version of torch that has no list of skipped packages which it looks through."""
    original: Callable[..., object] = rules.check_file
    skip_result_type: Any = rules.SkipResult

    @patches.replacing(table.COMPILER, rules, "check_file")
    def check_file(filename: str | None, is_inlined_call: bool = False) -> object:
        if filename is not None and filename.startswith(_PACKAGE_DIR):
            return skip_result_type(not is_inlined_call, "file belongs to lmres")
        return original(filename, is_inlined_call)

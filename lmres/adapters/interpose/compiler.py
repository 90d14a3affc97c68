"""Prevent ``torch.compile`` from compiling lmres functions.

After a graph break, Dynamo compiles every function that the compiled function calls, which would include the lmres
wrappers and hooks. A single skip rule makes Dynamo treat the whole package like ``torch.nn``: it never starts a graph
in an lmres frame, but still inlines a wrapper that traced code calls. Each wrapper therefore checks ``is_compiling``
first, and only forwards the call while it is being traced.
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
    """Register the skip rule for lmres as soon as Dynamo is imported."""
    when_imported("torch._dynamo", lambda _: None, "the start takes longer")  # see ``imports.LARGE_MODULES``
    when_imported("torch._dynamo.trace_rules", _add_skip_rule, "torch.compile may compile internal lmres functions")


def _add_skip_rule(rules: ModuleType) -> None:
    inlined_paths = getattr(rules, "BUILTIN_INLINE_WHEN_CALLED", None)
    if inlined_paths is not None:
        inlined_paths.add(_PACKAGE_DIR)
        rules.add("lmres")
    elif not patches.is_installed(table.COMPILER):
        _patch_check_file(rules)


def _patch_check_file(rules: ModuleType) -> None:
    """Emulate the skip rule in torch versions that lack ``BUILTIN_INLINE_WHEN_CALLED``."""
    original: Callable[..., object] = rules.check_file
    skip_result_type: Any = rules.SkipResult

    @patches.replacing(table.COMPILER, rules, "check_file")
    def check_file(filename: str | None, is_inlined_call: bool = False) -> object:
        if filename is not None and filename.startswith(_PACKAGE_DIR):
            return skip_result_type(not is_inlined_call, "file belongs to lmres")
        return original(filename, is_inlined_call)

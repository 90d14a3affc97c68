"""Detect that the program's set-up loads a checkpoint."""

from __future__ import annotations

import functools
import sys
from typing import Any

from lmres.adapters.resume.interfaces import SetupEngine

_LOADS = {
    "torch": ("load",),
    "torch.distributed.checkpoint": ("load",),
    "safetensors.torch": ("load_file", "load_model"),
}


def watch(engine: SetupEngine) -> None:
    """Tell the engine when the program loads a file during its set-up. Libraries that are imported later are
    not watched, but nearly all of them call ``torch.load``."""
    for name, functions in _LOADS.items():
        module = sys.modules.get(name)
        for function in functions if module is not None else ():
            _watch(engine, module, function)


def _watch(engine: SetupEngine, module: Any, name: str) -> None:
    original = getattr(module, name, None)
    if original is None:
        return

    @functools.wraps(original)
    def load(*args: Any, **kwargs: Any) -> Any:
        if engine.phase == "setup":
            engine.note_load()
        return original(*args, **kwargs)

    setattr(module, name, load)

"""Detect that a program reads its resume step from the environment, and so probably starts its loop there by itself.

Code that copies the whole environment, for a subprocess for example, reads the variable too, without using it. So a
read counts only if it asks for this name: through ``get`` or ``getenv``, or in code that contains the name.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from lmres.adapters.resume.interfaces import SetupEngine

NAMES = ("LMRES_RESUME_STEP", "LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP")
_LIBRARY = (os.__file__, getattr(sys.modules.get("_collections_abc"), "__file__", ""))


def watch(engine: SetupEngine) -> None:
    """Tell the engine when the program reads the variable during its set-up."""
    kind: Any = type(os.environ)
    original = kind.__getitem__

    def __getitem__(self: Any, key: Any) -> Any:
        if key in NAMES and engine.phase == "setup" and self is os.environ and _is_meant(key):
            engine.expect_jump(is_guess=True)
        return original(self, key)

    kind.__getitem__ = __getitem__


def _is_meant(key: str) -> bool:
    """Return whether the code that reads the environment asks for this variable by name."""
    frame: Any = sys._getframe(2)
    via_get = False
    while frame is not None and frame.f_code.co_filename.startswith(("<frozen", *_LIBRARY)):
        via_get = via_get or frame.f_code.co_name in ("get", "getenv")
        frame = frame.f_back
    if frame is None:
        return False
    if via_get:
        return "lmres" not in frame.f_globals.get("__name__", "").split(".")[0]
    names = frame.f_code.co_consts
    return key in names or key in frame.f_globals.values() or key in frame.f_locals.values()

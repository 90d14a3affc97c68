"""Let compilers write their files during fast-forward, but compile nothing for skipped steps.

Caches of compilers and libraries (kernels, extensions, fonts, downloads) are not output of the program, and are needed
now. They are recognised by the code that writes them, or by their folder.
"""

from __future__ import annotations

import os
import sys
from typing import Any

import torch

from lmres.adapters.resume.variables.frames import is_program
from lmres.adapters.spi.engine import Position

_WRITERS = (
    "torch._inductor",
    "torch._dynamo",
    "torch._functorch",
    "torch.utils.cpp_extension",
    "torch.utils._cpp_extension_versioner",
    "triton",
    "numba",
    "cupy",
    "deepspeed.ops.op_builder",
    "matplotlib.font_manager",
)
_HOMES = ("~/.cache", "~/.triton", "~/.nv")
_NAMED = ("HF_HOME", "TORCH_HOME", "TORCH_EXTENSIONS_DIR", "MPLCONFIGDIR")


def install(engine: Position) -> None:
    """Run compiled functions uncompiled while steps are skipped. They contain the functions that replace forwards and
    steps, and the shapes of replaced tensors must not be compiled."""
    stances: list[Any] = []

    def switch(skipping: bool) -> None:
        if skipping and "torch._dynamo" in sys.modules:
            stances.append(torch.compiler.set_stance("force_eager"))
        while stances and not skipping:
            stances.pop().__exit__(None, None, None)

    engine.hooks.skipping.append(switch)


def writes_cache() -> bool:
    """Return whether a compiler is running in this thread, and not code of the program that it has called."""
    frame: Any = sys._getframe(2)
    while frame is not None:
        if is_program(frame.f_code.co_filename):
            return False
        name = str(frame.f_globals.get("__name__", ""))
        if name.startswith(_WRITERS) and any(name == w or name.startswith(f"{w}.") for w in _WRITERS):
            return True
        frame = frame.f_back
    return False


def cache_folders() -> tuple[str, ...]:
    """Return the default cache folders, and those that environment variables name. A folder that contains the current
    one is left out, because the program writes its own files there."""
    named = [v for k, v in os.environ.items() if k in _NAMED or "CACHE" in k]
    paths = [os.path.expanduser(path) for path in (*_HOMES, *named)]  # noqa: PTH111
    here = os.path.join(os.getcwd(), "")  # noqa: PTH109, PTH118
    folders = [os.path.normpath(path) for path in paths if os.path.isabs(path)]  # noqa: PTH117
    return tuple(folder for folder in folders if not here.startswith(os.path.join(folder, "")))  # noqa: PTH118

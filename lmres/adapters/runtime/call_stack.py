"""Tell the program's code from that of installed packages, Python and lmres. This only reads the call stack."""

import functools
import os
import sys
import sysconfig
from pathlib import Path
from types import FrameType, ModuleType

_INSTALL_DIRS = ["site-packages/", "dist-packages/"]
_SYSTEM_DIRS = (
    f"{sysconfig.get_path('stdlib')}/",
    f"{sysconfig.get_path('platstdlib')}/",
    f"{Path(__file__).parents[2]}/",
)
_INTERNAL_PACKAGES = frozenset({"torch", "lmres", *sys.stdlib_module_names})


@functools.cache
def is_user_file(filename: str) -> bool:
    """Return whether a source file is user code, as opposed to an installed package, Python or lmres."""
    is_foreign = filename.startswith("<frozen") or any(folder in filename for folder in _INSTALL_DIRS)
    return not is_foreign and not os.path.abspath(filename).startswith(_SYSTEM_DIRS)  # noqa: PTH100


def is_user_module(name: str) -> bool:
    source = getattr(sys.modules.get(name), "__dict__", {}).get("__file__")
    return name == "__main__" or (isinstance(source, str) and source.endswith(".py") and is_user_file(source))


def treat_as_installed(package: ModuleType) -> None:
    """Treat a framework as an installed package, even if its source is next to the program."""
    _INSTALL_DIRS.extend(f"{folder}/" for folder in package.__path__)
    is_user_file.cache_clear()


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def program_stack(frame: FrameType | None) -> list[FrameType]:
    """Return the frames of the program and its libraries up to ``frame``, outermost first.

    Frames of the standard library, torch and lmres are omitted, as are the frames that launched the main module.
    """
    program_frames = []
    while frame is not None:
        module = module_of(frame)
        source = frame.f_code.co_filename
        if module.partition(".")[0] not in _INTERNAL_PACKAGES or (not source.startswith("<") and is_user_file(source)):
            program_frames.append(frame)
            if module == "__main__" and frame.f_code.co_name == "<module>":
                break
        frame = frame.f_back
    return program_frames[::-1]

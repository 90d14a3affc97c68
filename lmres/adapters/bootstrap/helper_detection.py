"""Recognize helper programs that a wrapper starts and that import torch without training, such as a GPU counter.

The decision is needed when torch is imported, before the program has done anything, so it is based on the bytecode of
the main module. A program is a helper if it uses no training-related name and imports only the standard library and
``PASSIVE_LIBRARIES``, so that no other code can train on its behalf.

Any other program may be the training process. ``LMRES_ATTACH=0`` or ``1`` overrides the decision for one process.
"""

import dis
import re
import sys
from types import CodeType, FrameType

from lmres.adapters.spi.side_effects import nested_code

PASSIVE_LIBRARIES = frozenset(
    {"torch", "torchvision", "torchaudio", "numpy", "transformers", "datasets", "tokenizers", "huggingface_hub"}
)
"""Packages that train only if the program uses a name that matches ``_TRAINING_NAME``."""

_TRAINING_NAME = re.compile(
    r"(?<!pre)train|^pretrain(?!ed)|optim|backward|process_group|device_mesh|^step$|^fit$", re.I
)
_DYNAMIC_CODE_NAMES = frozenset({"exec", "runpy", "importlib", "__import__"})


def is_helper() -> bool:
    """Return whether the running program is known not to train."""
    frame: FrameType | None = sys._getframe()
    main_code = None
    while frame is not None:
        if frame.f_globals.get("__name__") == "__main__" and frame.f_code.co_name == "<module>":
            main_code = frame.f_code
        frame = frame.f_back
    return main_code is not None and cannot_train(main_code)


def cannot_train(main_code: CodeType) -> bool:
    """Return whether a main module has no training-related names, no dynamic code, and no imports that could train."""
    code_objects = [main_code, *nested_code(main_code)]
    names = {name for code in code_objects for name in code.co_names}
    if any(_TRAINING_NAME.search(name) or _top_level_package(name) in _DYNAMIC_CODE_NAMES for name in names):
        return False

    instructions = (instruction for code in code_objects for instruction in dis.get_instructions(code))
    imports = (instruction.argval for instruction in instructions if instruction.opname == "IMPORT_NAME")
    return {_top_level_package(name) for name in imports} <= PASSIVE_LIBRARIES | sys.stdlib_module_names


def _top_level_package(module_name: str) -> str:
    return module_name.partition(".")[0]

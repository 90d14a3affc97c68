"""Recognize a program that imports torch below a wrapper but does not train, such as one that counts the GPUs.

The decision is needed when torch is imported, before the program has done anything. So it is made from the names in the
code of the main module. A program is a helper if none of them speaks of training, and if it imports only the standard
library and ``PASSIVE_LIBRARIES``, so that no other code can train for it.

Any other program may be the training. ``LMRES_ATTACH=0`` or ``1`` overrules this for one process.
"""

import dis
import re
import sys
from types import CodeType, FrameType

from lmres.adapters.spi.side_effects import nested_code

PASSIVE_LIBRARIES = frozenset(
    {"torch", "torchvision", "torchaudio", "numpy", "transformers", "datasets", "tokenizers", "huggingface_hub"}
)
"""Packages that train only if the program names something of ``_TRAINING_NAME``."""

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
    """Apply the rules above to the code of a main module."""
    code_objects = [main_code, *nested_code(main_code)]
    names = {name for code in code_objects for name in code.co_names}
    if any(_TRAINING_NAME.search(name) or _top_level_package(name) in _DYNAMIC_CODE_NAMES for name in names):
        return False

    instructions = (instruction for code in code_objects for instruction in dis.get_instructions(code))
    imports = (instruction.argval for instruction in instructions if instruction.opname == "IMPORT_NAME")
    return {_top_level_package(name) for name in imports} <= PASSIVE_LIBRARIES | sys.stdlib_module_names


def _top_level_package(module_name: str) -> str:
    return module_name.partition(".")[0]

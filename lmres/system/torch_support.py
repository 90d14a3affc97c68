"""Say that torch lacks a name that lmres uses. Many of these names are private, so a new version may drop one.

No list of them is kept: the error itself tells which one it is. This module does not import torch.
"""

import sys
from types import ModuleType

MIN_TORCH_VERSION = "2.10"
MAX_TORCH_VERSION = "2.16"
"""The versions of torch that are tested."""


def explain_error(error: BaseException) -> str:
    """Return an error that our code has met, for a message."""
    return missing_torch_api_message(error) or repr(error)


def missing_torch_api_message(error: BaseException) -> str:
    """Return a message if the error says that torch lacks a name; otherwise an empty text."""
    name = _missing_name(error)
    if not name:
        return ""
    return unsupported_torch_message(f"has no {name}, which lmres needs")


def unsupported_torch_message(difference: str) -> str:
    """Return the message for a version of torch that differs in this way from the tested ones."""
    version = getattr(sys.modules.get("torch"), "__version__", "(unknown version)")
    return (
        f"torch {version} {difference}. This lmres is tested with torch {MIN_TORCH_VERSION} to {MAX_TORCH_VERSION}:"
        " install one of these, or a newer lmres"
    )


def is_torch_module_name(module: object) -> bool:
    """Return whether this is the name of torch or of one of its modules."""
    return str(module).partition(".")[0] == "torch"


def _missing_name(error: BaseException) -> str:
    if isinstance(error, ImportError) and is_torch_module_name(error.name):
        message_parts = str(error).split("'")
        if message_parts[0] == "cannot import name ":
            return f"{error.name}.{message_parts[1]}"
        return str(error.name)

    if not isinstance(error, AttributeError) or not error.name:
        return ""
    owner = error.obj
    if isinstance(owner, ModuleType):
        if is_torch_module_name(owner.__name__):
            return f"{owner.__name__}.{error.name}"
        return ""

    owner_class = owner if isinstance(owner, type) else type(owner)
    torch_class = next((base for base in owner_class.__mro__ if is_torch_module_name(base.__module__)), None)
    # A public name that an object lacks says more about the object than about torch.
    if torch_class and error.name.startswith("_"):
        return f"{torch_class.__module__}.{torch_class.__qualname__}.{error.name}"
    return ""

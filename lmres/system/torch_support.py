"""Build error messages for versions of torch that lack an API which lmres uses.

Many of these APIs are private, so a new version may remove them. The missing name is taken from the exception, so no
list of APIs has to be maintained. This module does not import torch.
"""

import sys
from types import ModuleType

MIN_TORCH_VERSION = "2.10"
MAX_TORCH_VERSION = "2.16"
"""The newest version of torch that lmres is tested with. ``MIN_TORCH_VERSION`` is the oldest."""


def explain_error(error: BaseException) -> str:
    """Describe an exception caught in lmres's code, with version advice if a missing torch API caused it."""
    return missing_torch_api_message(error) or repr(error)


def missing_torch_api_message(error: BaseException) -> str:
    """Return an "unsupported version" message if a missing torch API caused the error, or else ""."""
    name = _missing_name(error)
    if not name:
        return ""
    return unsupported_torch_message(f"has no {name}, which lmres needs")


def unsupported_torch_message(difference: str) -> str:
    """Build the message that reports the installed version of torch as incompatible.

    Args:
        difference: A phrase that follows "torch VERSION" and describes the incompatibility, such as "has no X".
    """
    version = getattr(sys.modules.get("torch"), "__version__", "(unknown version)")
    return (
        f"torch {version} {difference}. This lmres is tested with torch {MIN_TORCH_VERSION} to {MAX_TORCH_VERSION}:"
        " install one of these, or a newer lmres"
    )


def is_torch_module_name(module: object) -> bool:
    """Return whether this is the name of torch or of one of its modules."""
    return str(module).partition(".")[0] == "torch"


def _missing_name(error: BaseException) -> str:
    """Return the dotted name of the torch API that an ImportError or AttributeError refers to, or else ""."""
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
    # A missing public attribute points to a wrong object rather than to a change in torch.
    if torch_class and error.name.startswith("_"):
        return f"{torch_class.__module__}.{torch_class.__qualname__}.{error.name}"
    return ""

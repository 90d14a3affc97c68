"""The entry point in the group ``torchrun.handlers``.

torch loads this module whenever its elastic package is imported, also for runs with another backend, and hides its
errors. So the module imports nothing else until torch requests a handler.

Installed packages name this path, so the module stays in this folder, although it is the top of all imports. No module
imports it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any


def get_handler() -> Callable[[Any], Any]:
    """Return the function that creates the handler. torch calls this without arguments."""
    return create_handler


def create_handler(parameters: Any) -> Any:
    """Create a rendezvous handler from torch's ``RendezvousParameters``. Exits with code 64 if the configuration is
    wrong."""
    from lmres.assembly import make_handler
    from lmres.errors import ConfigError

    try:
        return make_handler(parameters)
    except ConfigError as error:
        print(f"lmres: {error}", file=sys.stderr, flush=True)
        raise SystemExit(int(error.exit_code)) from error

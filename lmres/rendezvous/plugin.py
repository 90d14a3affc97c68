"""The entry point in the group ``torchrun.handlers``.

torch loads this module whenever its elastic package is imported, also for runs with another backend, and hides its
errors. So the module imports nothing else until torch requests a handler.

Installed packages name this path, so the module stays in this folder, although it is the top of all imports. No module
imports it.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch.distributed.elastic.rendezvous import RendezvousHandler, RendezvousParameters


def get_handler() -> Callable[[RendezvousParameters], RendezvousHandler]:
    """Return the function that creates the handler. torch calls this without arguments."""
    return create_handler


def create_handler(parameters: RendezvousParameters) -> RendezvousHandler:
    """Create a rendezvous handler from torch's ``RendezvousParameters``. Exits with code 64 if the configuration is
    wrong or torch does not fit, and with 75 if lmres itself fails."""
    from lmres.errors import ConfigError
    from lmres.system.internal_errors import as_internal_error

    try:
        from lmres.assembly import make_handler

        return make_handler(parameters)
    except Exception as error:
        lmres_error = as_internal_error(error)
        if not isinstance(lmres_error, ConfigError):
            traceback.print_exc()
        print(f"lmres: {lmres_error}", file=sys.stderr, flush=True)
        raise SystemExit(int(lmres_error.exit_code)) from error

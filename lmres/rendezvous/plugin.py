"""The ``torchrun.handlers`` entry point, through which torchrun finds the lmres rendezvous backend.

torch loads this module whenever its elastic package is imported, even for runs with another backend, and suppresses any
error from it. The module therefore defers its imports of lmres and torch until torch requests a handler.

This module is the root of the import graph, and no other module imports it. It stays in this package because the
metadata of installed distributions refers to its path.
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
    """Create the rendezvous handler from torch's ``RendezvousParameters``.

    Raises:
        SystemExit: With code 64 if the configuration is invalid or torch is incompatible, or with code 75 after an
            internal error in lmres.
    """
    from lmres.errors import ConfigError
    from lmres.system.collector import importing
    from lmres.system.internal_errors import as_internal_error

    try:
        with importing():
            from lmres.assembly import make_handler

        return make_handler(parameters)
    except Exception as error:
        lmres_error = as_internal_error(error)
        if not isinstance(lmres_error, ConfigError):
            traceback.print_exc()
        print(f"lmres: {lmres_error}", file=sys.stderr, flush=True)
        raise SystemExit(int(lmres_error.exit_code)) from error

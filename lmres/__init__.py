"""lmres: a torchrun plugin that recovers a training run from failures. Importing it does not import torch."""

from __future__ import annotations

# A stand-in for typing's: every worker imports this module, and typing would take most of the time.
TYPE_CHECKING = False
if TYPE_CHECKING:
    import os
    from collections.abc import Sequence

    import torch

    from lmres.adapters.session import Session

__version__ = "0.8.0"
__all__ = ["__version__", "enable", "session"]


def session() -> Session | None:
    """Return the session of this worker (see ``lmres.adapters.session``), or None if it has none."""
    from lmres.adapters.session import session as current_session

    return current_session()


def enable(
    model: torch.nn.Module | Sequence[torch.nn.Module],
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    directory: str | os.PathLike[str],
) -> Session:
    """Restore the newest state in ``directory``, a folder or a URL, and save the state there while the program trains.

    For programs that are started without an agent. Call it on all ranks, when model and optimizer exist, and begin the
    loop at the session's ``resume_step``. With several optimizers, name them in the order in which they step: the last
    one steps exactly once in each round of the loop. In a worker that an agent protects already, this returns the
    running session.

    Args:
        model: The module that is trained, or several.
        optimizer: Its optimizer, or several.
        directory: Where the states are kept.

    Returns:
        The session of this process.

    Raises:
        TypeError: An argument is of another type.
        ValueError: An argument cannot be used.
        ConfigError: The states in the directory do not fit the program.
    """
    from lmres.adapters.enabled.session import enable as start_session

    return start_session(model, optimizer, directory)

"""lmres: a torchrun plugin that recovers a training run from failures. Importing it does not import torch."""

from __future__ import annotations

# Not imported from typing: every worker imports this module, and typing would dominate its import time.
TYPE_CHECKING = False
if TYPE_CHECKING:
    import os
    from collections.abc import Sequence

    import torch

    from lmres.adapters.session import Session

__version__ = "0.11.0"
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
    """Enable automatic checkpointing, and restore the newest training state in ``directory``.

    Use this in programs that are started without an lmres agent. Call it on all ranks after creating the model and the
    optimizer, and start the training loop at the session's ``resume_step``. If an agent protects this worker, that
    agent saves the checkpoints, and its run continues from a newer one in ``directory``.

    Args:
        model: The module or modules being trained.
        optimizer: The optimizer, or several in the order in which they step. The last optimizer must step exactly once
            per iteration of the training loop.
        directory: The path or URL of the checkpoint directory.

    Returns:
        The session of this process.

    Raises:
        TypeError: If an argument has the wrong type.
        ValueError: If this process has already enabled checkpointing.
        ConfigError: If the directory is invalid or inaccessible, or its checkpoints cannot be restored.
    """
    from lmres.enabled.session import enable as start_session

    return start_session(model, optimizer, directory)

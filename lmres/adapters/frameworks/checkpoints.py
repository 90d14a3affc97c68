"""Let a framework begin at its own newest checkpoint after a failure, so that only the later steps are repeated.

This is done if the policy says ``workers.resume: framework``. The framework then restores its loop and what it has
saved of its callbacks. Other values that the program keeps in callbacks start anew.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

from lmres.adapters.spi.engine import OWN_CHECKPOINTS, Loop

_KEPT = 4


def saved(engine: Loop, path: Any) -> None:
    """Note that the framework has saved a complete checkpoint here. The last few are known after a restart."""
    name = str(Path(path).absolute())
    engine.learned[OWN_CHECKPOINTS] = [
        *(each for each in engine.learned.get(OWN_CHECKPOINTS, ()) if each != name),
        name,
    ][-_KEPT:]


def to_begin_with(engine: Loop) -> str | None:
    """Return the checkpoint at which the framework must begin. None: it begins as the program says.

    All ranks must call this together, and all must have the checkpoint, so it is None if the hosts do not share the
    folder. It was saved before the step to restore, and no later one has replaced it.
    """
    if not (engine.begins_late and engine.resume_step and engine.phase == "setup"):
        return None
    usable = [
        path for path in engine.learned.get(OWN_CHECKPOINTS, ()) if Path(path).exists() and not engine.is_lost(path)
    ]
    everywhere = [usable]
    if torch.distributed.is_initialized():
        everywhere *= torch.distributed.get_world_size()
        with engine.ours:
            torch.distributed.all_gather_object(everywhere, usable)
    return next((path for path in reversed(usable) if all(path in paths for paths in everywhere)), None)

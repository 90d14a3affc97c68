"""Support for Hugging Face Accelerate.

Accelerate wraps the program's objects and leaves the training loop to the program, which needs no special handling.
However, with automatic checkpoint naming, ``save_state`` refuses to overwrite an existing checkpoint. The adapter
therefore deletes a checkpoint from a lost step before it is rewritten, and skips saving while the worker seeks.
"""

import shutil
import sys
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType
from typing import Any, ClassVar

from torch.nn import Module

from lmres.adapters.interpose import patches, table
from lmres.adapters.spi.compatibility import AdapterCompatibility, require_parameters
from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.framework import Framework


class Accelerate(Framework):
    """The framework adapter for Accelerate."""

    name = "accelerate"
    packages: ClassVar = {"accelerate": "accelerate"}
    versions = ("1.0", "1.16")
    cost = "exactness"

    def is_used(self, roots: Iterable[Module]) -> bool:
        state = getattr(sys.modules.get("accelerate.state"), "AcceleratorState", None)
        return bool(getattr(state, "_shared_state", None))

    def install(self, engine: Engine, forwards: Forwards) -> None:
        self.after_import(engine, "accelerate.accelerator", lambda module: _patch_save_state(engine, self.fit, module))


def _patch_save_state(engine: Engine, compatibility: AdapterCompatibility, module: ModuleType) -> None:
    """Patch ``Accelerator.save_state`` to do nothing while seeking, and to replace checkpoints from lost steps."""
    original = require_parameters(module.Accelerator.save_state, "output_dir")

    @patches.replacing(table.ACCELERATE, module.Accelerator, "save_state")
    def save_state(self: Any, output_dir: Any = None, *args: object, **kwargs: object) -> object:
        if not engine.outside():
            return original(self, output_dir, *args, **kwargs)

        with compatibility.tried():
            project = self.project_configuration
            folder = output_dir
            if project.automatic_checkpoint_naming:
                folder = Path(self.project_dir, "checkpoints", f"checkpoint_{self.save_iteration}")
            if engine.phase == "seek":
                return Path(folder)
            if project.automatic_checkpoint_naming and engine.resume_step:
                with engine.ours:
                    if engine.is_lost(folder):
                        shutil.rmtree(folder, ignore_errors=True)  # other ranks may do the same
                    self.wait_for_everyone()
        return original(self, output_dir, *args, **kwargs)

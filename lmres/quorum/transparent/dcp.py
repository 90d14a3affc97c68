"""The program's own checkpoints with ``torch.distributed.checkpoint``.

To save, torch divides the tensors among all ranks. No replica can play a missing one there: the checkpoint would look
complete, but lack that rank's files. So a save needs all slots.

To load, each rank reads by itself, because a new replica does that while the others train.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import nullcontext
from types import ModuleType

import torch.distributed as dist

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported
from lmres.quorum.collectives.program_group import ProgramGroup

_PACKAGE = "torch.distributed.checkpoint"
_SAVES = "the program saves a distributed checkpoint"


def install() -> None:
    """Patch the package when the program imports it."""
    when_imported(f"{_PACKAGE}.state_dict_saver", _save_together, "checkpoints are incomplete while a slot is missing")
    when_imported(f"{_PACKAGE}.state_dict_loader", _load_alone, "a new replica cannot load a checkpoint")


def _save_together(saver: ModuleType) -> None:
    original = saver._save_state_dict

    @functools.wraps(original)
    def save(*args: object, **settings: object) -> object:
        given = inspect.signature(original).bind(*args, **settings).arguments
        group = given.get("process_group") or dist.group.WORLD
        if given.get("no_dist") or not isinstance(group, ProgramGroup):
            return original(*args, **settings)
        with group.needing_all(_SAVES):
            group.barrier()  # before the folder is created, which a program may take for its newest checkpoint
            return original(*args, **settings)

    class BlockingExecutor:
        """Runs ``async_save`` at once, because only one thread at a time may meet the other replicas."""

        def execute_save(self, staged: object, **settings: object) -> Future[object]:
            saved: Future[object] = Future()
            try:
                saved.set_result(saver.save(staged.result() if isinstance(staged, Future) else staged, **settings))
            except (Exception, dist.checkpoint.CheckpointException) as error:
                saved.set_exception(error)
            return saved

    for name in ("gather_object", "scatter_object"):  # Megatron calls these without ``save``
        patches.put(table.ELASTIC_FILES, saver._DistWrapper, name, _needing_all(getattr(saver._DistWrapper, name)))
    patches.put(table.ELASTIC_FILES, saver, "_save_state_dict", save)
    for name in ("_ThreadBasedAsyncCheckpointExecutor", "_ProcessBasedAsyncCheckpointExecutor"):
        patches.put(table.ELASTIC_FILES, saver, name, BlockingExecutor)


def _needing_all(collective: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(collective)
    def call(self: dist.checkpoint.utils._DistWrapper, *args: object, **settings: object) -> object:
        group = self.group or dist.group.WORLD
        with group.needing_all(_SAVES) if isinstance(group, ProgramGroup) else nullcontext():
            return collective(self, *args, **settings)

    return call


def _load_alone(loader: ModuleType) -> None:
    original = loader._DistWrapper

    def without_collectives(*args: object, **settings: object) -> object:
        ranks = original(*args, **settings)
        if isinstance(ranks.group or dist.group.WORLD, ProgramGroup):
            ranks.use_dist, ranks.is_coordinator = False, True  # its rank stays: files may be named by it
        return ranks

    patches.put(table.ELASTIC_FILES, loader, "_DistWrapper", without_collectives)

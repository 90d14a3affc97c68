"""Let the ranks of a program without an agent agree, through its process group."""

import contextlib
import os
from collections.abc import Callable
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from lmres.errors import ConfigError

T = TypeVar("T")


class RankCollectives:
    """Object collectives on the default process group that also work in a single process.

    Every method must be called on all ranks.

    Args:
        device: The model's device. A CUDA device is made current during the collectives.

    Raises:
        ConfigError: ``WORLD_SIZE`` is greater than 1, but the process group is not initialized.
    """

    def __init__(self, device: torch.device) -> None:
        self.rank = 0
        self.world_size = 1
        self._device = device
        if dist.is_available() and dist.is_initialized():
            self.rank = dist.get_rank()
            self.world_size = dist.get_world_size()
        elif int(os.environ.get("WORLD_SIZE") or 1) > 1:
            raise ConfigError(
                f"this program has {os.environ['WORLD_SIZE']} ranks (WORLD_SIZE), and they must agree on the step to"
                " restore: call torch.distributed.init_process_group before lmres.enable"
            )

    def all_gather(self, value: T) -> list[T]:
        """Return the values of all ranks."""
        if self.world_size == 1:
            return [value]
        values: list[Any] = [None] * self.world_size
        device_context = torch.cuda.device(self._device) if self._device.type == "cuda" else contextlib.nullcontext()
        with device_context:
            dist.all_gather_object(values, value)
        return values

    def from_rank0(self, read: Callable[[], T]) -> T:
        """Call ``read`` on rank 0 and return its result on all ranks."""
        value = read() if self.rank == 0 else None
        return self.all_gather(value)[0]  # type: ignore[return-value]

    def raise_if_any(self, problem: str) -> None:
        """Raise ConfigError on all ranks if any rank passes a non-empty ``problem``."""
        problems = [f"rank {rank}: {text}" for rank, text in enumerate(self.all_gather(problem)) if text]
        if problems:
            raise ConfigError(problems[0])

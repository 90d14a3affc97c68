"""Stands for NCCL on a host without a GPU. It tests the rules around NCCL; ``tests/gpu.sh quorum`` tests the calls."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
import torch.distributed as dist

from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken, allreduce_options


class CpuCommunicator:
    """As in NCCL, a collective with a dead member waits for the abort. Then it ends with wrong values and no error."""

    def __init__(self, store: dist.Store, rank: int, size: int, device: torch.device) -> None:
        self.rank, self._place = rank, (store, rank, size)
        self._group: GlooGroup | None = None
        self._stream, self._aborted = ThreadPoolExecutor(1), threading.Event()

    @staticmethod
    def accepts(tensor: torch.Tensor) -> bool:
        return bool(tensor.is_floating_point())

    def all_reduce(self, tensor: torch.Tensor, operation: Any) -> Callable[[], bool]:
        self._group = self._group or GlooGroup(*self._place)
        return self._stream.submit(self.kernel, self._group, tensor.data, operation).done

    def kernel(self, group: GlooGroup, tensor: torch.Tensor, operation: Any) -> None:
        try:
            group.wait([group.start("allreduce", [tensor], allreduce_options(operation))])
        except GroupBroken:
            self._aborted.wait(120)
            tensor.fill_(math.nan)

    def has_failed(self) -> bool:
        return False

    def abort(self) -> None:
        self._aborted.set()
        if self._group is not None:
            self._group.abort()

"""Torch's ``DistributedDataParallel``: every rank has all parameters, and gradients are averaged in buckets.

* DDP orders its buckets after the first backward. With three or more ranks this order affects the last bits of the
  sums, so it is part of the state (``ddp_buckets``).
* A communication hook may keep a state (PowerSGD). That state is not captured.
"""

from __future__ import annotations

from typing import Any, ClassVar

import torch
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from lmres.adapters.frameworks import ddp_buckets
from lmres.adapters.spi.framework import Framework
from lmres.errors import CaptureError
from lmres.system.torch_names import NEWEST, OLDEST


class Ddp(Framework):
    name = "ddp"
    packages: ClassVar = {"torch": "torch"}
    versions = (OLDEST, NEWEST)

    def manages(self, module: Module) -> bool:
        return isinstance(module, DistributedDataParallel)

    def internals(self, module: Module) -> object:
        for _, state in module._comm_hooks:
            if state is not None and not isinstance(state, torch.distributed.ProcessGroup):
                kind = type(state).__name__
                raise CaptureError(f"a communication hook of DDP keeps a state ({kind}), which is not captured")
        order = ddp_buckets.bucket_order(module)
        return [order, True] if order is not None else [ddp_buckets.coming_bucket_order(module), False]

    def restore_internals(self, module: Module, state: Any) -> None:
        order, is_agreed = state
        if order is not None:
            ddp_buckets.restore_bucket_order(module, order, is_agreed=is_agreed)
        ddp_buckets.move_gradients_into_buckets(module)

    def inner(self, root: Module) -> Module:
        return root.module

"""Torch's ``DistributedDataParallel``: every rank has all parameters, and gradients are averaged in buckets.

* DDP orders its buckets after the first backward. With three or more ranks this order affects the last bits of the
  sums, so the steps until then cannot be skipped.
* A forward with gradients arms the reducer. Without its backward, later gradients would be wrong.
* A communication hook may keep a state (PowerSGD). That state is not captured.
"""

from __future__ import annotations

import functools
from typing import Any, ClassVar

from torch.nn.parallel import DistributedDataParallel

from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.framework import Framework
from lmres.system.torch_names import NEWEST, OLDEST


class Ddp(Framework):
    name = "ddp"
    packages: ClassVar = {"torch": "torch"}
    versions = (OLDEST, NEWEST)

    def manages(self, module: Any) -> bool:
        return isinstance(module, DistributedDataParallel)

    def install(self, engine: Engine, forwards: Forwards) -> None:
        from torch.distributed import is_available

        if not is_available():
            return
        from torch.distributed import ProcessGroup

        original = DistributedDataParallel.register_comm_hook

        @functools.wraps(original)
        def register_comm_hook(self: Any, state: Any, hook: Any, *args: Any, **kwargs: Any) -> Any:
            if state is not None and not isinstance(state, ProcessGroup):
                kind = type(state).__name__
                engine.refuse(f"a communication hook of DDP keeps a state ({kind}), which is not captured")
            return original(self, state, hook, *args, **kwargs)

        DistributedDataParallel.register_comm_hook = register_comm_hook

    def needs_real_step(self, module: Any) -> bool:
        orders = module.static_graph or not module.find_unused_parameters  # otherwise it never orders its buckets
        return orders and not getattr(module, "_has_rebuilt_buckets", True)

    def needs_backward(self, module: Any) -> bool:
        return True

    def forward_skipped(self, module: Any, *, with_gradients: bool) -> None:
        """Set whether the next forward broadcasts the buffers. A module's ``__setattr__`` is slow."""
        vars(module)["require_forward_param_sync"] = with_gradients and module.require_backward_grad_sync

    def inner(self, root: Any) -> Any:
        return root.module

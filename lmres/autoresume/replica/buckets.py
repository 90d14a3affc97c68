"""Give a joining replica's DDP modules the donor's bucket layout, without running a step or a collective.

Modules are identified by their process group ids, because ``replicate()`` hides its DDP module from the program.
"""

import sys
from collections.abc import Iterable, Mapping
from typing import TypeAlias

import torch
from torch.nn.parallel import DistributedDataParallel

from lmres.adapters.frameworks import ddp as reducers

DdpModules: TypeAlias = Mapping[int, DistributedDataParallel]
"""The DDP modules that reduce gradients across replicas, by process group id."""
BucketOrders: TypeAlias = dict[int, list[list[int]] | None]
"""Each module's bucket order: an empty list if its next forward pass rebuilds the buckets, or None if it has none."""


def bucket_orders(modules: DdpModules) -> BucketOrders:
    """Return the bucket orders to send to a joining replica."""
    orders_by_group: BucketOrders = {}
    for group, ddp in modules.items():
        order = reducers.bucket_order(ddp)
        if order is None and reducers.pending_bucket_order(ddp) is not None:
            order = []
        orders_by_group[group] = order
    return orders_by_group


def can_transfer_bucket_orders(modules: DdpModules, *, allow_pending: bool) -> bool:
    """Return whether a joining replica could adopt the current bucket layout of every module.

    Args:
        modules: The donor's DDP modules.
        allow_pending: Whether a module may still have to rebuild its buckets, together with the joining replica.
    """
    for ddp in modules.values():
        if ddp._has_rebuilt_buckets:
            continue
        if ddp.static_graph:
            return False
        will_rebuild = not ddp.find_unused_parameters
        if will_rebuild and not allow_pending:
            return False
    return True


def init_composable_ddp(roots: Iterable[torch.nn.Module]) -> None:
    """Create the DDP modules that ``replicate()`` would create, with collectives, in the first forward pass."""
    composable = sys.modules.get("torch.distributed._composable.replicate")
    if composable is None:
        return
    for root in roots:
        for module in root.modules():
            if isinstance(module, composable.DDP):
                state = composable.replicate.state(module)
                if not state.has_initialized:
                    state.lazy_init()


def apply_bucket_orders(modules: DdpModules, donor_orders: BucketOrders) -> None:
    """Apply the donor's bucket orders. The donor may have extra modules from earlier iterations of its loops."""
    for group, ddp in modules.items():
        order = donor_orders.get(group)
        if order:
            reducers.restore_bucket_order(ddp, order)
            reducers.move_gradients_into_buckets(ddp)
        elif order is not None:  # a rebuild is pending; any proposal will do, since all ranks adopt the first rank's
            ddp.reducer._push_all_rebuilt_params()

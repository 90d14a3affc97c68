"""Give the DDP modules of a new replica the buckets of the others, without a step and without a collective.

The modules are known by the numbers of their groups, since ``replicate()`` hides its one from the program.
"""

import sys
from collections.abc import Iterable, Mapping
from typing import TypeAlias

import torch
from torch.nn.parallel import DistributedDataParallel

from lmres.adapters.frameworks import ddp as reducers

DdpModules: TypeAlias = Mapping[int, DistributedDataParallel]
"""Those that join replicas, by the number of their group."""
BucketOrders: TypeAlias = dict[int, list[list[int]] | None]
"""The order of each module's buckets. An empty one: its next forward orders them. None: it has none."""


def bucket_orders(modules: DdpModules) -> BucketOrders:
    """Return the orders that a newcomer must follow."""
    orders_by_group: BucketOrders = {}
    for group, ddp in modules.items():
        order = reducers.bucket_order(ddp)
        if order is None and reducers.pending_bucket_order(ddp) is not None:
            order = []
        orders_by_group[group] = order
    return orders_by_group


def are_ordered(modules: DdpModules, *, allow_pending: bool) -> bool:
    """Return whether a newcomer could follow all modules. ``or_will_be``: it may order the buckets with the others."""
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
    """Create the modules that ``replicate()`` would create in the first forward, with collectives."""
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
    """Follow the ``orders`` of another replica. It may have more modules, from earlier rounds of its loops."""
    for group, ddp in modules.items():
        order = donor_orders.get(group)
        if order:
            reducers.restore_bucket_order(ddp, order)
            reducers.move_gradients_into_buckets(ddp)
        elif order is not None:  # any order will do, since all take that of the first rank
            ddp.reducer._push_all_rebuilt_params()

"""Give the DDP modules of a new replica the buckets of the others, without a step and without a collective.

The modules are known by the numbers of their groups, since ``replicate()`` hides its one from the program.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import Any

from lmres.adapters.frameworks import ddp_buckets
from lmres.quorum.collectives.gradients import ddp_modules


def orders() -> dict[int, Any]:
    """Return the order of each module's buckets. An empty one: its next forward orders them. None: it has none."""
    found = {}
    for group, ddp in ddp_modules().items():
        order = ddp_buckets.bucket_order(ddp)
        found[group] = [] if order is None and ddp_buckets.coming_bucket_order(ddp) is not None else order
    return found


def are_ordered(*, or_will_be: bool) -> bool:
    """Return whether a newcomer could follow all modules. ``or_will_be``: it may order the buckets with the others."""
    unordered = [ddp for ddp in ddp_modules().values() if not ddp._has_rebuilt_buckets]
    return not any(ddp.static_graph or not (ddp.find_unused_parameters or or_will_be) for ddp in unordered)


def create_hidden(roots: Iterable[Any]) -> None:
    """Create the modules that ``replicate()`` would create in the first forward, with collectives."""
    composable = sys.modules.get("torch.distributed._composable.replicate")
    for module in (each for root in roots for each in root.modules()) if composable is not None else ():
        assert composable is not None
        if isinstance(module, composable.DDP) and not (state := composable.replicate.state(module)).has_initialized:
            state.lazy_init()


def put_orders(found: Mapping[int, Any]) -> None:
    """Follow the ``orders`` of another replica. It may have more modules, from earlier rounds of its loops."""
    for group, ddp in ddp_modules().items():
        order = found.get(group)
        if order:
            ddp_buckets.restore_bucket_order(ddp, order)
            ddp_buckets.move_gradients_into_buckets(ddp)
        elif order is not None:  # any order will do, since all take that of the first rank
            ddp.reducer._push_all_rebuilt_params()

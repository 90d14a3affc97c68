"""Skip the program's own collectives on tensors during fast-forward.

All ranks fast-forward together, and the results of these collectives are not needed: scalars come from the log, and
tensors are restored at the end. Collectives on objects do run, since the program may base decisions on them.
"""

from __future__ import annotations

from typing import Any

import torch

from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.patches.wrap import fills_list, shield, stand_in

TENSORS = (
    "all_reduce",
    "all_reduce_coalesced",
    "broadcast",
    "reduce",
    "all_gather",
    "all_gather_into_tensor",
    "all_gather_coalesced",
    "gather",
    "scatter",
    "reduce_scatter",
    "reduce_scatter_tensor",
    "all_to_all",
    "all_to_all_single",
    "barrier",
    "monitored_barrier",
)
LISTS = ("all_gather_object", "broadcast_object_list")
OBJECTS = ("gather_object", "scatter_object_list")


class DoneWork:
    """Replaces a ``Work`` that is finished. ``written``: the first argument of its collective."""

    def __init__(self, written: Any) -> None:
        self._future: torch.futures.Future[Any] = torch.futures.Future()
        tensors = written if isinstance(written, list) else []
        self._future.set_result([written] if torch.is_tensor(written) else tensors)

    def wait(self, *args: Any) -> bool:
        return True

    def is_completed(self) -> bool:
        return True

    def is_success(self) -> bool:
        return True

    def get_future(self) -> torch.futures.Future[Any]:
        return self._future

    def result(self) -> Any:
        return self._future.value()


def install(engine: ResumeEngine) -> None:
    distributed = torch.distributed
    if not distributed.is_available():
        return

    def fake(*args: Any, **kwargs: Any) -> Any:
        return DoneWork(args[0] if args else kwargs.get("tensor")) if kwargs.get("async_op") else None

    for name in TENSORS:
        stand_in(engine, distributed, name, fake)
    for name in LISTS:
        fills_list(engine, distributed, name)
    for name in OBJECTS:
        shield(engine, distributed, name)

"""Quorum mode: training continues when a replica fails. The names and module paths match torchft's API.

The exports are imported lazily, because they need torch and commands such as ``lmres status`` do not.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from lmres.quorum import checkpointing, coordination, data, ddp, local_sgd, manager, optim, process_group
    from lmres.quorum.data import DistributedSampler
    from lmres.quorum.ddp import DistributedDataParallel
    from lmres.quorum.local_sgd import DiLoCo, LocalSGD
    from lmres.quorum.manager import Manager
    from lmres.quorum.optim import Optimizer
    from lmres.quorum.process_group import (
        ProcessGroupBabyNCCL,
        ProcessGroupBabyXCCL,
        ProcessGroupGloo,
        ProcessGroupNCCL,
        ProcessGroupXCCL,
    )

__all__ = [
    "DiLoCo",
    "DistributedDataParallel",
    "DistributedSampler",
    "LocalSGD",
    "Manager",
    "Optimizer",
    "ProcessGroupBabyNCCL",
    "ProcessGroupBabyXCCL",
    "ProcessGroupGloo",
    "ProcessGroupNCCL",
    "ProcessGroupXCCL",
    "checkpointing",
    "coordination",
    "data",
    "ddp",
    "local_sgd",
    "manager",
    "optim",
    "process_group",
]

_MODULE_BY_CLASS = {
    "DiLoCo": "local_sgd",
    "DistributedDataParallel": "ddp",
    "DistributedSampler": "data",
    "LocalSGD": "local_sgd",
    "Manager": "manager",
    "Optimizer": "optim",
}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name.islower():
        return import_module(f"{__name__}.{name}")
    submodule = _MODULE_BY_CLASS.get(name, "process_group")
    return getattr(import_module(f"{__name__}.{submodule}"), name)

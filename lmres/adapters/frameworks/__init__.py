"""What lmres knows about training frameworks: one file for each, behind one interface (``interface.Framework``).

| file | framework |
| --- | --- |
| `interface.py` | the interface; its defaults describe plain PyTorch |
| `ddp.py` | torch's ``DistributedDataParallel`` |
| `fsdp2.py` | torch's ``fully_shard``, also with replicas (HSDP) |
| `lightning.py` | Lightning; `lightning_table.py` continues the table of its ``CSVLogger``, `lightning_jump.py` jumps |
| `accelerate.py` | Accelerate |
| `deepspeed.py` | DeepSpeed |
| `megatron.py` | Megatron Core |
| `torchtitan.py` | TorchTitan |
| `transformers.py` | Transformers; `transformers_jump.py` jumps |

``own.py`` attaches an adapter that a user has written (``adapter`` in the policy). ``checkpoints.py`` lets a framework
begin at its own checkpoint. To support another framework here, add a file with a subclass, and its name to
``FRAMEWORKS``.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from lmres.adapters.frameworks.accelerate import Accelerate
from lmres.adapters.frameworks.ddp import Ddp
from lmres.adapters.frameworks.deepspeed import DeepSpeed
from lmres.adapters.frameworks.fsdp2 import Fsdp2
from lmres.adapters.frameworks.lightning import Lightning
from lmres.adapters.frameworks.megatron import Megatron
from lmres.adapters.frameworks.torchtitan import TorchTitan
from lmres.adapters.frameworks.transformers import Transformers
from lmres.adapters.spi.framework import Framework

FRAMEWORKS: tuple[Framework, ...] = (
    Lightning(),
    Accelerate(),
    DeepSpeed(),
    Megatron(),
    TorchTitan(),
    Transformers(),
    Ddp(),
    Fsdp2(),
)
PLAIN = Framework()


def framework_of(module: Any) -> Framework:
    """Return the framework that manages this module."""
    return next((framework for framework in FRAMEWORKS if framework.manages(module)), PLAIN)


def managed(root: Any) -> list[tuple[Framework, Any]]:
    """Return the modules in ``root`` that are not plain PyTorch, with their frameworks."""
    found = [(framework_of(module), module) for module in root.modules()]
    return [(framework, module) for framework, module in found if framework is not PLAIN]


def counters() -> frozenset[str]:
    """Return the names of variables that count what a process has done."""
    return frozenset().union(*(framework.counters for framework in FRAMEWORKS))


def order_problem(loader: Any) -> str:
    """Return why a framework cannot give this data loader the order that it had before the restart; empty if it can."""
    return next(filter(None, (framework.order_problem(loader) for framework in FRAMEWORKS)), "")


def remarks() -> str:
    """Return what is unusual about the versions of the frameworks that the program has imported."""
    return ". ".join(dict.fromkeys(filter(None, (framework.version_remark() for framework in FRAMEWORKS))))


def used_frameworks(roots: Iterable[Any]) -> list[Framework]:
    """Return the frameworks beside PyTorch that the program trains with. Call it at the start of a training forward."""
    return [each for each in FRAMEWORKS if "torch" not in each.packages and each.is_used(roots)]


def version_problem(roots: Iterable[Any]) -> str:
    """Return a sentence if the program trains with an unknown version of a framework; otherwise an empty text. Another
    version of PyTorch only gets a remark."""
    for framework in used_frameworks(roots):
        if remark := framework.version_remark():
            return f"{remark}; set workers.resume: fast_forward to try this version anyway"
    return ""

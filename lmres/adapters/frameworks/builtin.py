"""The frameworks that lmres knows."""

from __future__ import annotations

from lmres.adapters.frameworks.accelerate import Accelerate
from lmres.adapters.frameworks.ddp import Ddp
from lmres.adapters.frameworks.deepspeed import DeepSpeed
from lmres.adapters.frameworks.fsdp2 import Fsdp2
from lmres.adapters.frameworks.lightning import Lightning
from lmres.adapters.frameworks.megatron import Megatron
from lmres.adapters.frameworks.torchtitan import TorchTitan
from lmres.adapters.frameworks.transformers import Transformers
from lmres.adapters.spi import registry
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


def register() -> None:
    """Fill the registry. Whatever sets up capture or replay in a process calls this first."""
    registry.add(*FRAMEWORKS)

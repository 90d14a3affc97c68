"""Support for TorchTitan.

Before loading a checkpoint, TorchTitan runs a no-op optimizer step, which must not count as a training step.

TorchTitan 0.3 uses torchdata's ``StatefulDataLoader``. If the dataset has no state, that loader resumes by skipping
batches, and counts them twice. The next resume would then skip too many, so the adapter corrects the count.

TorchTitan wraps the ``forward`` of its layers in code that redistributes tensors between ranks. Replay therefore runs
its linear, embedding and normalization layers as torch's own layers, with this rank's shapes.
"""

from collections.abc import Callable
from types import ModuleType
from typing import Any, ClassVar

from torch import nn

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.framework import Framework, shield
from lmres.adapters.spi.layers import PlainLinear
from lmres.adapters.spi.registry import framework_of

_LAYER_PACKAGE = "torchtitan.models.common."
"""The package of the standard layers. Quantized layers are defined elsewhere, and compute with other kernels."""


class TorchTitan(Framework):
    """The framework adapter for TorchTitan."""

    name = "torchtitan"
    packages: ClassVar = {"torchtitan": "torchtitan"}
    versions = ("0.3", "0.4")
    cost = "exactness"

    def plain_layer_class(self, module: nn.Module) -> type[nn.Module] | None:
        if module._modules or not isinstance(module, (nn.Linear, nn.Embedding, nn.RMSNorm, nn.LayerNorm)):
            return None
        if not framework_of(module).class_of(module).__module__.startswith(_LAYER_PACKAGE):
            return None
        return next((cls for cls in (nn.Embedding, nn.RMSNorm, nn.LayerNorm) if isinstance(module, cls)), PlainLinear)

    def install(self, engine: Engine, forwards: Forwards) -> None:
        optimizer_modules = (
            "torchtitan.components.optim.optimizer",  # 0.4
            "torchtitan.components.optimizer.optimizer",  # 0.3
        )
        self.after_import(engine, optimizer_modules, lambda module: shield(engine, module, "init_optim_state"))
        when_imported(
            "torchdata.stateful_dataloader.stateful_dataloader",
            _patch_stateful_iterators,
            "torchdata's StatefulDataLoader may skip batches when it resumes a second time",
        )


def _patch_stateful_iterators(module: ModuleType) -> None:
    for name in ("_StatefulSingleProcessDataLoaderIter", "_StatefulMultiProcessingDataLoaderIter"):
        if hasattr(module, name):
            patches.wrap(table.TORCHDATA, getattr(module, name), "__init__", _wrap_iterator_init)


def _wrap_iterator_init(original_init: Callable[..., object]) -> Callable[..., object]:
    """Wrap the constructor of a ``StatefulDataLoader`` iterator to reset its batch count to the saved value."""

    def __init__(self: Any, loader: object, next_iter_state: object = None, *args: object, **kwargs: object) -> None:
        original_init(self, loader, next_iter_state, *args, **kwargs)
        match next_iter_state:
            case {"_num_yielded": count}:
                self._num_yielded = count
            case {"_snapshot": {"_snapshot_step": step}, "_steps_since_snapshot": steps_since}:  # with workers
                count = step + steps_since
                self._snapshot["_snapshot_step"] -= self._num_yielded - count
                self._num_yielded = count

    return __init__

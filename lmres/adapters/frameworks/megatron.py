"""Support for Megatron Core, which has its own forward-backward schedules, DDP wrapper and optimizers.

* Gradients accumulate in separate buffers instead of ``grad``. The program zeroes the buffers before each step, so they
  are not part of the state.
* Dropout in parallel layers uses separate RNGs, which the adapter captures.
* With float16, a step whose gradients overflow returns before calling the torch optimizer. It still counts as a step.
* Forward passes accumulate the MoE load-balancing losses until the program logs them, so the adapter captures the sums.
* Replay computes the matrix multiplications, embedding lookups and normalizations of this rank's layers with generated
  weights. It does not call Megatron's ``forward`` methods, because they communicate, advance Megatron's RNGs, and write
  to its global buffers and accumulated gradients.
"""

import functools
import sys
from collections.abc import Callable, Iterator, Mapping
from types import ModuleType
from typing import ClassVar

import torch
from torch.nn import Module

from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime.call_stack import treat_as_installed
from lmres.adapters.spi import hints
from lmres.adapters.spi.compatibility import AdapterCompatibility
from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.framework import Framework

_MOE_PACKAGE = "megatron.core.transformer.moe"
_RNG_STATE_NAME = "Megatron's random generators"
_MATMUL_LAYER_NAMES = ("Linear", "Router")
"""Class name fragments that identify matmul layers. Megatron and Transformer Engine have no common base class."""
_TORCH_LAYERS = (torch.nn.Embedding, torch.nn.LayerNorm, torch.nn.RMSNorm)
_PROCESS_LOCAL_MODULES = ("distributed", "timers", "dist_checkpointing", "process_groups_config")


class Megatron(Framework):
    """The framework adapter for Megatron Core."""

    name = "megatron"
    packages: ClassVar = {"megatron.core": "megatron-core"}
    versions = ("0.16", "0.21")
    cost = "exactness"
    parallel_packages = ("megatron",)
    sharded_by: ClassVar = {_RNG_STATE_NAME: "Megatron"}

    def manages(self, module: Module) -> bool:
        return "bucket_groups" in vars(module)

    def install(self, engine: Engine, forwards: Forwards) -> None:
        def register_schedules(module: ModuleType) -> None:
            for name, function in vars(module).items():
                if name.startswith("forward_backward_"):
                    hints.INTRA_STEP_FUNCTIONS.add(function.__code__)

        on_import = functools.partial(self.after_import, engine)
        on_import("megatron.core", treat_as_installed)
        on_import("megatron.core.tensor_parallel.random", functools.partial(self._register_extra_state, engine))
        on_import("megatron.core.optimizer.optimizer", functools.partial(_patch_optimizer_steps, engine, self.fit))
        on_import("megatron.core.pipeline_parallel.schedules", register_schedules)
        on_import("megatron.core.distributed.fsdp.mcore_fsdp_adapter", functools.partial(_refuse_fsdp, engine))
        hints.EXCLUDED_MODULES.update(f"megatron.core.{name}" for name in _PROCESS_LOCAL_MODULES)

    def release(self, module: Module) -> None:
        """Reset the parameter all-gather, so that every rank starts it again in the next forward pass.

        This includes ranks that have already run a forward pass to determine shapes.
        """
        with self.fit.tried():
            for group in [*module.bucket_groups, *module.expert_parallel_bucket_groups]:
                if group.param_gather_handle is not None:
                    group.param_gather_handle.wait()
                group.param_gather_handle = None
                group.param_gather_dispatched = False

    def loss_scale(self, root: Module) -> torch.Tensor | float | None:
        if not root.config.fp16:
            return None
        scale_loss = root.config.grad_scale_func
        return None if scale_loss is None else scale_loss(1.0)

    def scratch(self, module: Module) -> Iterator[torch.Tensor]:
        with self.fit.tried():
            for buffer in [*module.buffers, *module.expert_parallel_buffers]:
                yield from (data for data in (buffer.grad_data, buffer.param_data) if data is not None)

    def inner(self, root: Module) -> Module:
        return root.module

    def replay_layers(self, root: Module) -> Iterator[Module]:
        return (module for module in root.modules() if self.stand_in_for(module) is not None)

    def stand_in_for(self, module: Module) -> Module | None:
        if type(module) in _TORCH_LAYERS:
            return module

        parameters = (parameter for parameter in module._parameters.values() if type(parameter) is torch.nn.Parameter)
        matrix = next((parameter for parameter in parameters if parameter.dim() == 2), None)
        if matrix is None:
            return None

        class_name = type(module).__name__
        if class_name == "VocabParallelEmbedding":
            return torch.nn.Embedding.from_pretrained(matrix.detach(), freeze=not matrix.requires_grad)
        if any(fragment in class_name for fragment in _MATMUL_LAYER_NAMES):
            return LinearProduct(matrix)
        return None

    def _register_extra_state(self, engine: Engine, module: ModuleType) -> None:
        """Add Megatron's RNG states and MoE losses to the training state once the RNG tracker is initialized."""
        original = module.initialize_rng_tracker

        @patches.replacing(table.MEGATRON, module, "initialize_rng_tracker")
        def initialize_rng_tracker(*args: object, **kwargs: object) -> object:
            self.keep(engine, _RNG_STATE_NAME, _RngTrackerState(module, self.fit))
            self.keep(engine, "Megatron's losses of the experts", _ExpertLosses(self.fit))
            return original(*args, **kwargs)


class LinearProduct(torch.nn.Linear):  # type: ignore[misc]
    """A replay substitute for a parallel linear layer, which computes only this rank's matrix multiplication."""

    def __init__(self, weight: torch.Tensor) -> None:
        torch.nn.Module.__init__(self)  # Linear.__init__ would draw random numbers for a new weight
        self.weight = torch.nn.Parameter(weight.detach(), requires_grad=weight.requires_grad)

    def forward(self, input_: torch.Tensor) -> torch.Tensor:
        return torch.matmul(input_, self.weight.t())


def _patch_optimizer_steps(engine: Engine, compatibility: AdapterCompatibility, module: ModuleType) -> None:
    for cls in (module.MixedPrecisionOptimizer, module.ChainedOptimizer):
        patches.wrap(table.MEGATRON, cls, "step", functools.partial(_wrap_step, engine, compatibility))


def _wrap_step(
    engine: Engine, compatibility: AdapterCompatibility, original: Callable[..., object]
) -> Callable[..., object]:
    """Wrap a Megatron optimizer's ``step`` so that it counts even if an overflow skips the torch optimizer."""

    def step(self: object, *args: object, **kwargs: object) -> object:
        attempts_before = engine.attempts
        if not attempts_before and engine.is_protected and any(map(_has_opaque_fp8_parameters, engine.roots)):
            engine.refuse(
                "the FP8 parameters of this version of Transformer Engine cannot be captured;"
                " upgrade it, or remove --fp8-param-gather"
            )
        result = original(self, *args, **kwargs)

        torch_optimizers = []
        with compatibility.tried():
            wrappers = getattr(self, "chained_optimizers", [self])
            torch_optimizers = [wrapper.optimizer for wrapper in wrappers if wrapper.optimizer is not None]
        if torch_optimizers and engine.attempts == attempts_before and engine.outside():
            engine.attempted(torch_optimizers[0])
        return result

    return step


def _has_opaque_fp8_parameters(root: Module) -> bool:
    """Return whether the model stores its parameters in FP8, in a tensor class that does not expose its data."""
    if not getattr(getattr(root, "ddp_config", None), "fp8_param_gather", False):
        return False
    classes = set(map(type, root.parameters())) - {torch.nn.Parameter}
    return not all(hasattr(cls, "__tensor_flatten__") for cls in classes)


def _refuse_fsdp(engine: Engine, module: ModuleType) -> None:
    """Patch Megatron's FSDP classes to end protection when instantiated, because their state cannot be captured.

    Newer versions have several such classes, and use the old class name for a function.
    """
    candidates = (value for name, value in vars(module).items() if name.startswith("FullyShardedDataParallel"))
    classes = [value for value in candidates if isinstance(value, type)]
    if not classes:
        raise AttributeError(f"{module.__name__} has no class FullyShardedDataParallel")
    for cls in classes:
        patches.wrap(table.MEGATRON, cls, "__init__", functools.partial(_wrap_fsdp_init, engine))


def _wrap_fsdp_init(engine: Engine, original_init: Callable[..., object]) -> Callable[..., object]:
    def __init__(self: object, *args: object, **kwargs: object) -> None:
        engine.refuse(
            "the state of Megatron's own FSDP cannot be captured;"
            " use --use-distributed-optimizer without --use-megatron-fsdp"
        )
        original_init(self, *args, **kwargs)

    return __init__


class _RngTrackerState:
    """Captures and restores Megatron's RNG tracker, which holds state tensors, or generators with CUDA graphs."""

    def __init__(self, module: ModuleType, compatibility: AdapterCompatibility) -> None:
        self._module = module
        self._compatibility = compatibility

    def state_dict(self) -> dict[str, torch.Tensor]:
        with self._compatibility.tried():
            rngs = self._module.get_cuda_rng_tracker().get_states()
            return {name: rng.get_state() if isinstance(rng, torch.Generator) else rng for name, rng in rngs.items()}
        return {}

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        with self._compatibility.tried():
            tracker = self._module.get_cuda_rng_tracker()
            rngs = tracker.get_states()
            for name, value in state.items():
                if isinstance(rngs.get(name), torch.Generator):
                    rngs[name].set_state(value)
                else:
                    rngs[name] = value
            tracker.set_states(rngs)


class _ExpertLosses:
    """Captures and restores the accumulated MoE load-balancing losses, by name.

    Older Megatron versions keep them in a dict. Newer versions use a tracker object, and the old accessor only returns
    a copy.
    """

    def __init__(self, compatibility: AdapterCompatibility) -> None:
        self._compatibility = compatibility

    def state_dict(self) -> dict[str, torch.Tensor]:
        with self._compatibility.tried():
            if (moe_logging := sys.modules.get(f"{_MOE_PACKAGE}.moe_logging")) is not None:
                return {name: entry.values for name, entry in moe_logging.get_moe_metrics_tracker().metrics.items()}
            if (moe_utils := sys.modules.get(f"{_MOE_PACKAGE}.moe_utils")) is not None:
                return {name: entry["values"] for name, entry in moe_utils.get_moe_layer_wise_logging_tracker().items()}
        return {}

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        with self._compatibility.tried():
            for name, values in state.items():
                if (moe_logging := sys.modules.get(f"{_MOE_PACKAGE}.moe_logging")) is not None:
                    entries = moe_logging.get_moe_metrics_tracker().metrics
                    entries.setdefault(name, moe_logging.MetricEntry(values)).values = values
                else:
                    tracker = sys.modules[f"{_MOE_PACKAGE}.moe_utils"].get_moe_layer_wise_logging_tracker()
                    tracker.setdefault(name, {})["values"] = values

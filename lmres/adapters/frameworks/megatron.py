"""Megatron Core: its schedules run the forwards and backwards, and its own DDP and optimizers do the rest of a step.

* Gradients are summed up in buffers beside the parameters, not in ``grad``. The program sets them to zero before each
  step, so they are not part of the state.
* Dropout in parallel layers has its own random generators.
* With float16, a step whose gradients overflow ends before torch's own step. It counts too.
* Forwards sum up the losses that balance the experts, until the program logs them.
* Replay computes the products, look-ups and normalizations of this rank's layers, with generated weights. Megatron's
  own forwards are not called: they communicate, draw from its generators, and write to its global buffers and its sums
  of gradients.
"""

import functools
import sys
from collections.abc import Callable, Iterator, Mapping
from types import ModuleType
from typing import ClassVar

import torch
from torch.nn import Module

from lmres.adapters.interpose import patches, table
from lmres.adapters.program import route
from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.fit import Fit
from lmres.adapters.spi.framework import Counters, Framework, Running
from lmres.adapters.variables import names
from lmres.adapters.variables.scopes import leave_out

_EXPERTS = "megatron.core.transformer.moe"
_PRODUCTS = ("Linear", "Router")
"""Parts of the names of layers that multiply by a matrix. Megatron and Transformer Engine have no common base class."""
_OF_TORCH = (torch.nn.Embedding, torch.nn.LayerNorm, torch.nn.RMSNorm)
_OF_ONE_PROCESS = ("distributed", "timers", "dist_checkpointing", "process_groups_config")


class Megatron(Framework):
    name = "megatron"
    packages: ClassVar = {"megatron.core": "megatron-core"}
    versions = ("0.16", "0.21")
    cost = "exactness"

    def manages(self, module: Module) -> bool:
        return "bucket_groups" in vars(module)

    def install(self, engine: Engine, forwards: Forwards) -> None:
        def schedules(module: ModuleType) -> None:
            found = (each for name, each in vars(module).items() if name.startswith("forward_backward_"))
            route.WITHIN_A_STEP.update(each.__code__ for each in found)

        after = functools.partial(self.after_import, engine)
        after("megatron.core", leave_out)
        after("megatron.core.tensor_parallel.random", functools.partial(self._keep_state, engine))
        after("megatron.core.optimizer.optimizer", functools.partial(_count_overflows, engine, self.fit))
        after("megatron.core.pipeline_parallel.schedules", schedules)
        after("megatron.core.distributed.fsdp.mcore_fsdp_adapter", functools.partial(_refuse_fsdp, engine))
        names.LEFT_OUT.update(f"megatron.core.{name}" for name in _OF_ONE_PROCESS)

    def release(self, module: Module) -> None:
        """Let the next forward gather the parameters on all ranks, also on those that have made one for its shapes."""
        with self.fit.tried():
            for group in [*module.bucket_groups, *module.expert_parallel_bucket_groups]:
                if group.param_gather_handle is not None:
                    group.param_gather_handle.wait()
                group.param_gather_handle = None
                group.param_gather_dispatched = False

    def move_to(self, step: int, running: Running) -> Counters:
        """Megatron-LM steps its schedule by the samples of a batch, other programs by one."""
        calculator = sys.modules.get("megatron.core.num_microbatches_calculator")
        sizes = getattr(calculator, "_GLOBAL_NUM_MICROBATCHES_CALCULATOR", None)
        size = sizes.get_current_global_batch_size() if sizes is not None else 1
        for each in (value for _, variables in running for value in variables.values()):
            if type(each).__name__ == "OptimizerParamScheduler":
                each.num_steps = step * size
        return Counters(lost="the position of Megatron's schedule was computed from the step")

    def loss_scale(self, root: Module) -> torch.Tensor | float | None:
        scaled = root.config.grad_scale_func if root.config.fp16 else None
        return None if scaled is None else scaled(1.0)

    def scratch(self, module: Module) -> Iterator[torch.Tensor]:
        with self.fit.tried():
            for buffer in [*module.buffers, *module.expert_parallel_buffers]:
                yield from (data for data in (buffer.grad_data, buffer.param_data) if data is not None)

    def inner(self, root: Module) -> Module:
        return root.module

    def replay_layers(self, root: Module) -> Iterator[Module]:
        return (each for each in root.modules() if self.stand_in_for(each) is not None)

    def stand_in_for(self, module: Module) -> Module | None:
        if type(module) in _OF_TORCH:
            return module
        plain = (each for each in module._parameters.values() if type(each) is torch.nn.Parameter)
        matrix = next((each for each in plain if each.dim() == 2), None)
        name = type(module).__name__
        if matrix is not None and name == "VocabParallelEmbedding":
            return torch.nn.Embedding.from_pretrained(matrix.detach(), freeze=not matrix.requires_grad)
        if matrix is not None and any(part in name for part in _PRODUCTS):
            return LinearProduct(matrix)
        return None

    def _keep_state(self, engine: Engine, module: ModuleType) -> None:
        original = module.initialize_rng_tracker

        @patches.replacing(table.MEGATRON, module, "initialize_rng_tracker")
        def initialize_rng_tracker(*args: object, **kwargs: object) -> object:
            self.keep(engine, "Megatron's random generators", _Generators(module, self.fit))
            self.keep(engine, "Megatron's losses of the experts", _ExpertLosses(self.fit))
            return original(*args, **kwargs)


class LinearProduct(torch.nn.Linear):  # type: ignore[misc]
    """The product that a parallel linear layer computes on this rank."""

    def __init__(self, weight: torch.Tensor) -> None:
        torch.nn.Module.__init__(self)  # Linear would draw a weight
        self.weight = torch.nn.Parameter(weight.detach(), requires_grad=weight.requires_grad)

    def forward(self, input_: torch.Tensor) -> torch.Tensor:
        return torch.matmul(input_, self.weight.t())


def _count_overflows(engine: Engine, fit: Fit, module: ModuleType) -> None:
    for kind in (module.MixedPrecisionOptimizer, module.ChainedOptimizer):
        patches.wrap(table.MEGATRON, kind, "step", functools.partial(_counted, engine, fit))


def _counted(engine: Engine, fit: Fit, original: Callable[..., object]) -> Callable[..., object]:
    def step(self: object, *args: object, **kwargs: object) -> object:
        attempts = engine.attempts
        result = original(self, *args, **kwargs)
        inner = []
        with fit.tried():
            parts = getattr(self, "chained_optimizers", [self])
            inner = [each.optimizer for each in parts if each.optimizer is not None]
        if inner and engine.attempts == attempts and engine.outside():
            engine.attempted(inner[0])
        return result

    return step


def _refuse_fsdp(engine: Engine, module: ModuleType) -> None:
    """Newer versions have several classes, and a function with the name of the old one."""
    named = (each for name, each in vars(module).items() if name.startswith("FullyShardedDataParallel"))
    kinds = [each for each in named if isinstance(each, type)]
    if not kinds:
        raise AttributeError(f"{module.__name__} has no class FullyShardedDataParallel")
    for kind in kinds:
        patches.wrap(table.MEGATRON, kind, "__init__", functools.partial(_refusing, engine))


def _refusing(engine: Engine, create: Callable[..., object]) -> Callable[..., object]:
    def __init__(self: object, *args: object, **kwargs: object) -> None:
        engine.refuse("the state of Megatron's own FSDP cannot be captured")
        create(self, *args, **kwargs)

    return __init__


class _Generators:
    """Megatron's random generators: a tensor with the state of each, or the generator itself for CUDA graphs."""

    def __init__(self, module: ModuleType, fit: Fit) -> None:
        self._module = module
        self._fit = fit

    def state_dict(self) -> dict[str, torch.Tensor]:
        with self._fit.tried():
            held = self._module.get_cuda_rng_tracker().get_states()
            return {name: h.get_state() if isinstance(h, torch.Generator) else h for name, h in held.items()}
        return {}

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        with self._fit.tried():
            tracker = self._module.get_cuda_rng_tracker()
            held = tracker.get_states()
            for name, value in state.items():
                if isinstance(held.get(name), torch.Generator):
                    held[name].set_state(value)
                else:
                    held[name] = value
            tracker.set_states(held)


class _ExpertLosses:
    """The sums of the losses that balance the experts, by name. Older versions keep them in a dictionary. Newer ones
    have a tracker, and the old function returns a copy."""

    def __init__(self, fit: Fit) -> None:
        self._fit = fit

    def state_dict(self) -> dict[str, torch.Tensor]:
        with self._fit.tried():
            if (tracking := sys.modules.get(f"{_EXPERTS}.moe_logging")) is not None:
                return {name: each.values for name, each in tracking.get_moe_metrics_tracker().metrics.items()}
            if (old := sys.modules.get(f"{_EXPERTS}.moe_utils")) is not None:
                return {name: each["values"] for name, each in old.get_moe_layer_wise_logging_tracker().items()}
        return {}

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        with self._fit.tried():
            for name, values in state.items():
                if (tracking := sys.modules.get(f"{_EXPERTS}.moe_logging")) is not None:
                    entries = tracking.get_moe_metrics_tracker().metrics
                    entries.setdefault(name, tracking.MetricEntry(values)).values = values
                else:
                    held = sys.modules[f"{_EXPERTS}.moe_utils"].get_moe_layer_wise_logging_tracker()
                    held.setdefault(name, {})["values"] = values

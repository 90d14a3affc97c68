"""Support for DeepSpeed, whose engine runs the backward pass and the optimizer step.

A call to ``DeepSpeedEngine.step`` at a gradient accumulation boundary counts as one step, even if DeepSpeed splits it
into several optimizer calls.

With bf16 and fp16, the optimizer holds float32 master parameters, which are also captured.

With ZeRO stage 3, a parameter may be partitioned or gathered between steps, and its storage can change at any time. The
adapter therefore captures this rank's partition (``ds_tensor``). The optimizer's parameter groups are only populated
during a step, so the adapter populates them while a snapshot is taken. Replay gathers nothing, and generates
parameters with the full shapes instead.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterable, Iterator
from types import ModuleType
from typing import Any, ClassVar

import torch
from torch.nn import Module

from lmres.adapters.interpose import patches, table
from lmres.adapters.spi import hints
from lmres.adapters.spi.compatibility import AdapterCompatibility, require_parameters
from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.forms import TensorSpec
from lmres.adapters.spi.framework import Framework, shield
from lmres.adapters.spi.layers import PlainLinear

_ENGINE_MODULE = "deepspeed.runtime.engine"
_PIPELINE_MODULE = "deepspeed.runtime.pipe.module"
_CPU_ADAM_MODULE = "deepspeed.ops.adam.cpu_adam"
_PROCESS_LOCAL_MODULES = (
    "runtime.zero",
    "runtime.config",
    "runtime.swap_tensor",
    "utils",
    "monitor",
    "profiling",
    "comm",
)
_ZERO_STATE_ATTRIBUTES = ("loss_scaler", "overflow", "_global_grad_norm", "optimizer")
"""The attributes in which ZeRO optimizers keep state between steps, apart from their parameters."""


class DeepSpeed(Framework):
    """The framework adapter for DeepSpeed."""

    name = "deepspeed"
    packages: ClassVar = {"deepspeed": "deepspeed"}
    versions = ("0.18", "0.20")
    cost = "exactness"
    added_attributes = (
        *("ds_id", "ds_grads_remaining", "ds_recompute_parameters", "ds_model_granularity", "ds_external_parameters"),
        *("pre_bwd_fn", "post_bwd_fn", "applied_pre_backward_ref_cnt", "_original_parameters", "_external_params"),
        "all_parameters",
    )
    parallel_packages = ("deepspeed",)
    sharded_by: ClassVar = {"DeepSpeedEngine": "DeepSpeed", "PipelineEngine": "DeepSpeed"}
    flattened_by: ClassVar = {"DeepSpeedEngine": "DeepSpeed's ZeRO 3"}

    def manages(self, module: Module) -> bool:
        return hasattr(type(module), "zero_optimization_stage")

    def install(self, engine: Engine, forwards: Forwards) -> None:
        powers = _AdamBetaPowers(engine.optimizers, self.fit)

        def patch_optimizer_setup(module: ModuleType) -> None:
            shield(engine, module.DeepSpeedEngine, "_configure_optimizer")  # may step the optimizer

        def patch_step(module: ModuleType) -> None:
            _patch_engine_step(engine, self.fit, module.DeepSpeedEngine)

        def limit_zero_state(module: ModuleType) -> None:
            hints.WALKED_ATTRIBUTES[module.ZeROOptimizer] = _ZERO_STATE_ATTRIBUTES

        def register_pipeline(module: ModuleType) -> None:
            hints.INTRA_STEP_FUNCTIONS.add(module.PipelineEngine._exec_schedule.__code__)

        def patch_cpu_adam(module: ModuleType) -> None:
            powers.patch_optimizer(module.DeepSpeedCPUAdam, lambda: self.keep(engine, _CPU_ADAM_MODULE, powers))

        self.after_import(engine, _ENGINE_MODULE, patch_optimizer_setup)
        self.after_import(engine, _ENGINE_MODULE, patch_step)
        self.after_import(engine, "deepspeed.runtime.base_optimizer", limit_zero_state)
        self.after_import(engine, "deepspeed.runtime.pipe.engine", register_pipeline)
        self.after_import(engine, _CPU_ADAM_MODULE, patch_cpu_adam)
        hints.EXCLUDED_MODULES.update(f"deepspeed.{name}" for name in _PROCESS_LOCAL_MODULES)

    def shards(self, module: Module) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        for parameter in module.parameters():
            if hasattr(parameter, "ds_tensor"):
                yield parameter, parameter.ds_tensor

    def release(self, module: Module) -> None:
        """Partition all gathered parameters, so that the next forward pass gathers them again.

        Also invalidate the prefetch trace, because other ranks have not run the forward passes that it recorded.
        """
        with self.fit.tried():
            if hasattr(module.optimizer, "_partition_all_parameters"):
                coordinator = module.optimizer.parameter_offload.get_param_coordinator()
                if not coordinator.is_invalid_trace():
                    coordinator._invalidate_trace()
                module.optimizer._partition_all_parameters()

    def loss_scale(self, root: Module) -> float | None:
        if root.fp16_enabled():
            return getattr(root.optimizer, "loss_scale", None)
        return None

    def steps_made(self, module: Module) -> int | None:
        with self.fit.tried():
            return int(module.global_steps)
        return None

    @contextlib.contextmanager
    def shown(self, module: Module) -> Iterator[None]:
        """Temporarily populate a ZeRO-3 optimizer's parameter groups with its float32 master parameters."""
        optimizer = module.optimizer
        is_hidden = False
        if hasattr(optimizer, "_set_fp32_optimizer_param_groups"):
            is_hidden = not any(group["params"] for group in optimizer.optimizer.param_groups)
        if is_hidden:
            optimizer._set_fp32_optimizer_param_groups()
        try:
            yield
        finally:
            if is_hidden:
                optimizer._clear_fp32_optimizer_param_groups()

    def inner(self, root: Module) -> Module:
        return root.module

    def is_layer_list(self, module: Module) -> bool:
        return isinstance(module, getattr(sys.modules.get(_PIPELINE_MODULE), "PipelineModule", ()))

    def plain_layer_class(self, module: Module) -> type[Module] | None:
        is_partitioned_linear = type(module) is torch.nn.Linear and "ds_id" in vars(module)
        return PlainLinear if is_partitioned_linear else None

    def gathered_forms(self, module: Module) -> Iterator[tuple[Module, str, TensorSpec]]:
        """Yield the owner, name and full spec of each parameter, if ZeRO is enabled.

        Stages 1 and 2 partition only the optimizer, and gather the parameters after its step. Their ranks are not
        replicas either, so they too can only be compared with generated parameters.
        """
        if not module.zero_optimization_stage():
            return
        for owner in module.modules():
            for name, parameter in owner.named_parameters(recurse=False):
                shape = tuple(getattr(parameter, "ds_shape", parameter.shape))
                yield owner, name, TensorSpec(shape, parameter.dtype, module.device, parameter.is_floating_point())


def _unsupported_reason(engine: Any) -> str:
    """Return why a DeepSpeed engine's state cannot be captured, or an empty string if it can."""
    if any(getattr(engine.optimizer, name, False) for name in ("swap_optimizer", "params_in_nvme_and_cpu")):
        return (
            "DeepSpeed keeps part of the training state on disk (NVMe offload), where it cannot be captured;"
            ' set the device of offload_optimizer and offload_param to "cpu"'
        )

    config = engine._config.zero_config
    async_features = {
        "zenflow": getattr(config, "zenflow", None),  # not every version has these options
        "reflow": getattr(config, "reflow", None),
        "offload_optimizer.super_offload": getattr(getattr(config, "offload_optimizer", None), "super_offload", None),
    }
    for name, is_enabled in async_features.items():
        if is_enabled:
            return (
                "DeepSpeed changes the state in the background, so the state cannot be captured;"
                f" remove zero_optimization.{name} from its configuration"
            )
    return ""


def _patch_engine_step(engine: Engine, compatibility: AdapterCompatibility, engine_class: Any) -> None:
    """Patch ``DeepSpeedEngine.step`` to report exactly one step at each gradient accumulation boundary."""
    original_step = require_parameters(engine_class.step, "lr_kwargs")

    @patches.replacing(table.DEEPSPEED, engine_class, "step")
    def counted(self: Any, lr_kwargs: object = None, *args: object, **kwargs: object) -> object:
        if not engine.outside():
            return original_step(self, lr_kwargs, *args, **kwargs)

        with compatibility.tried():
            if engine.is_protected and (problem := _unsupported_reason(self)):
                engine.refuse(problem)

        is_boundary = None  # stays None if this version of DeepSpeed cannot be inspected
        optimizer = None
        with compatibility.tried():
            optimizer = self.optimizer
            while not isinstance(optimizer, torch.optim.Optimizer) and hasattr(optimizer, "optimizer"):
                optimizer = optimizer.optimizer
            # In newer versions a program may call ``step`` only at the end of an accumulation.
            is_managed = getattr(self, "managed_gradient_accumulation", None)
            is_boundary = self.is_gradient_accumulation_boundary() or (is_managed is not None and not is_managed())
        if is_boundary is None:
            return original_step(self, lr_kwargs, *args, **kwargs)

        if is_boundary:
            engine.before_step(counted=optimizer)
        with engine.ours:
            result = original_step(self, lr_kwargs, *args, **kwargs)
        if is_boundary:
            engine.attempted(optimizer)
        return result


class _AdamBetaPowers:
    """Captures and restores the powers of Adam's betas, which ``DeepSpeedCPUAdam`` keeps in C++.

    The optimizer updates the powers by one multiplication per step, so their rounding depends on the step at which it
    started. They are restored by rerunning the same sequence of steps on dummy tensors.
    """

    def __init__(self, optimizers: Iterable[torch.optim.Optimizer], compatibility: AdapterCompatibility) -> None:
        self._optimizers = optimizers
        self._compatibility = compatibility
        self._step_ranges: dict[int, tuple[int, int]] = {}
        """The first and last step of each optimizer's current run of consecutive steps, by optimizer id."""

    def patch_optimizer(self, adam_class: Any, on_created: Callable[[], None]) -> None:
        """Patch the optimizer class to track its step numbers, and to call ``on_created`` for each new instance."""
        original_init = adam_class.__init__
        original_step = adam_class.step

        @patches.replacing(table.DEEPSPEED, adam_class, "__init__")
        def __init__(adam: torch.optim.Optimizer, *args: object, **kwargs: object) -> None:
            original_init(adam, *args, **kwargs)
            on_created()

        @patches.replacing(table.DEEPSPEED, adam_class, "step")
        def counted(adam: torch.optim.Optimizer, *args: object, **kwargs: object) -> object:
            result = original_step(adam, *args, **kwargs)
            with self._compatibility.tried():
                current = max((state["step"] for state in adam.state.values()), default=0)
                first, last = self._step_ranges.get(adam.opt_id, (1, 0))
                if current not in (last, last + 1):
                    first = current
                self._step_ranges[adam.opt_id] = first, current
            return result

    def state_dict(self) -> dict[str, object]:
        return {"steps": [[opt_id, *steps] for opt_id, steps in self._step_ranges.items()]}

    def load_state_dict(self, state: dict[str, list[list[int]]]) -> None:
        self._step_ranges = {opt_id: (first, last) for opt_id, first, last in state["steps"]}
        for adam in self._optimizers:
            if not hasattr(adam, "ds_opt_adam"):
                continue
            with self._compatibility.tried():
                first, last = self._step_ranges.get(adam.opt_id, (1, 0))
                for step in (last + 2, *range(first, last + 1)):  # a gap in the step numbers resets the powers
                    for group in adam.param_groups:
                        settings = [group[name] for name in ("eps", "weight_decay", "bias_correction")]
                        zeros = [torch.zeros(1) for _ in range(4)]  # dummy tensors, so only the powers change
                        adam.ds_opt_adam.adam_update(adam.opt_id, step, group["lr"], *group["betas"], *settings, *zeros)

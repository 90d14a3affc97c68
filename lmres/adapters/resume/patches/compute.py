"""Patch forwards, backwards and gradient clipping."""

from __future__ import annotations

import functools
import sys
import threading
import weakref
from types import SimpleNamespace
from typing import Any

import torch
from torch.compiler import is_compiling

from lmres.adapters.resume.interfaces import ComputeEngine
from lmres.adapters.resume.patches import losses, used_forwards
from lmres.adapters.resume.patches.caught_errors import CaughtErrors
from lmres.adapters.resume.patches.fake_outputs import FakeOutputs, free_graph, with_stale_graph
from lmres.adapters.resume.patches.gradients import Gradients
from lmres.adapters.resume.patches.steps import InnerStep
from lmres.adapters.resume.patches.stock import copies_of
from lmres.adapters.resume.patches.wrap import layer, shield, stand_in
from lmres.adapters.runtime import graphs
from lmres.adapters.runtime.import_watch import when_imported


def install(engine: ComputeEngine, inner_step: InnerStep) -> ForwardPatch:
    errors = CaughtErrors(engine)
    _backwards(engine, errors, inner_step)
    _finalizations(engine)
    _clipping(engine)
    losses.install(engine)
    return ForwardPatch(engine, errors)


# -- forwards ----------------------------------------------------------------------------------------------------------


class ForwardPatch:
    """Patches the forwards of the modules that the program calls, not of the modules inside them."""

    def __init__(self, engine: ComputeEngine, errors: CaughtErrors) -> None:
        base = torch.nn.Module
        original = base.__call__
        outputs = self._outputs = FakeOutputs(engine, original)
        # A forward under torch.func or a tracer is never skipped.
        transformed, traced = torch._C._functorch.peek_interpreter_stack, torch._C._get_tracing_state
        main = threading.get_ident()
        self._engine = engine
        self._within = False
        self._trained: dict[int, tuple[weakref.ref[Any], weakref.ref[Any]]] = {}
        """Modules whose forwards are skipped, each with one of its parameters that is trained."""
        engine.hooks.ended.append(self._trained.clear)

        def __call__(module: Any, *args: Any, **kwargs: Any) -> Any:
            if is_compiling() or engine.inside or threading.get_ident() != main or transformed() is not None:
                return original(module, *args, **kwargs)
            # A CUDA graph that is recorded on the way back is replayed in real steps, so nothing of it is skipped.
            if traced() is not None or (graphs.is_recording() and engine.is_returning):
                with engine.ours:
                    return original(module, *args, **kwargs)
            self.begin(module, args, kwargs)
            errors.begin()
            if engine.skipping:
                return outputs.of(module, args, kwargs)
            try:
                with engine.ours:
                    result = original(module, *args, **kwargs)
            except Exception as error:
                errors.note(error)
                raise
            if engine.phase == "real":
                outputs.learn(module, args, kwargs, result)
            self.end(module, result)
            return result

        base.__call__ = layer(original, __call__)

    def begin(self, module: Any, args: Any, kwargs: Any) -> None:
        """Tell the engine that a training forward begins."""
        if self._within or not torch.is_grad_enabled():
            return
        # The wrapper of a training model may itself be in evaluation mode.
        trains = module.training or self._engine.evaluation_counts or any(part.training for part in module.children())
        if trains and (module._modules or module._parameters) and self._has_trained(module):
            self._engine.forward(module, (args, kwargs))

    def _has_trained(self, module: Any) -> bool:
        if not self._engine.is_far:
            return any(map(_is_trained, module.parameters()))
        known = self._trained.get(id(module))
        if known is not None and known[0]() is module and getattr(known[1](), "requires_grad", False):
            return True
        found = next(filter(_is_trained, module.parameters()), None)
        if found is not None:
            self._trained[id(module)] = weakref.ref(module), weakref.ref(found)
        return found is not None

    def end(self, module: Any, result: Any) -> None:
        if torch.is_grad_enabled():
            used_forwards.note(self._engine, module, result)

    def skipped(self, module: Any) -> None:
        """Leave a skipped module as its framework would."""
        self._outputs.skipped(module)

    def within(self, method: Any, *args: Any, **kwargs: Any) -> Any:
        """Run code of the program that belongs to the current forward: forwards inside it are not boundaries."""
        outer, self._within = self._within, True
        try:
            return method(*args, **kwargs)
        finally:
            self._within = outer


def _is_trained(parameter: Any) -> bool:
    """Programs also run a model without values, to count its operations or its memory."""
    return bool(parameter.requires_grad) and not parameter.is_meta and type(parameter).__name__ != "FakeTensor"


# -- backwards ---------------------------------------------------------------------------------------------------------


def _backwards(engine: ComputeEngine, errors: CaughtErrors, inner_step: InnerStep) -> None:
    """Patch the functions that run a backward.

    Optimizers may step during a backward, in hooks. Then that backward counts as the step. A program without optimizers
    changes its parameters itself, so each backward counts as a step, except one that creates a graph.
    """
    gradients = Gradients(engine)
    main = threading.get_ident()
    inner: dict[Any, Any] = {}

    def backwards(original: Any, fake: Any, is_look: bool) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            if is_compiling() or engine.inside or threading.get_ident() != main:
                return original(*args, **kwargs)
            is_skipped = engine.skipping and not graphs.is_recording()
            if is_skipped and not inner and engine.optimizers:  # no step is hidden in a backward
                errors.begin()
                return fake(*args, **kwargs)
            caller = sys._getframe(1)
            site = caller.f_code, caller.f_lineno
            errors.begin()
            if is_skipped:
                result, stepped = fake(*args, **kwargs), inner.get(site)
            else:
                if site in inner:
                    engine.before_step()
                inner_step.optimizer = None
                try:
                    with engine.ours:
                        result = original(*args, **kwargs)
                except Exception as error:
                    errors.note(error)
                    raise
                if engine.phase == "real" and not is_look:
                    with engine.ours:
                        gradients.learn()
                stepped = inner_step.optimizer
                if stepped is not None:
                    inner[site] = stepped
            if stepped is not None or not (engine.optimizers or kwargs.get("create_graph")):
                engine.before_step()
                engine.attempted(stepped)
            return result

        return layer(original, call)

    def no_backward(
        tensors: Any = (), gradient: Any = None, retain_graph: bool | None = None, *args: Any, **kwargs: Any
    ) -> None:
        """Free the graph as a real backward does. The program's loss would keep tensors of the size of the logits."""
        creates_graph = args[0] if args else kwargs.get("create_graph")
        if not (creates_graph if retain_graph is None else retain_graph):
            free_graph(engine, tensors)

    def no_gradients(outputs: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        no_backward(outputs, *args, **kwargs)
        zeros = (torch.zeros_like(i, requires_grad=False) for i in ([inputs] if torch.is_tensor(inputs) else inputs))
        return tuple(with_stale_graph(engine, each) for each in zeros)

    for owner in (torch.Tensor, torch.autograd):
        owner.backward = backwards(owner.backward, no_backward, is_look=False)
    torch.autograd.grad = backwards(torch.autograd.grad, no_gradients, is_look=True)


def _finalizations(engine: ComputeEngine) -> None:
    """Skip the call with which a program may end a backward of DDP or FSDP2 itself, in versions that have it."""

    def finalized(module: Any, *, async_op: bool = False, **settings: Any) -> Any:
        return SimpleNamespace(wait=_nothing) if async_op else None

    stand_in(engine, torch.nn.parallel.DistributedDataParallel, "finalize_backward", finalized)
    when_imported(
        "torch.distributed.fsdp",
        lambda module: stand_in(engine, module.FSDPModule, "finalize_backward", finalized),
        "FSDP2's finalize_backward is not skipped on the way back",
    )


def _nothing(*args: Any, **kwargs: Any) -> None:
    return None


# -- clipping ----------------------------------------------------------------------------------------------------------


def _clipping(engine: ComputeEngine) -> None:
    @functools.lru_cache(maxsize=1)
    def plain_zeros(roots: int) -> Any:
        """Return what makes zeros, if these models have only plain parameters on the CPU. A look at one is slow."""
        parameters = (each for root in engine.roots for each in root.parameters())
        is_plain = all(type(each) is torch.nn.Parameter and each.is_cpu for each in parameters)
        return copies_of(torch.zeros((), device="cpu")) if is_plain and not torch.cuda.is_initialized() else None

    def zero(parameters: Any, *args: Any, **kwargs: Any) -> Any:
        """Return a zero norm like the real one, which is replicated if the parameters are sharded."""
        if engine.is_far and (plain := plain_zeros(engine.roots.count)) is not None:
            return plain()
        first = parameters if torch.is_tensor(parameters) else next(iter(parameters), None)
        mesh = getattr(first, "device_mesh", None)
        if first is None or mesh is None:
            return torch.zeros((), device=first.device if first is not None else None)
        from torch.distributed.tensor import DTensor, Replicate

        local = torch.zeros((), device=first.to_local().device)
        return DTensor.from_local(local, mesh, [Replicate()] * mesh.ndim, run_check=False)

    for owner in (torch.nn.utils, torch.nn.utils.clip_grad):
        stand_in(engine, owner, "clip_grad_norm_", zero)
        stand_in(engine, owner, "get_total_norm", zero)
        stand_in(engine, owner, "clip_grad_value_", _nothing)
        stand_in(engine, owner, "clip_grads_with_norm_", _nothing)
    # It makes a step that changes nothing, while the program loads a checkpoint.
    when_imported(
        "torch.distributed.checkpoint.state_dict",
        lambda module: shield(engine, module, "_init_optim_state"),
        "loading a checkpoint may count as a step",
    )

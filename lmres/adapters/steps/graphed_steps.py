"""Report the forwards, backward passes and optimizer steps in a CUDA graph to the engine, at each replay.

Nothing is computed while a graph is recorded, so the engine hands its events to ``GraphedSteps`` instead of handling
them. Each replay then repeats them. The forwards and the announcement of an update come before the launch, so that a
snapshot is complete before the graph changes the parameters. The backward passes and the steps come after the launch,
when the losses can be read.

A replay inside a forward, a backward pass or an optimizer step reports nothing, because the enclosing call does.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence

import torch

from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.runtime.cuda_graphs import Recording
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.listeners import ForwardArguments, StepListener

_OptimizerRef = Callable[[], torch.optim.Optimizer | None]


class GraphedSteps:
    """Attaches the engine's events to the graph that is being recorded.

    A graph refers weakly to models and optimizers, which may in turn hold the graph. It does keep the losses and the
    first forward's arguments, so that no later kernel of the graph reuses their memory.
    """

    def __init__(self, engine: StepEngine) -> None:
        self._engine = engine
        self._module_ids: set[int] = set()
        self._without_gradient: list[torch.Tensor] | None = None
        """The parameters that had no gradient at the first recorded backward pass, or None before that pass."""

    def install(self) -> None:
        cuda_graphs.before_recording.append(self._before_recording)
        cuda_graphs.after_recording.append(self._after_recording)

    @property
    def _listeners(self) -> Sequence[StepListener]:
        return self._engine.listeners.all if self._engine.is_protected else ()

    @property
    def _recording(self) -> Recording:
        assert cuda_graphs.recording is not None
        return cuda_graphs.recording

    def record_forward(self, module: torch.nn.Module | None, arguments: ForwardArguments) -> None:
        """Repeat a training forward before each replay. Only a model's first forward in the graph matters."""
        if module is None or id(module) in self._module_ids:
            return
        args, kwargs = ((), {}) if self._module_ids else arguments
        kept = [_without_history(value) for value in args], {key: _without_history(kwargs[key]) for key in kwargs}
        self._module_ids.add(id(module))
        module_ref = weakref.ref(module)
        self._recording.before_replay.append(self._if_outside(lambda: self._engine.on_forward(module_ref(), kept)))

    def record_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None:
        """Repeat a backward pass after each replay, with the scalars among the tensors from which it starts."""
        engine = self._engine
        if accumulates_grad and self._without_gradient is None:
            parameters = engine.objects.parameters(engine.objects.modules())
            self._without_gradient = [tensor for tensor in parameters if tensor.is_leaf and tensor.grad is None]
            self._recording.before_replay.append(self._if_outside(engine.infer_forward))
            for listener in self._listeners:
                listener.on_recorded_backward()

        losses = [tensor.detach() for tensor in tensors if isinstance(tensor, torch.Tensor) and tensor.numel() == 1]
        on_backward = functools.partial(engine.on_backward, losses, accumulates_grad=accumulates_grad)
        self._recording.after_replay.append(self._if_outside(on_backward))

    def record_update(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Announce an update of the parameters before each replay."""
        optimizer_ref = _weak_or_none(optimizer)
        self._recording.before_replay.append(self._if_outside(lambda: self._engine.before_step(optimizer_ref())))

    def record_step(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Count an optimizer step after each replay. In a skipped step, the whole replay is omitted."""
        engine = self._engine
        optimizer_ref = _weak_or_none(optimizer)
        self._recording.after_replay.append(self._if_outside(lambda: engine.attempted(optimizer_ref())))
        self._recording.is_skipped = lambda: engine.outside() and engine.is_skipped(optimizer_ref())

    def _if_outside(self, event: Callable[[], object]) -> Callable[[], object]:
        engine = self._engine
        return lambda: engine.outside() and event()

    def _before_recording(self) -> None:
        engine = self._engine
        if engine.outside():
            if engine.resumer is not None:
                engine.resumer.before_recording()
            for listener in self._listeners:
                listener.before_recording()
        engine.set_graph_listener(self)

    def _after_recording(self, recording: Recording | None) -> None:
        engine = self._engine
        engine.set_graph_listener(None)
        if recording is not None:
            recording.step = engine.steps
            for parameter in self._without_gradient or ():
                if parameter.grad is not None:
                    recording.gradients[id(parameter)] = weakref.ref(parameter.grad)
        self._module_ids = set()
        self._without_gradient = None
        for listener in self._listeners:
            listener.after_recording()


def _weak_or_none(optimizer: torch.optim.Optimizer | None) -> _OptimizerRef:
    if optimizer is None:
        return lambda: None
    return weakref.ref(optimizer)


def _without_history(value: object) -> object:
    """Detach a tensor that has an autograd graph, which would otherwise outlive the recording."""
    if isinstance(value, torch.Tensor) and value.grad_fn is not None:
        return value.detach()
    return value

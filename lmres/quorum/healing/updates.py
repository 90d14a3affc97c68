"""Keep the parameters of a newcomer equal to those of a replica that trains, from its gradients alone.

torch's optimizers change each parameter by itself. So the parameters and their optimizer state can be sent one after
another over several steps. From then on the newcomer needs only their gradients, and makes the same optimizer step.

The result is a prediction: a program may change its parameters in other ways too. The meeting checks it.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, TypeAlias

import torch
from torch.optim import Optimizer
from torch.utils import _pytree as pytree

from lmres.quorum.collectives.reductions import local_part, sharded_like

EXTRA_SHARE = 0.25
"""How much larger than its gradients an update may be. Adam's state is complete after six steps then."""
PART_BYTES = 1 << 25
"""The newcomer steps as soon as it has so many bytes of gradients."""
_SLACK_BYTES = 1 << 20
_OF_WHOLE_MATRICES = (torch.optim.Adafactor, torch.optim.Muon)
_OF_SCALER = ("grad_scale", "found_inf")
"""Attributes that a gradient scaler sets for a fused optimizer."""

_Values: TypeAlias = dict[str, Any]
"""The settings of a parameter group, or the optimizer state of a parameter."""
_Place: TypeAlias = tuple[int, int]
"""The group of a parameter in its optimizer, and its position there."""


class OptimizerUpdate(NamedTuple):
    """One step of the optimizer with this number. ``added``: parameters that were not sent before, each with its
    optimizer state before this step. ``gradients``: those of all parameters that were sent. Tensors are local shards.
    """

    optimizer: int
    settings: list[_Values]
    of_scaler: _Values
    added: dict[_Place, tuple[torch.Tensor, _Values]]
    gradients: dict[_Place, torch.Tensor]


def is_repeatable(optimizer: Optimizer) -> bool:
    """Return whether this optimizer is known to change each local shard by itself."""
    if isinstance(optimizer, _OF_WHOLE_MATRICES) and any(hasattr(p, "to_local") for p in _trained(optimizer).values()):
        return False
    is_of_torch = inspect.unwrap(type(optimizer).step).__module__.startswith("torch.optim.")
    return is_of_torch and not isinstance(optimizer, (torch.optim.LBFGS, torch.optim.SparseAdam))


def repeatable_parts(optimizer: Optimizer, known: Iterable[Optimizer]) -> dict[int, Optimizer]:
    """Return the repeatable optimizers that make this one's step, by their places from 1 on: itself, or those
    that have its parameters, as in TorchTitan's container."""
    if is_repeatable(optimizer):
        return {number: each for number, each in enumerate(known, 1) if each is optimizer}
    own = set(map(id, _trained(optimizer).values()))
    inner = {number: each for number, each in enumerate(known, 1) if own.issuperset(map(id, _trained(each).values()))}
    return {number: each for number, each in inner.items() if is_repeatable(each)}


def repeatable_bytes(optimizers: Iterable[Optimizer]) -> int:
    """Return the size of the parameters and their optimizer state that updates can bring to a newcomer."""
    return sum(sum(_sizes(each)) for each in optimizers if is_repeatable(each))


def largest_update(optimizers: Iterable[Optimizer]) -> int:
    """Return how many bytes the tensors of an update need at most."""
    return _SLACK_BYTES + max((_room(each) for each in optimizers if is_repeatable(each)), default=0)


def _room(optimizer: Optimizer) -> int:
    gradients = _bytes(list(_trained(optimizer).values()))
    return gradients + max([int(gradients * EXTRA_SHARE), *_sizes(optimizer)])


def _trained(optimizer: Optimizer) -> dict[_Place, torch.Tensor]:
    groups = enumerate(optimizer.param_groups)
    return {(g, i): each for g, group in groups for i, each in enumerate(group["params"]) if each.requires_grad}


def _sizes(optimizer: Optimizer) -> list[int]:
    return [_bytes((each, optimizer.state.get(each))) for each in _trained(optimizer).values()]


def _bytes(values: object) -> int:
    return sum(local_part(each).nbytes for each in _tensors(values))


def _tensors(values: object) -> list[torch.Tensor]:
    return [each for each in pytree.tree_leaves(values) if _is_dense(each)]


def _is_dense(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.layout is torch.strided


def _local(values: Any) -> Any:
    return pytree.tree_map_only(torch.Tensor, local_part, values)


class UpdateSource:
    """Describes the optimizer steps of a replica that trains."""

    def __init__(self) -> None:
        self._sent: dict[int, set[_Place]] = defaultdict(set)
        self._has_unsent: dict[int, bool] = {}

    @property
    def is_complete(self) -> bool:
        """Whether the updates so far had all parameters of their optimizers."""
        return not any(self._has_unsent.values())

    def update(self, number: int, optimizer: Optimizer) -> OptimizerUpdate:
        """Return the step that this optimizer makes next. The tensors are the program's own memory."""
        parameters, sent = _trained(optimizer), self._sent[number]
        gradients = {place: local_part(each.grad) for place, each in parameters.items() if _is_dense(each.grad)}
        room = _room(optimizer) - _bytes([gradients.get(place) for place in sent])
        added: dict[_Place, tuple[torch.Tensor, _Values]] = {}
        for place, parameter in parameters.items():
            if place not in sent:
                values = _local((parameter, dict(optimizer.state.get(parameter, {}))))
                size = _bytes((values, gradients.get(place)))
                if size <= room or not added:
                    added[place], room = values, room - size
        sent.update(added)
        self._has_unsent[number] = not sent.issuperset(parameters)
        return OptimizerUpdate(
            optimizer=number,
            gradients={place: each for place, each in gradients.items() if place in sent},
            added=added,
            settings=[{key: v for key, v in group.items() if key != "params"} for group in optimizer.param_groups],
            of_scaler={name: getattr(optimizer, name, None) for name in _OF_SCALER},
        )


class UpdateTarget:
    """Makes the optimizer steps of another replica, in the memory of this program's parameters and optimizers.

    A copy of the optimizer makes them, so that the program's hooks and schedulers do not notice."""

    def __init__(self, optimizers: Iterable[Optimizer]) -> None:
        self._optimizers = optimizers
        self._states: dict[tuple[int, _Place], _Values] = {}
        self._last: list[tuple[torch.Tensor, torch.Tensor]] = []

    def apply(self, update: OptimizerUpdate, wait: Callable[[list[torch.Tensor]], None]) -> None:
        """Make one step, in parts while the update arrives. ``wait`` returns once these tensors of it are there.

        Raises KeyError or torch's errors if this program's optimizers are not those of the other replica."""
        self._last = []
        optimizer = dict(enumerate(self._optimizers, 1))[update.optimizer]
        parameters = _trained(optimizer)
        wait(_tensors((update.settings, update.of_scaler, update.added)))
        with torch.no_grad():
            for place, (values, state) in update.added.items():
                parameter = parameters[place]
                local_part(parameter).copy_(values)
                group = update.settings[place[0]]
                counts_on = parameter.device if group.get("fused") or group.get("capturable") else "cpu"
                shards = _put_state(optimizer.state[parameter], state, parameter, counts_on)
                self._states[update.optimizer, place] = shards
            part, size = {}, 0
            for count, (place, gradient) in enumerate(update.gradients.items(), 1):
                part[place], size = parameters[place], size + gradient.nbytes
                if size >= PART_BYTES or count == len(update.gradients):
                    wait([update.gradients[each] for each in part])
                    self._step(optimizer, update, part)
                    part, size = {}, 0

    def _step(self, optimizer: Optimizer, update: OptimizerUpdate, part: Mapping[_Place, torch.Tensor]) -> None:
        groups = [{**settings, "params": []} for settings in update.settings]
        states = {}
        for place, parameter in part.items():
            shard, gradient = local_part(parameter), update.gradients[place]
            shard.grad = _fitted(gradient, shard)
            groups[place[0]]["params"].append(shard)
            states[shard] = self._states[update.optimizer, place]
            self._last.append((parameter, gradient if shard.is_cuda else shard.grad))  # a GPU may have no room for all
        of_scaler = pytree.tree_map_only(torch.Tensor, lambda each: each.to(shard.device), update.of_scaler)
        twin = object.__new__(type(optimizer))
        vars(twin).update(vars(optimizer), param_groups=groups, state=states, **of_scaler)
        inspect.unwrap(type(optimizer).step)(twin)

    def show_gradients(self) -> None:
        """Give the parameters their last gradients. No update may be received afterwards, because it would be received
        into their memory."""
        for parameter, gradient in self._last:
            parameter.grad = None  # first, to make room
            parameter.grad = sharded_like(parameter, _fitted(gradient.detach(), local_part(parameter)))


def _fitted(gradient: torch.Tensor, shard: torch.Tensor) -> torch.Tensor:
    """Return a gradient with the device and the strides of its parameter."""
    is_alike = (gradient.device, gradient.stride()) == (shard.device, shard.stride())
    return gradient if is_alike else torch.empty_like(shard).copy_(gradient)


def _put_state(state: _Values, received: _Values, parameter: torch.Tensor, counts_on: torch.device | str) -> _Values:
    """Write the received optimizer state of a parameter into its ``state``, and return the local shards. Tensors may
    be missing there, since the optimizer has made no step. ``counts_on``: where this optimizer keeps its scalars."""
    for key, value in received.items():
        if not isinstance(value, torch.Tensor):
            state[key] = value
            continue
        place = _local(state.get(key))
        if not isinstance(place, torch.Tensor) or (place.shape, place.dtype) != (value.shape, value.dtype):
            if value.dim() and value.shape == local_part(parameter).shape:
                state[key] = torch.empty_like(parameter, dtype=value.dtype)
            else:
                state[key] = torch.empty_like(value, device=parameter.device if value.dim() else counts_on)
        local_part(state[key]).copy_(value)
    return {key: _local(state[key]) for key in received}

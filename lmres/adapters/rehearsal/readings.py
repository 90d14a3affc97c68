"""Reduce the tensors of a step to ``Reading`` records. Unlike a resume's verification, this reads all elements."""

import math
from collections.abc import Iterable, Iterator, Sequence

import torch
import xxhash

from lmres.adapters.capture.nested import nested_items
from lmres.adapters.capture.subclasses import primary_tensor
from lmres.adapters.capture.tensors import as_byte_tensor, plain_tensor_ops, raw_real_view, readonly_view, scalar
from lmres.adapters.steps.registry import ProgramObjects
from lmres.errors import CaptureError
from lmres.link.rehearsal import Reading


def _readable(objects: Iterable[object]) -> Iterator[torch.Tensor]:
    """Yield the local data of each tensor once. Omit those that no snapshot could hold, such as sparse ones."""
    for tensor in {id(obj): obj for obj in objects if isinstance(obj, torch.Tensor)}.values():
        try:
            local = primary_tensor(tensor, "a tensor")
        except CaptureError:
            continue
        if not local.is_nested and local.numel() and local.untyped_storage().nbytes():  # FSDP frees storages
            yield local.detach()


def read_tensors(objects: Iterable[object]) -> Reading:
    """Return a digest of the tensors among ``objects``, and the Euclidean norm of the floating-point ones."""
    digest = xxhash.xxh3_64()
    squares = 0.0
    with plain_tensor_ops():
        for tensor in _readable(objects):
            digest.update(repr(tuple(tensor.shape)).encode())
            data = as_byte_tensor(tensor).cpu()
            digest.update(readonly_view(data))
            if tensor.is_floating_point() or tensor.is_complex():
                squares += scalar(torch.linalg.vector_norm(raw_real_view(tensor).float())) ** 2
    return Reading(digest.hexdigest(), math.sqrt(squares))


def read_numbers(values: Iterable[object]) -> list[float]:
    """Return the Python numbers and the tensors with one element among ``values``."""
    numbers = []
    with plain_tensor_ops():
        for value in values:
            if isinstance(value, int | float):
                numbers.append(float(value))
            else:
                numbers += [float(scalar(raw_real_view(one).sum())) for one in _readable([value]) if one.numel() == 1]
    return numbers


def reading_of(numbers: Sequence[float]) -> Reading:
    return Reading(", ".join(map(repr, numbers)), sum(numbers))


def read_learning_rates(objects: ProgramObjects, step: int) -> Reading:
    groups = (group for optimizer in _used(objects, step) for group in optimizer.param_groups)
    return reading_of(list(dict.fromkeys(read_numbers(group.get("lr") for group in groups))))


def _used(objects: ProgramObjects, step: int) -> list[torch.optim.Optimizer]:
    """Return the optimizers of ``step``. Idle ones are omitted, because they are freed at no certain time."""
    return [optimizer for _, last_step, optimizer in objects.optimizers.entries() if last_step >= step - 1]


def read_weights(objects: ProgramObjects, step: int) -> Reading:
    """Read the parameters and buffers of the models that ``step`` has used, and the parameters of its optimizers."""
    models = [model for _, last_step, model in objects.roots.entries() if last_step >= step - 1]
    tensors = [tensor for model in models for tensor in (*model.parameters(), *model.buffers())]
    tensors += [tensor for optimizer in _used(objects, step) for tensor in _parameters(optimizer)]
    return read_tensors(tensors)


def read_optimizer_state(objects: ProgramObjects, step: int) -> Reading:
    states = (
        optimizer.state.get(parameter, {}) for optimizer in _used(objects, step) for parameter in _parameters(optimizer)
    )
    values = (state[key] for state in states if isinstance(state, dict) for key in sorted(state, key=str))
    return read_tensors(nested_items(values))


def _parameters(optimizer: torch.optim.Optimizer) -> Iterator[torch.Tensor]:
    return (parameter for group in optimizer.param_groups for parameter in group["params"])

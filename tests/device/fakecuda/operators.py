"""Operators on device tensors. The host allocates the results at once, and the stream runs the CPU's kernel later.

torch sends each operator here that it cannot compose of others. The meta kernel gives the shapes of the results. If
they depend on values, the host waits for the stream, as it does with CUDA.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache, partial
from typing import Any, NamedTuple

import torch
from torch._ops import OpOverload

from . import context, generators, noise, streams
from .copies import copy_
from .counters import stats
from .tensors import CPU, allocate, extent, host, like, new_storage, place, resize_storage

aten = torch.ops.aten
CONVERTING = (aten.sum, aten.nansum, aten.prod, aten.mean, aten.cumsum, aten.cumprod)
"""These make a copy of their input in the type of the result, unless that is from 16-bit floats to ``float32``."""
INDEXING = (aten.index, aten._index_put_impl_)
"""These take indices from the host too, and wait for the device if an index is a mask."""
_HALVES = (torch.float16, torch.bfloat16)
_NUMBERS = (int, float, complex)
_libraries = [torch.library.Library(name, "IMPL") for name in ("_", "aten")]
run_mixed: Callable[[OpOverload, Sequence[Any], dict[str, Any]], Any] | None = None
"""Set by ``porting``. Runs an operator that has host operands, or returns NotImplemented."""


class Layout(NamedTuple):
    size: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: torch.dtype


class Number(NamedTuple):
    """Keeps 1, 1.0 and True apart in the key of a cache."""

    kind: type
    value: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Operator:
    """``returned``: for each result the position or name of the argument that it is, or None for a new one.
    ``tensors_only``: the positions of arguments at which a call from Python takes no number."""

    is_view: bool
    is_pointwise: bool
    is_random: bool
    needs_values: bool
    tensors_only: tuple[int, ...]
    outs: tuple[str, ...]
    returned: tuple[int | str | None, ...]


@cache
def _describe(op: OpOverload) -> Operator:
    arguments = op._schema.arguments
    written = {min(a.alias_info.before_set, default=""): a.name if a.kwarg_only else i
               for i, a in enumerate(arguments) if a.is_write}  # fmt: skip
    takes_numbers = torch._C._should_allow_numbers_as_tensors(op.overloadpacket.__name__)
    return Operator(
        tensors_only=tuple(i for i, a in enumerate(arguments) if str(a.type) == "Tensor" and not takes_numbers),
        is_view=op.is_view or torch.Tag.inplace_view in op.tags or op.overloadpacket is aten.is_set_to,
        is_pointwise=torch.Tag.pointwise in op.tags,
        is_random=any(a.name == "generator" and a.kwarg_only for a in arguments),
        needs_values=bool({torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape} & set(op.tags))
        and op.overloadpacket not in INDEXING,
        outs=tuple(a.name for a in arguments if a.is_out),
        returned=tuple(
            r.alias_info and written.get(min(r.alias_info.before_set, default="")) for r in op._schema.returns
        ),
    )


def run(op: OpOverload, *args: Any, **kwargs: Any) -> Any:
    operator = _describe(op)
    if operator.is_view:
        return op.redispatch(CPU, *args, **kwargs)
    if run_mixed is not None and _has_host_tensor((*args, *kwargs.values())):
        result = run_mixed(op, args, kwargs)
        if result is not NotImplemented:
            return result
    context.check_launch()
    stats["kernels"] += 1
    if numbers := [i for i in operator.tensors_only if i < len(args) and isinstance(args[i], _NUMBERS)]:
        args = _with_tensors(args, numbers)
    if operator.is_random:
        new_generator = generators.for_kernel(kwargs.get("generator"))
        kwargs["generator"] = new_generator()
    if op.overloadpacket in INDEXING:
        args = (args[0], _device_indices(args[1]), *args[2:])
    if operator.needs_values:
        streams.current_stream().synchronize(str(op.overloadpacket))
        return _run_now(op, args, kwargs)
    layouts: Sequence[Any] = ()
    if None in operator.returned or not all(_is_sized(kwargs[name]) for name in operator.outs):
        key = _pointwise_key if operator.is_pointwise else _key
        layouts = _layouts(op, _map(key, args), tuple((k, _map(key, v)) for k, v in kwargs.items()))
        if layouts is None and streams.current_stream().is_capturing():
            layouts = _layouts_by_trial(op, args, kwargs)
        elif layouts is None:
            streams.current_stream().drain()
            return _run_now(op, args, kwargs)
    results = _results(operator, layouts, args, kwargs)
    if op.overloadpacket in CONVERTING:
        _convert(args[0], results[0].dtype)
    new = [_map(host, each) if at is None else None for each, at in zip(results, operator.returned, strict=True)]
    args, kwargs = _map(_argument, args), {name: _map(_argument, value) for name, value in kwargs.items()}
    compute = _HOST_KERNELS.get(op, op)

    def kernel() -> None:
        if operator.is_random:  # each replay of a graph draws other numbers
            kwargs["generator"] = new_generator()
        _fill(new, _listed(op, compute(*args, **kwargs)))

    streams.launch(kernel)
    _launch_noise(op, results)
    return _unlisted(results)


def _has_host_tensor(value: Any) -> bool:
    if type(value) in (list, tuple):
        return any(map(_has_host_tensor, value))
    return type(value) is torch.Tensor and value.is_cpu


def _launch_noise(op: OpOverload, results: list[Any]) -> None:
    if noise.affects(op):
        streams.launch(partial(noise.add, _map(host, results)))


def _layer_norm_backward(gradient: Any, source: Any, shape: Any, mean: Any, rstd: Any, *rest: Any) -> Any:
    """CUDA keeps the statistics of 16-bit floats as ``float32``; the CPU's kernel wants one type."""
    return aten.native_layer_norm_backward(gradient, source, shape, mean.to(source.dtype), rstd.to(source.dtype), *rest)


def _widened(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Compute a matrix product in the type of its result, which is the last argument. Only CUDA has such kernels."""
    *operands, dtype = arguments
    return function(*(each.to(dtype) for each in operands), **options)


_HOST_KERNELS: dict[OpOverload, Callable[..., Any]] = {
    aten.native_layer_norm_backward.default: _layer_norm_backward,
    **{
        getattr(getattr(aten, name), overload): partial(_widened, getattr(torch, name))
        for name in ("mm", "addmm", "bmm", "baddbmm")
        for overload in ("dtype", "dtype_out")
    },
}
"""For the operators whose kernel of the CPU is missing or differs."""


def _with_tensors(args: Sequence[Any], numbers: Sequence[int]) -> tuple[Any, ...]:
    """torch wraps numbers as tensors, and unwraps them for a kernel in Python. Wrap them again."""
    other = next((each for each in args if isinstance(each, torch.Tensor)), None)
    return tuple(
        torch.full((), each, dtype=None if other is None else torch.result_type(other, each), device="cpu")
        if i in numbers
        else each
        for i, each in enumerate(args)
    )


def _run_now(op: OpOverload, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Compute on the host to learn the shapes of the results. The stream must be idle."""
    operator = _describe(op)
    outs = {name: torch.empty(0, dtype=kwargs[name].dtype, device="cpu") for name in operator.outs}
    values = _listed(op, op(*_map(_argument, args), **{k: _map(_argument, v) for k, v in kwargs.items()} | outs))
    results = _results(operator, _map(_signature, values), args, kwargs)
    streams.launch(lambda into=_map(host, results): _fill(into, values))  # noqa: B008
    _launch_noise(op, results)
    return _unlisted(results)


def _results(operator: Operator, layouts: Sequence[Any], args: Sequence[Any], kwargs: dict[str, Any]) -> list[Any]:
    results = []
    for number, at in enumerate(operator.returned):
        if at is None:
            results.append(_map(lambda each: allocate(*each) if isinstance(each, Layout) else each, layouts[number]))
            continue
        results.append(args[at] if isinstance(at, int) else kwargs[at])
        if layouts and at in operator.outs and tuple(results[-1].shape) != layouts[number].size:
            resize_(results[-1], layouts[number].size)
    return results


def _fill(into: Any, values: Any) -> None:
    if isinstance(into, (list, tuple)):
        for each, value in zip(into, values, strict=True):
            _fill(each, value)
    elif isinstance(into, torch.Tensor) and values is not None and values.numel():
        into.copy_(values)


@lru_cache(maxsize=4096)
def _layouts(op: OpOverload, args: tuple[Any, ...], kwargs: tuple[tuple[str, Any], ...]) -> Sequence[Any] | None:
    """Return the layouts of the results; None without a meta kernel. Cached, because many are slow Python."""
    try:
        return _map(_signature, _listed(op, op(*_map(_meta, args), **{k: _map(_meta, v) for k, v in kwargs})))
    except NotImplementedError:
        return None


def _layouts_by_trial(op: OpOverload, args: Sequence[Any], kwargs: dict[str, Any]) -> Sequence[Any]:
    """Return the layouts of the results by running the CPU's kernel on zeros. A capture must not run it on the data."""

    def zeros(value: Any) -> Any:
        return torch.zeros_like(host(value)) if isinstance(value, torch.Tensor) else host(value)

    return _map(_signature, _listed(op, op(*_map(zeros, args), **{k: _map(zeros, v) for k, v in kwargs.items()})))


def _signature(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return Layout(tuple(value.shape), value.stride(), value.dtype)
    return value


def _key(value: Any) -> Any:
    if isinstance(value, (bool, float)):
        return Number(type(value), value)
    return None if isinstance(value, generators.HostGenerator) else _signature(value)


def _pointwise_key(value: Any) -> Any:
    """The layout does not depend on the value of a float, and optimizers pass new ones in each step."""
    return _key(1.0 if isinstance(value, float) else value)


def _meta(value: Any) -> Any:
    if isinstance(value, Number):
        return value.value
    if isinstance(value, Layout):
        return torch.empty_strided(value.size, value.stride, dtype=value.dtype, device="meta")
    return torch.device("meta") if isinstance(value, torch.device) else value


def _argument(value: Any) -> Any:
    if not isinstance(value, torch.Tensor) or value.is_cuda:
        return host(value)
    if value.dim() and value.numel():
        raise RuntimeError(
            "Expected all tensors to be on the same device, but found at least two devices, cuda:0 and cpu!"
        )
    return value.clone()  # a scalar is read at the launch


def _map(function: Callable[[Any], Any], value: Any) -> Any:
    if type(value) in (list, tuple):
        return tuple([_map(function, each) for each in value])
    return function(value)


def _listed(op: OpOverload, result: Any) -> tuple[Any, ...]:
    return (result,) if len(op._schema.returns) == 1 else tuple(result or ())


def _unlisted(results: list[Any]) -> Any:
    return results[0] if len(results) == 1 else tuple(results) or None


def _is_sized(out: Any) -> bool:
    return not isinstance(out, torch.Tensor) or out.numel() > 0


def _device_indices(indices: Sequence[torch.Tensor | None]) -> list[torch.Tensor | None]:
    found: list[torch.Tensor | None] = []
    for index in indices:
        if index is not None and index.dtype in (torch.bool, torch.uint8):
            found += [each.to(context.DEVICE) for each in index.nonzero().unbind(1)]
        else:
            found.append(None if index is None else index.to(context.DEVICE))
    return found


def _convert(source: torch.Tensor, dtype: torch.dtype) -> None:
    """Allocate and free the converted copy. Only its size matters."""
    if source.dtype != dtype and not (source.dtype in _HALVES and dtype == torch.float32):
        empty(source.shape, dtype)


def empty(size: Sequence[int], dtype: torch.dtype | None = None, memory_format: Any = None, **_: Any) -> torch.Tensor:
    return like(torch.empty(size, dtype=dtype, memory_format=memory_format, device="meta"))


def empty_strided(
    size: Sequence[int], stride: Sequence[int], dtype: torch.dtype | None = None, **_: Any
) -> torch.Tensor:
    return allocate(size, stride, dtype or torch.get_default_dtype())


def resize_(tensor: torch.Tensor, size: Sequence[int], memory_format: Any = None) -> torch.Tensor:
    if tuple(size) == tensor.shape and memory_format is None:
        return tensor
    stride = torch.empty(size, memory_format=memory_format, device="meta").stride()
    storage, offset = tensor.untyped_storage(), tensor.storage_offset()
    if (needed := (offset + extent(size, stride)) * tensor.element_size()) > storage.nbytes():
        resize_storage(storage, needed)
    return place(tensor, storage, offset, size, stride)


def native_dropout(source: torch.Tensor, p: float, train: bool | None) -> tuple[torch.Tensor, torch.Tensor]:
    """The CPU's kernel would draw from the host's generator."""
    kept = 1.0 if train is False else 1 - p
    mask = torch.empty_like(source, dtype=torch.bool).bernoulli_(kept)
    return source.mul(mask).mul_(1 / kept if kept else 0.0), mask


OWN_KERNELS = {
    "empty.memory_format": empty,
    "empty_strided": empty_strided,
    "resize_": resize_,
    "copy_": copy_,
    "set_": lambda tensor: place(tensor, new_storage(0), 0, (0,), (1,)),
    "native_dropout": native_dropout,
    "index.Tensor": partial(run, aten.index.Tensor),
}


def install() -> None:
    everything, named = _libraries
    everything.fallback(run, "CUDA")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about kernels that are replaced
        for name, kernel in OWN_KERNELS.items():
            named.impl(name, kernel, "CUDA", allow_override=True)

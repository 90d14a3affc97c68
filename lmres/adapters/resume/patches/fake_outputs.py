"""Give skipped forwards outputs of the right shapes.

Shapes are learnt from the real steps, and from a few forwards without gradients that send nothing and leave no trace.
The others are predicted (``sizes``). One output is kept for each kind of call, whatever the sizes of its tensors.

Small outputs have values of a real one, because the program may need valid ones: it cannot draw from probabilities that
are all zero. Large ones are zeros. Each call returns new tensors, since the program may keep several and the restore
then writes different values into them. On the CPU, large tensors have new memory only in evaluations and in the last
steps. On a device nothing is kept between two calls: its memory is scarce, and new zeros cost little there.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
import math
import weakref
from collections.abc import Callable, Iterator
from types import ModuleType, NoneType
from typing import Any

import torch
from torch import Tensor, is_grad_enabled
from torch._C import _is_any_autocast_enabled
from torch.utils import _pytree as pytree

from lmres.adapters.capture.rng import kept_rng
from lmres.adapters.resume.interfaces import ComputeEngine
from lmres.adapters.resume.patches.collectives import alone, fill
from lmres.adapters.resume.patches.stock import copies_of
from lmres.adapters.resume.sizes import Sizes, guess, predict
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.spi.autograd import nodes_of, saved_by
from lmres.adapters.spi.framework import Framework
from lmres.adapters.spi.registry import managed

SMALL_BYTES = 1 << 16
MAX_KINDS = 64
MAX_SIZES = 4096
MAX_QUICK = 256
MAX_FAILURES = 3
MAX_DEPTH = 3
MAX_ITEMS = 1024
"""A longer container in an object is data, and is not searched."""
_SIMPLE = frozenset({NoneType, bool, int, float, str})
_PLAIN = (NoneType, bool, float, str, ModuleType)

Build = Callable[[Iterator[Any]], Any]


class FakeOutputs:
    """Answers the forwards of modules. ``call`` runs a real one."""

    def __init__(self, engine: ComputeEngine, call: Any) -> None:
        self._engine = engine
        self._call = call
        self._known: weakref.WeakKeyDictionary[Any, dict[Any, _Output]] = weakref.WeakKeyDictionary()
        self._managed: weakref.WeakKeyDictionary[Any, list[tuple[Framework, weakref.ref[Any]]]]
        self._managed = weakref.WeakKeyDictionary()
        self._quick: dict[Any, tuple[weakref.ref[Any], list[Any], Callable[[], Any]]] = {}
        """For the calls that ``_signature`` knows: the module, its frameworks, and what makes an output."""
        engine.hooks.ended.extend([self._known.clear, self._managed.clear, self._quick.clear])

    def learn(self, module: Any, args: Any, kwargs: Any, output: Any) -> None:
        self._keep(module, *_describe(module, args, kwargs), _Output(output, needs_graph=False))

    def of(self, module: Any, args: Any, kwargs: Any) -> Any:
        engine = self._engine
        signature = _signature(module, args, kwargs) if engine.is_far else None
        quick = self._quick.get(signature)
        if quick is not None and quick[0]() is module:
            for framework, part in quick[1]:
                framework.forward_skipped(part(), with_gradients=True)
            return quick[2]()
        kind, inputs = _describe(module, args, kwargs)
        known = self._known.get(module, {}).get(kind)
        sizes = known.sizes_for(inputs) if known is not None else None
        if known is None or sizes is None:
            known, sizes = self._find_out(module, args, kwargs)
        self.skipped(module)
        if signature is not None and not known.failures and len(self._quick) < MAX_QUICK:
            self._quick[signature] = weakref.ref(module), self._managed[module], known.maker(engine, sizes)
        return known.new(engine, sizes, is_near=not (torch.is_grad_enabled() and engine.is_far))

    def skipped(self, module: Any) -> None:
        """Leave the modules inside as a real forward would."""
        known = self._managed.get(module)
        if known is None:
            known = self._managed[module] = [(framework, weakref.ref(part)) for framework, part in managed(module)]
        for framework, part in known:
            framework.forward_skipped(part(), with_gradients=torch.is_grad_enabled())

    def _find_out(self, module: Any, args: Any, kwargs: Any) -> tuple[_Output, Sizes]:
        """Run a forward. If it fails, as it may on stale inputs, take the nearest known output."""
        kind, inputs = _describe(module, args, kwargs)
        try:
            with self._engine.ours, alone(), kept_rng(), torch.no_grad(), _without_trace(module):
                result = self._call(module, *args, **kwargs)
        except Exception as error:
            pass_on(error)
            kinds = self._known.get(module)
            if not kinds:
                raise
            if kind not in kinds:
                alike = [each for other, each in kinds.items() if other[-1] == kind[-1]]
                output = copy.copy((alike or list(kinds.values()))[-1])
                output.examples = dict(output.examples) if alike else {inputs: output.sizes}
                output.predicted, kinds[kind] = {}, output
            output = kinds[kind]
            output.failures += 1
            return output, output.predicted.setdefault(inputs, guess(output.examples, inputs))
        output = _Output(result, needs_graph=torch.is_grad_enabled())
        self._keep(module, kind, inputs, output)
        return output, output.sizes

    def _keep(self, module: Any, kind: Any, inputs: Sizes, output: _Output) -> None:
        self._quick.clear()
        kinds = self._known.setdefault(module, {})
        before = kinds.pop(kind, None)
        if before is not None and before.dimensions == output.dimensions:
            output.examples = before.examples
        output.examples[inputs] = output.sizes
        kinds[kind] = output
        for table, most in ((kinds, MAX_KINDS), (output.examples, MAX_SIZES)):
            if len(table) > most:
                del table[next(iter(table))]


class _Output:
    """The form of the outputs for one kind of call. ``needs_graph``: it was computed without gradients, but the program
    wants them."""

    def __init__(self, output: Any, *, needs_graph: bool) -> None:
        parts, self._build = _take_apart(output)
        self._makers = [_Tensor(each, needs_graph=needs_graph) if torch.is_tensor(each) else each for each in parts]
        self.dimensions = [len(_shape(part)) for part in parts]
        self.sizes = tuple(size for part in parts for size in _shape(part))
        self.examples: dict[Sizes, Sizes] = {}
        self.predicted: dict[Sizes, Sizes] = {}
        self.failures = 0

    def sizes_for(self, inputs: Sizes) -> Sizes | None:
        """Return the sizes for these inputs, None if a forward must show them."""
        sizes = self.predicted[inputs] if inputs in self.predicted else predict(self.examples, inputs)
        if sizes is None:
            return guess(self.examples, inputs) if self.failures >= MAX_FAILURES else None
        if len(self.predicted) < MAX_SIZES:
            self.predicted[inputs] = sizes
        return sizes

    def new(self, engine: ComputeEngine, sizes: Sizes, *, is_near: bool) -> Any:
        rest, made = iter(sizes), []
        for maker, dimensions in zip(self._makers, self.dimensions, strict=True):
            shape = tuple(itertools.islice(rest, dimensions))
            if isinstance(maker, _Tensor):
                new = maker.new(shape, is_near=is_near)
                made.append(with_stale_graph(engine, new) if maker.has_graph else new)
            else:
                made.append(shape[0] if isinstance(maker, int) else torch.Size(shape))
        return self._build(iter(made))

    def maker(self, engine: ComputeEngine, sizes: Sizes) -> Callable[[], Any]:
        """Return a function that does what ``new`` does far from the end, with all that can be prepared."""
        rest, makers, build = iter(sizes), list[Callable[[], Any]](), self._build
        for maker, dimensions in zip(self._makers, self.dimensions, strict=True):
            shape = tuple(itertools.islice(rest, dimensions))
            if not isinstance(maker, _Tensor):
                return functools.partial(self.new, engine, sizes, is_near=False)
            makers.append(maker.maker(engine, shape))
        return makers[0] if build is next else lambda: build(iter([make() for make in makers]))


class _Tensor:
    """Makes tensors like one of an output, in any shape."""

    def __init__(self, tensor: Any, *, needs_graph: bool) -> None:
        self.has_graph = tensor.requires_grad or (needs_graph and tensor.is_floating_point())
        tensor = tensor.detach()
        if type(tensor).__name__ == "AsyncCollectiveTensor":
            tensor = tensor.wait()
        self._shape, self._item_bytes = _shape(tensor), tensor.element_size()
        self._like = self._values = self._memory = None
        self._device = tensor.device
        if type(tensor) is not torch.Tensor or tensor.layout != torch.strided or tensor.is_nested:
            is_dense = tensor.layout == torch.strided and not tensor.is_nested
            where = "meta" if is_dense and not tensor.is_cpu else None
            self._like = tensor.clone() if self._is_small(self._shape) else torch.zeros_like(tensor, device=where)
            return
        self._order = tensor.dim_order()  # the program may permute it and then take a view
        self._memory = tensor.new_zeros(0)
        self._values = _on_host(_first_elements(tensor, SMALL_BYTES // self._item_bytes))

    def _is_small(self, shape: Sizes) -> bool:
        return bool(math.prod(shape) * self._item_bytes <= SMALL_BYTES)

    def maker(self, engine: ComputeEngine, shape: Sizes) -> Callable[[], Any]:
        """Return a function that makes such tensors, with their graph, far from the end."""
        is_on_host = self._memory is not None and self._memory.is_cpu
        make = functools.partial(self.new, shape, is_near=False)
        if is_on_host and self._is_small(shape):  # a clone has the graph of its source
            return copies_of(with_stale_graph(engine, make()) if self.has_graph else make())
        if is_on_host:
            make = make().detach
        return (lambda: with_stale_graph(engine, make())) if self.has_graph else make

    def new(self, shape: Sizes, *, is_near: bool) -> Any:
        like, is_small = self._like, self._is_small(shape)
        if like is not None:
            if shape != self._shape and hasattr(like, "device_mesh"):
                from torch.distributed.tensor import zeros

                return zeros(shape, dtype=like.dtype, device_mesh=like.device_mesh, placements=like.placements)
            if like.device != self._device:
                return torch.zeros_like(like, device=self._device)
            return like.clone() if is_near or is_small else like.detach()
        assert self._memory is not None
        size = math.prod(shape)
        if is_near or is_small or not self._memory.is_cpu:
            memory = self._memory.new_zeros(size)
        else:
            if len(self._memory) < size:
                self._memory = self._memory.new_zeros(size)
            memory = self._memory[:size]
        places = [self._order.index(at) for at in range(len(shape))]
        tensor = memory.view([shape[at] for at in self._order]).permute(places).detach()
        if is_small and (shape == self._shape or tensor.is_floating_point()):  # indices may not fit other sizes
            fill(tensor, self._values)
        return tensor


def _first_elements(tensor: Any, count: int) -> Any:
    """Return the first elements as a flat tensor. Flattening all of them may copy the whole tensor."""
    for dimension in range(tensor.dim() if tensor.numel() else 0):
        needed = -(-count // math.prod(tensor.shape[dimension + 1 :]))
        tensor = tensor.narrow(dimension, 0, min(needed, tensor.shape[dimension]))
    return tensor.reshape(-1)[:count]


def _on_host(tensor: Any) -> Any:
    """Return a copy that takes no memory of a device."""
    return tensor.clone() if tensor.is_cpu or tensor.is_meta else tensor.cpu()


class _Stale(torch.autograd.Function):  # type: ignore[misc]
    @staticmethod
    def forward(context: Any, _: Any, engine: ComputeEngine, held: list[Any]) -> Any:
        context.engine = engine
        return held[0]  # as an argument it would become a view, which must not be changed

    @staticmethod
    def backward(context: Any, *_: Any) -> Any:
        context.engine.stale_backward()
        return None, None, None


def with_stale_graph(engine: ComputeEngine, tensor: Any) -> Any:
    """Give this tensor a graph and return it. The engine fails if a backward reaches it after fast-forward."""
    return _Stale.apply(_graph_source(), engine, [tensor])


@functools.cache
def _graph_source() -> Any:
    with torch.inference_mode(False):
        return torch.zeros((), device="cpu", requires_grad=True)


def free_graph(engine: ComputeEngine, roots: Any) -> None:
    """Free the tensors that were saved for a backward from these tensors on a device. The engine fails if a backward
    needs one after fast-forward."""
    if type(roots) is Tensor and roots.is_cpu:
        return
    roots = roots if isinstance(roots, (list, tuple)) else [roots]
    for node in nodes_of(root for root in roots if torch.is_tensor(root) and not root.is_cpu):
        for saved in saved_by(node):
            with contextlib.suppress(RuntimeError):  # it is None, is freed, or has hooks of the program
                saved.register_hooks(lambda _: None, lambda _: engine.stale_backward())


def _take_apart(value: Any, depth: int = 0) -> tuple[list[Any], Build]:
    """Return the tensors in containers and objects, and a function that makes a copy with other ones. Whole numbers and
    shapes count too, since they may be sizes."""
    if torch.is_tensor(value) or type(value) in (int, torch.Size):
        return [value], next
    leaves, spec = pytree.tree_flatten(value, _is_long if depth else None)
    if not spec.is_leaf():
        taken = [_take_apart(leaf, depth) for leaf in leaves]
        parts, builds = [part for found, _ in taken for part in found], [build for _, build in taken]
        return parts, lambda new: pytree.tree_unflatten([build(new) for build in builds], spec)
    if depth < MAX_DEPTH and not callable(value) and not isinstance(value, _PLAIN):
        with contextlib.suppress(Exception):  # it cannot be copied, so it stays as it is
            parts, contents = _take_apart(_contents(value), depth + 1)
            if any(map(torch.is_tensor, parts)):
                empty = _copy_with(value, *contents(itertools.repeat(None)))  # keeps no real tensor
                return parts, lambda new: _copy_with(empty, *contents(new))
    return [], lambda _: value


def _contents(thing: Any) -> tuple[dict[str, Any], dict[Any, Any]]:
    """Return the attributes of an object, also those in slots, and its items if it is a dictionary."""
    slots = {name: getattr(thing, name) for name in getattr(thing, "__slots__", ()) if not name.startswith("__")}
    return getattr(thing, "__dict__", {}) | slots, dict(thing) if isinstance(thing, dict) else {}


def _copy_with(thing: Any, attributes: dict[str, Any], items: dict[Any, Any]) -> Any:
    """Return a copy with these contents. Raises TypeError if the original would change too."""
    made = copy.copy(thing)
    if getattr(made, "__dict__", made) is getattr(thing, "__dict__", thing):
        raise TypeError(f"a {type(thing).__name__} shares its attributes with its copy")
    for key, item in items.items():
        made[key] = item
    for name, value in attributes.items():
        object.__setattr__(made, name, value)
    return made


def _is_long(value: Any) -> bool:
    return isinstance(value, (list, tuple, dict)) and len(value) > MAX_ITEMS


def _shape(part: Any) -> Sizes:
    if torch.is_tensor(part):
        return () if part.is_nested else tuple(part.shape)
    return (part,) if isinstance(part, int) else tuple(part)


def _signature(module: Any, args: Any, kwargs: Any) -> tuple[Any, ...] | None:
    """Return quickly what decides the output of a training forward. None: only ``_describe`` can tell."""
    if not is_grad_enabled():
        return None
    parts = [id(module), module.training, casts(), *kwargs]
    for each in (*args, *kwargs.values()) if kwargs else args:
        kind = type(each)
        if kind is Tensor and not each.is_nested:
            parts += each.dtype, each.shape
        elif kind in _SIMPLE:
            parts.append(kind)
        else:
            return None
    return tuple(parts)


def casts() -> tuple[Any, ...]:
    """Return the types of autocast."""
    if not _is_any_autocast_enabled():
        return ()
    return tuple(torch.is_autocast_enabled(d) and torch.get_autocast_dtype(d) for d in ("cpu", "cuda"))


def _describe(module: Any, args: Any, kwargs: Any) -> tuple[Any, Sizes]:
    """Return the kind of a call, which ends with the types of its arguments, and the sizes of its tensors."""
    leaves = pytree.tree_leaves((args, kwargs))
    tensors = [part for leaf in leaves for part in _take_apart(leaf)[0] if torch.is_tensor(part)]
    types = *map(type, leaves), *((tensor.dtype, len(_shape(tensor))) for tensor in tensors)
    modes = module.training, torch.is_grad_enabled(), torch.is_inference_mode_enabled(), casts()
    return (modes, types), tuple(size for tensor in tensors for size in _shape(tensor))


@contextlib.contextmanager
def _without_trace(module: Any) -> Iterator[None]:
    """Put the module's buffers back, and let its frameworks forget the forward. A buffer that has grown is a cache, and
    stays: an attribute may have its new size."""
    buffers = [
        (part._buffers, name, buffer, _on_host(buffer))
        for part in module.modules()
        for name, buffer in part._buffers.items()
        if type(buffer) is torch.Tensor and buffer.layout == torch.strided and not buffer.is_meta
    ]
    try:
        yield
    finally:
        for held, name, buffer, values in buffers:
            if getattr(held.get(name), "shape", None) == values.shape == buffer.shape:
                held[name] = buffer
                if not torch.equal(buffer.cpu(), values):
                    buffer.copy_(values)
        for framework, part in managed(module):
            framework.release(part)

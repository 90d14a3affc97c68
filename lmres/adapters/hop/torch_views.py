"""Views of tensors, arrays, modules, optimizers and the settings of the process.

Weights and the state of optimizers are captured elsewhere. Nothing is read from a device.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import random
import sys
import types
import zlib
from collections.abc import Iterable, Iterator
from typing import Any

import torch

from lmres.adapters.hop.slots import Doubt
from lmres.adapters.hop.views import (
    ATOMS,
    DIGEST,
    FIXED,
    SAMPLED,
    Flat,
    Parts,
    View,
    attributes,
    built,
    inert,
    is_own_class,
    look,
)
from lmres.adapters.resume.variables.frames import is_program
from lmres.adapters.runtime.import_watch import when_imported

SMALL_BYTES = 1 << 16
"""Of larger memory only a sample is noted."""
SAMPLES, SAMPLE_BYTES = 256, 64
ON_DEVICE = -1
"""The digest of memory that is not read."""
_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module())) - {"training"}
_SETTINGS = (
    torch.get_default_dtype,
    torch.get_float32_matmul_precision,
    torch.are_deterministic_algorithms_enabled,
    torch.is_anomaly_enabled,
    lambda: torch.backends.cudnn.benchmark,
    lambda: torch.backends.cudnn.deterministic,
    lambda: torch.backends.cudnn.allow_tf32,
    lambda: sys.float_info.min / 2 == 0,  # ``set_flush_denormal``
)
_GLOBAL_HOOKS = (
    ("torch.optim.optimizer", "_global_optimizer_pre_hooks"),
    ("torch.optim.optimizer", "_global_optimizer_post_hooks"),
    ("torch.nn.modules.module", "_global_forward_pre_hooks"),
    ("torch.nn.modules.module", "_global_forward_hooks"),
)
_weights: dict[Flat, Any] = {}
_names: dict[int, Flat] = {}


def install() -> None:
    ATOMS.update((torch.dtype, torch.device, torch.Size))
    look.register(torch.Tensor, _tensor)
    look.register(torch.UntypedStorage, _storage)
    look.register(torch.nn.Module, _module)
    look.register(torch.optim.Optimizer, _optimizer)
    look.register(Process, Process.view)
    for kind in (torch.amp.GradScaler, torch.cuda.Stream, torch.cuda.Event, torch.cuda.CUDAGraph):
        look.register(kind, inert)
    for kind in (torch.distributed.ProcessGroup, torch.distributed.Work, torch.distributed.DeviceMesh):
        look.register(kind, inert)
    look.register(torch.utils.hooks.RemovableHandle, inert)
    when_imported("numpy", _install_numpy, "the way back cannot hop over arrays")
    when_imported("tqdm.std", _install_tqdm, "the way back cannot hop over progress bars")


@contextlib.contextmanager
def without_weights(models: Iterable[Any], optimizers: Iterable[Any]) -> Iterator[None]:
    """Only name the memory of parameters and of the optimizers' state. The program may hold it in a ``state_dict``."""
    tensors: dict[Any, Any] = {
        (m, p): each for m, model in enumerate(models) for p, each in enumerate(model.parameters())
    }
    for o, optimizer in enumerate(optimizers):
        parameters = (each for group in optimizer.param_groups for each in group["params"])
        for p, parameter in enumerate(parameters):
            tensors |= {(o, p, str(key)): each for key, each in optimizer.state.get(parameter, {}).items()}
    _weights.update({Flat(k): t.untyped_storage() for k, t in tensors.items() if torch.is_tensor(t) and is_plain(t)})
    _names.update({id(storage): name for name, storage in _weights.items()})
    try:
        yield
    finally:
        _weights.clear()
        _names.clear()


def find_weights(name: Flat) -> Any:
    return _weights[name]


def is_plain(tensor: Any) -> bool:
    is_dense = tensor.layout == torch.strided and not (tensor.is_nested or tensor.is_quantized or tensor.is_meta)
    return is_dense and type(tensor) in (torch.Tensor, torch.nn.Parameter)


def make_storage(size: int, device: Any) -> Any:
    return torch.zeros(size, dtype=torch.uint8, device=device).untyped_storage()


def make_tensor(memory: Any, dtype: Any, where: Flat) -> Any:
    offset, shape, strides = where
    if isinstance(memory, torch.Tensor):  # the restore recognises the rows of a data set by their base
        return memory.as_strided(shape, strides, offset)
    return torch.empty(0, dtype=dtype, device=memory.device).set_(memory, offset, shape, strides)


def _tensor(value: Any) -> View:
    if not is_plain(value):
        return View(FIXED, (type(value).__name__, tuple(value.shape), value.is_leaf and value.requires_grad), {})
    if isinstance(value, torch.nn.Parameter) or (value.is_leaf and value.requires_grad):
        hooks = _hooks(value._backward_hooks, value._post_accumulate_grad_hooks)
        return attributes(("a parameter", tuple(value.shape), value.requires_grad, len(hooks)), {}, value, hooks)
    base = value._base
    is_view = base is not None and base.dtype == value.dtype and not base.requires_grad
    where = Flat((value.storage_offset(), tuple(value.shape), value.stride()))
    return built(make_tensor, base if is_view else value.untyped_storage(), value.dtype, where)


def _storage(value: Any) -> View:
    if id(value) in _names:
        return built(find_weights, _names[id(value)])
    size, address, is_here = value.nbytes(), value.data_ptr(), value.device.type == "cpu"
    if is_here and size <= SMALL_BYTES:
        state = ctypes.string_at(address, size) if size else b""
        view = built(make_storage, size, value.device, state=state, put=lambda new: ctypes.memmove(address, new, size))
        return view._replace(address=address)
    digest = ON_DEVICE
    if is_here:
        places = range(address, address + size - SAMPLE_BYTES, size // SAMPLES)
        digest = zlib.crc32(b"".join(ctypes.string_at(at, SAMPLE_BYTES) for at in places))
    return _sampled(built(make_storage, size, value.device), (size, value.device.type), digest)


def _sampled(view: View, label: Any, digest: int) -> View:
    return View(SAMPLED, label, view.parts | {DIGEST: digest})


def _install_numpy(numpy: Any) -> None:
    ATOMS.update(numpy.sctypeDict.values(), (type(numpy.dtype(code)) for code in numpy.typecodes["All"]))
    look.register(numpy.ndarray, functools.partial(_array, numpy))
    look.register(numpy.ufunc, lambda value: View(FIXED, value.__name__, {}))


def _array(numpy: Any, value: Any) -> View:
    shape, base = Flat(value.shape), value.base
    if value.dtype.hasobject:
        raise Doubt("it is an array of objects")
    if isinstance(base, numpy.ndarray) and base.flags.forc:
        return built(numpy.ndarray, shape, value.dtype, base, value.ctypes.data - base.ctypes.data, Flat(value.strides))
    if isinstance(value, numpy.memmap) and value.mode == "r" and value.flags.c_contiguous:
        return built(numpy.memmap, value.filename, value.dtype, "r", value.offset, shape)
    order = "F" if value.flags.fnc else "C"
    if value.nbytes > SMALL_BYTES:
        digest = zlib.crc32(value.flat[:: max(1, value.size // SAMPLES**2 * 16)].tobytes())
        return _sampled(built(numpy.zeros, shape, value.dtype, order), (value.shape, value.dtype.str), digest)

    def put(state: bytes) -> None:
        value[...] = numpy.frombuffer(state, value.dtype).reshape(value.shape)

    view = built(numpy.zeros, shape, value.dtype, order, state=value.tobytes(), put=put)
    return view._replace(address=value.ctypes.data, put=view.put if value.flags.writeable else None)


def _module(value: Any) -> View:
    own = vars(value)
    if any(map(is_own_class, type(value).__mro__)):
        names = {name: item for name, item in own.items() if name not in _OF_EVERY_MODULE}
    else:
        names = _of_program(own)
    fixed = {f"<{name}>": item for name, item in (*value._modules.items(), *value._parameters.items())}
    fixed |= _hooks(value._forward_pre_hooks, value._forward_hooks, value._backward_pre_hooks, value._backward_hooks)
    return attributes((type(value).__qualname__, len(fixed)), names, own, fixed | {"<class>": type(value)})


def _optimizer(value: Any) -> View:
    own = vars(value)
    if is_own_class(type(value)):
        names = {name: item for name, item in own.items() if name != "state" and not name.endswith("_hooks")}
    else:
        names = _of_program(own) | {name: own[name] for name in ("param_groups", "defaults") if name in own}
    hooks = _hooks(own.get("_optimizer_step_pre_hooks"), own.get("_optimizer_step_post_hooks"))
    return attributes((type(value).__qualname__, len(hooks)), names, own, hooks | {"<class>": type(value)})


def _of_program(names: dict[str, Any]) -> dict[str, Any]:
    """Return those attributes of a package's model or optimizer that the program may have set: public plain values,
    such as ``training``, optimizers, and its own objects. The rest differs after a skipped step."""
    return {
        name: item
        for name, item in names.items()
        if (
            not name.startswith("_")
            if type(item) in ATOMS
            else isinstance(item, torch.optim.Optimizer) or _is_own(item)
        )
    }


def _hooks(*tables: Any) -> Parts:
    """Return the program's hooks. lmres and torch add theirs at other moments in each process."""
    hooks = [hook for table in tables if table for hook in table.values() if _is_own(hook)]
    return {f"<hook {at}>": hook for at, hook in enumerate(hooks)}


def _is_own(value: Any) -> bool:
    """Return whether the program has written this function, what it wraps, or the class of this object."""
    if isinstance(value, types.MethodType):
        return _is_own(value.__func__) or _is_own(value.__self__)
    if isinstance(value, functools.partial):
        return _is_own(value.func)
    if isinstance(value, types.FunctionType):
        return is_program(value.__code__.co_filename) or _is_own(vars(value).get("__wrapped__"))
    return is_own_class(type(value))


def _install_tqdm(module: Any) -> None:
    look.register(module.tqdm, _bar)


def _bar(value: Any) -> View:
    return attributes("a progress bar", {name: getattr(value, name, None) for name in ("n", "iterable")}, vars(value))


class Process:
    """The state that no variable holds: random generators, torch's settings, and the environment variables that have
    changed since this object was made. The others may hold secrets."""

    def __init__(self) -> None:
        self._first = dict(os.environ)

    def view(self) -> View:
        first, now, numpy = self._first, dict(os.environ), sys.modules.get("numpy.random")
        changed = {(name,): now.get(name) for name in sorted(now | first) if now.get(name) != first.get(name)}
        fixed = _hooks(*(getattr(sys.modules[module], name) for module, name in _GLOBAL_HOOKS))
        fixed |= {"random": random._inst, "torch": torch.default_generator}
        fixed |= {"numpy": numpy.mtrand._rand} if numpy is not None else {}

        def put(new: Parts) -> None:
            if any(new.get(name) is not each for name, each in fixed.items()):
                raise Doubt("a random generator or a global hook cannot be written")
            for key in (changed.keys() | new.keys()) - fixed.keys():
                value = new.get(key, first.get(key[0]))
                os.environ.pop(key[0], None) if value is None else os.environ.update({key[0]: value})

        return View(FIXED, ("the settings of torch", *map(_setting, _SETTINGS)), fixed | changed, put)


def _setting(read: Any) -> str:
    try:
        return str(read())
    except RuntimeError:  # torch refuses to answer if the program has used its newer interface for this setting
        return ""

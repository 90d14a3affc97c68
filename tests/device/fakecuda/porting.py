"""Make at run time the changes with which a user would port a CPU program to a GPU.

* Parameters and buffers are created on the device, and ``Module.to`` leaves them there. Datasets stay on the host.
* The arguments of a model are copied to the device without blocking. So is any host operand of a device kernel.
* The default process group is one of NCCL. Host tensors in its collectives are staged on the device.
* Meshes, autocast and gradient scalers for ``"cpu"`` are for ``"cuda"``. ``torch.compile`` does without Inductor.
* ``Tensor.numpy`` copies to the host first.
* The Trainer of Transformers ignores ``use_cpu``, if it was imported before the program starts.

Calls from lmres and from torch's optimizers are not ported, so their mistakes about devices still raise.
"""

from __future__ import annotations

import atexit
import functools
import os
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch._ops import OpOverload
from torch.distributed import device_mesh
from torch.utils._pytree import tree_leaves, tree_map

from . import context, operators
from .nccl.communicator import nccl_of

# lmres treats the frames of libraries as a part of the program. These wrappers must count as torch's own.
__name__ = "torch.fakecuda_porting"

COLLECTIVES = (
    "all_reduce", "reduce", "broadcast", "all_gather", "all_gather_into_tensor", "reduce_scatter",
    "reduce_scatter_tensor", "gather", "scatter", "all_to_all", "all_to_all_single", "send", "recv",
)  # fmt: skip
_NOT_PORTED = ("lmres.", "torch.optim.")
_DISPATCH = ("fakecuda.", "torch._ops", __name__)
_library = torch.library.Library("aten", "IMPL")
_forwards: Counter[str] = Counter()
"""The calls of modules with parameters, by the type of their device."""

Function = Callable[..., Any]


def _only_forwards(frame: FrameType) -> bool:
    """Return whether a frame passes on the call of another: dispatch code, or a wrapper of lmres."""
    module = frame.f_globals.get("__name__", "")
    return module.startswith(_DISPATCH) or (module.startswith("lmres.") and "kwargs" in frame.f_code.co_varnames)


def _is_ported_call() -> bool:
    frame = sys._getframe(1)
    while frame.f_back is not None and _only_forwards(frame):
        frame = frame.f_back
    return not context.is_bad_fork and not frame.f_globals.get("__name__", "").startswith(_NOT_PORTED)


def _is_on_host(value: Any) -> bool:
    return type(value) is torch.Tensor and value.is_cpu


def _to_device(value: Any) -> Any:
    return value.to(context.DEVICE, non_blocking=True) if _is_on_host(value) else value


def _to_host(value: Any) -> Any:
    return value.cpu() if isinstance(value, torch.Tensor) else value


def _run_mixed(op: OpOverload, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Run an operator with operands on both sides: on the host if it writes there, and otherwise on the device."""
    if not _is_ported_call():
        return NotImplemented
    writes_to_host = op._schema.is_mutable and _is_on_host(tree_leaves(kwargs.get("out", args))[0])
    args, kwargs = tree_map(_to_host if writes_to_host else _to_device, (args, kwargs))
    return op(*args, **kwargs)


def _bypass_device_checks() -> None:
    """Send structured operators with several operands straight to the device. Their C++ wrappers refuse mixed ones."""
    registered = torch._C._dispatch_get_registrations_for_dispatch_key
    for full_name in set(registered("CompositeExplicitAutogradNonFunctional")).intersection(registered("CPU")):
        name, _, overload = full_name.removeprefix("aten::").partition(".")
        op = getattr(getattr(torch.ops.aten, name), overload or "default")
        operands = sum("Tensor" in str(each.type) for each in op._schema.arguments)
        if operands > 1 and op.overloadpacket not in operators.INDEXING:
            _library.impl(op, functools.partial(operators.run, op), "CUDA")


def _new_parameter(original: Function, kind: type, data: Any = None, requires_grad: bool = True) -> Any:
    return original(kind, _to_device(data), requires_grad)


def _new_lazy_tensor(original: Function, /, *args: Any, **kwargs: Any) -> Any:
    return original(*args, **{**kwargs, "device": context.DEVICE})


def _call_module(original: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
    parameter = next(module.parameters(), None)
    if parameter is not None:
        _forwards[parameter.device.type] += 1
        if parameter.is_cuda and any(map(_is_on_host, tree_leaves((args, kwargs)))):
            args, kwargs = tree_map(_to_device, (args, kwargs))
    return original(module, *args, **kwargs)


def _numpy(original: Function, tensor: torch.Tensor, **kwargs: Any) -> Any:
    return original(tensor.cpu(), **kwargs)


def _for_cuda(original: Function, /, *args: Any, **kwargs: Any) -> Any:
    """Replace the device ``"cpu"`` among the arguments."""

    def replace(value: Any) -> Any:
        if isinstance(value, str | torch.device):
            return {"cpu": "cuda", "cpu:0": "cuda"}.get(str(value), value)
        return value

    return original(*map(replace, args), **{name: replace(value) for name, value in kwargs.items()})


def _init_process_group(original: Function, /, *args: Any, **kwargs: Any) -> None:
    """Libraries that are configured for the CPU, and asynchronous checkpoints, need a backend for host tensors too."""
    kwargs["backend"] = os.environ.get("FAKECUDA_BACKEND", "nccl")
    original(**dict(zip(("init_method", "timeout", "world_size", "rank"), args[1:], strict=False)), **kwargs)
    # The simulated NCCL connects with Python's sockets, which lmres refuses in a warm-up iteration. So connect now.
    if type(dist.group.WORLD) is dist.ProcessGroup and (backend := nccl_of(dist.group.WORLD)) is not None:
        backend.eager_connect_single_device(context.DEVICE)


def _configure_trainer(original: Function, arguments: Any) -> None:
    """The Trainer of Transformers refuses a loss that is not on its configured device."""
    arguments.use_cpu = False
    arguments.ddp_backend = None
    original(arguments)


def _init_ddp(original: Function, /, *args: Any, **kwargs: Any) -> None:
    """Frameworks name the device of their local rank, but each process has only the device 0."""
    if kwargs.get("device_ids"):
        kwargs.update(device_ids=[0], output_device=0)
    original(*args, **kwargs)


def _compile(original: Function, /, *args: Any, **kwargs: Any) -> Any:
    return original(*args, **{"backend": "aot_eager", **kwargs})


def _staged_collective(original: Function, /, *args: Any, **kwargs: Any) -> Any:
    """The host waits for the result, as it would when the ported program reads it."""
    leaves = tree_leaves((args, kwargs))
    group = next((each for each in leaves if isinstance(each, dist.ProcessGroup)), None)
    on_host = list(filter(_is_on_host, leaves))
    if not on_host or type(group) not in (dist.ProcessGroup, type(None)) or "nccl" not in dist.get_backend(group):
        return original(*args, **kwargs)
    staged = {id(each): _to_device(each.detach()) for each in on_host}
    args, kwargs = tree_map(lambda each: staged.get(id(each), each), (args, kwargs))
    result = original(*args, **kwargs)
    if isinstance(result, dist.Work):
        result.wait()
    for tensor in on_host:
        tensor.data.copy_(staged[id(tensor)])
    return result


def _wrap(owner: Any, name: str, ported: Function) -> None:
    """Send the program's calls of a function to ``ported``, which gets the original as its first argument."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling() or not _is_ported_call():
            return original(*args, **kwargs)
        return ported(original, *args, **kwargs)

    setattr(owner, name, staticmethod(call) if name == "__new__" else call)


def _report() -> None:
    os.write(2, f"fakecuda: {_forwards['cuda']} forwards on the device, {_forwards['cpu']} on the host\n".encode())


def install() -> None:
    """Call this after lmres has attached, so that lmres sees the ported arguments."""
    os.environ["FAKECUDA_PORTED"] = "1"
    operators.run_mixed = _run_mixed
    _bypass_device_checks()
    _wrap(nn.Parameter, "__new__", _new_parameter)
    for kind in (nn.UninitializedParameter, nn.UninitializedBuffer):
        _wrap(kind, "__new__", _new_lazy_tensor)
    nn.modules.module.register_module_buffer_registration_hook(lambda module, name, buffer: _to_device(buffer))
    _wrap(nn.Module, "__call__", _call_module)
    _wrap(torch.Tensor, "numpy", _numpy)
    _wrap(torch, "compile", _compile)
    _wrap(nn.parallel.DistributedDataParallel, "__init__", _init_ddp)
    _wrap(nn.Module, "to", _for_cuda)
    _wrap(nn.Module, "to_empty", _for_cuda)
    _wrap(dist, "init_process_group", _init_process_group)
    for kind in (device_mesh.DeviceMesh, torch.autocast, torch.amp.GradScaler):
        _wrap(kind, "__init__", _for_cuda)
    for name in COLLECTIVES:
        _wrap(dist, name, _staged_collective)
    if (training_args := sys.modules.get("transformers.training_args")) is not None:
        _wrap(training_args.TrainingArguments, "__post_init__", _configure_trainer)
    atexit.register(_report)

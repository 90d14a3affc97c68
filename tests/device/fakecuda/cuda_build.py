"""Hide the CUDA code of a torch that was built for GPUs, so that the build behaves as the CPU wheel does.

The other modules replace the device guard, the hooks and the functions of ``torch.cuda`` in any build. What remains are
the kernels that are registered for CUDA, cuDNN, and DDP's timer.
"""

from __future__ import annotations

import warnings
from functools import partial
from typing import Any

import torch
from torch._ops import OpOverload

from . import operators, tables

_NO_KERNELS = torch._C.DispatchKeySet(torch._C.DispatchKey.IPU)
"""A backend without kernels of its own. Dispatching to it selects an operator's composite kernel."""
_IMPLICIT = torch._C.DispatchKey.CompositeImplicitAutograd
_NAMESPACES = ("aten", "fsdp")
_libraries = {name: torch.library.Library(name, "IMPL") for name in _NAMESPACES}


def _registered(key: str) -> set[str]:
    return set(torch._C._dispatch_get_registrations_for_dispatch_key(key))


def _compose(op: OpOverload, *args: Any, **kwargs: Any) -> Any:
    return op.redispatch(_NO_KERNELS, *args, **kwargs)


def install() -> None:
    explicit, implicit = _registered("CompositeExplicitAutograd"), _registered("CompositeImplicitAutograd")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about kernels that are replaced
        for full_name in _registered("CUDA"):
            namespace, _, rest = full_name.partition("::")
            if namespace not in _NAMESPACES or rest in operators.OWN_KERNELS:
                continue
            name, _, overload = rest.partition(".")
            op = getattr(getattr(getattr(torch.ops, namespace), name), overload or "default")
            kernel = partial(_compose if full_name in explicit or full_name in implicit else operators.run, op)
            _libraries[namespace].impl(op, kernel, "CUDA", allow_override=True)
            if full_name in implicit:  # autograd must see the parts, because the fused backward exists only for CUDA
                _libraries[namespace].impl(op, partial(op._op_dk, _IMPLICIT), "AutogradCUDA", allow_override=True)
    tables.remove_ddp_timer()
    torch.backends.cudnn.enabled = False

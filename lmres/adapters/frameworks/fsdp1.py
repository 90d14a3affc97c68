"""Support for ``FullyShardedDataParallel`` (FSDP1), which concatenates each unit's parameters into a *flat parameter*.

Between steps, the flat parameter holds this rank's shard, which is the training state. With ``use_orig_params``, the
modules expose the shard as one parameter for each original parameter, which may be empty.

For computation, FSDP all-gathers the flat parameter, and gives the modules views of the result. A forward pass without
a backward pass can leave the gathered memory allocated, and the next forward pass then skips its all-gather. A restore
must therefore free that memory.

FSDP1 modules are not replayed, because their parameters have their original shapes only while they are gathered.
"""

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from torch.nn import Module

from lmres.adapters.capture.tensors import is_freed
from lmres.adapters.spi.forms import FlatSlice
from lmres.adapters.spi.framework import Framework
from lmres.errors import CaptureError
from lmres.system.torch_support import MAX_TORCH_VERSION, MIN_TORCH_VERSION

_MODULE = "torch.distributed.fsdp.fully_sharded_data_parallel"
_DEFAULT_HOOKS_MODULE = "torch.distributed.algorithms._comm_hooks.default_hooks"
_GATHERED_BUFFERS = ("_full_param_padded", "_full_prec_full_param_padded")
"""The attributes of a flat parameter that receive the all-gather, in the compute dtype and in full precision."""


class Fsdp1(Framework):
    """The framework adapter for FSDP1."""

    name = "fsdp1"
    packages: ClassVar = {"torch": "torch"}
    versions = (MIN_TORCH_VERSION, MAX_TORCH_VERSION)
    sharded_by: ClassVar = {"FullyShardedDataParallel": "FSDP1"}

    def manages(self, module: Module) -> bool:
        return isinstance(module, getattr(sys.modules.get(_MODULE), "FullyShardedDataParallel", ()))

    def why_replicas_differ(self, module: Module) -> str:
        state = module._comm_hook_state
        if state is None or isinstance(state, dist.ProcessGroup) or type(state).__module__ == _DEFAULT_HOOKS_MODULE:
            return ""
        return f"its FSDP communication hook has a state ({type(state).__name__}), and may not average all ranks"

    def shown(self, module: Module) -> AbstractContextManager[None]:
        """Switch a unit back to its shard, if a forward pass without a backward pass has left it gathered.

        That happens to a unit that was prefetched but not called, and to the views of a unit that awaits a backward
        pass. The gathered memory stays allocated, so FSDP switches to it again without a collective.

        Raises:
            CaptureError: FSDP is computing with the gathered parameters.
        """
        handle = _initialized_handle(module)
        if handle is None:
            return nullcontext()
        if handle._training_state.name != "IDLE":
            raise CaptureError(f"FSDP1 is using its gathered parameters ({handle._training_state.name})")
        if (
            handle._skipped_use_sharded_views
            or handle.flat_param.data_ptr() != handle.flat_param._local_shard.data_ptr()
        ):
            handle.reshard(free_unsharded_flat_param=False)
        return nullcontext()

    def release(self, module: Module) -> None:
        if (handle := _initialized_handle(module)) is not None:
            handle._prefetched = False
            for buffer in _gathered_buffers(handle):
                buffer.untyped_storage().resize_(0)

    def scratch(self, module: Module) -> Iterator[torch.Tensor]:
        """Yield the views that the last forward pass has left on the modules. The next forward pass replaces them."""
        handle = module._handle
        if handle is None or handle._use_orig_params:
            return
        for info in handle.flat_param._param_infos:
            view = vars(info.module).get(info.param_name)
            if view is not None and not is_freed(view):
                yield view

    def flat_slices(self, module: Module) -> Iterator[FlatSlice]:
        handle = module._handle
        if handle is None or (handle._use_orig_params and not handle.uses_sharded_strategy):
            return
        flat = handle.flat_param
        if any(extension is not None for extension in flat._param_extensions):
            raise CaptureError("FSDP1 has flattened tensors that are shards themselves")

        slices = {}
        for index, (info, shard) in enumerate(zip(flat._param_infos, flat._shard_param_infos, strict=True)):
            slices[info.module, info.param_name] = FlatSlice(
                owner=info.module,
                name=info.param_name,
                shape=flat._shapes[index],
                stride=None if flat._contiguities[index] else flat._strides[index],
                elements=range(shard.intra_param_start_idx, shard.intra_param_end_idx + 1)
                if shard.in_shard
                else range(0),
                source=flat._params[index] if handle._use_orig_params else flat,
                offset=0 if handle._use_orig_params else shard.offset_in_shard or 0,
            )
        yield from slices.values()
        for tied in flat._shared_param_infos:
            yield replace(slices[tied.prim_module, tied.prim_param_name], owner=tied.module, name=tied.param_name)


def _initialized_handle(module: Module) -> Any:
    """Return a unit's ``FlatParamHandle``, or None if the unit has no parameters or has not been used yet."""
    handle = module._handle
    return handle if handle is not None and hasattr(handle.flat_param, "_local_shard") else None


def _gathered_buffers(handle: Any) -> list[torch.Tensor]:
    """Return the all-gather buffers of a ``FlatParamHandle`` that are currently allocated."""
    buffers = (getattr(handle.flat_param, name, None) for name in _GATHERED_BUFFERS)
    return [buffer for buffer in buffers if buffer is not None and not is_freed(buffer)]

"""``torch.cuda`` on the simulated device.

Where it can, this module supplies the C++ functions that the CPU wheel lacks. torch's own Python code then does the
rest, such as lazy initialization and its error after a fork. Each process has one device, whatever index it names.
"""

from __future__ import annotations

import uuid
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch

from . import context, faults, generators, pinned, streams, tensors
from .allocator import allocator
from .counters import stats

_UUID = uuid.UUID(int=0xFA4EC0DA)


def _device_count() -> int:
    if not context.is_bad_fork:
        context.open_driver()
    return context.device_count()


def _set_device(index: int) -> None:
    if _use_device(index) >= 0:
        context.selected_index = index


def _use_device(index: int) -> int:
    """Return the device that was current. A negative index changes nothing."""
    if index < 0:
        return -1
    torch.cuda._lazy_init()
    return 0


def _current_stream(device: Any = None) -> streams.Stream:
    torch.cuda._lazy_init()
    return streams.current_stream()


def _properties(index: int) -> SimpleNamespace:
    return SimpleNamespace(
        name="fakecuda", major=9, minor=0, total_memory=allocator.capacity, multi_processor_count=1, uuid=_UUID
    )


def _memory_stats(index: int) -> dict[str, Any]:
    sizes = {
        "allocated_bytes": (allocator.allocated, allocator.peak_allocated),
        "reserved_bytes": (allocator.reserved, allocator.peak_reserved),
        "requested_bytes": (stats["bytes"], stats["peak"]),
    }
    found = {name: {"all": {"current": current, "peak": peak}} for name, (current, peak) in sizes.items()}
    return {**found, "num_alloc_retries": allocator.retries, "num_ooms": allocator.refusals}


def _free_and_total(index: int) -> tuple[int, int]:
    return max(allocator.capacity - allocator.reserved, 0), allocator.capacity


def _new_storage(kind: type, *args: Any, **kwargs: Any) -> torch.UntypedStorage:
    if torch.device(kwargs.get("device") or "cpu").type == "cuda":
        return tensors.new_storage(*args or (0,))
    return torch._C.StorageBase.__new__(kind, *args, **kwargs)


def _resize_storage(storage: torch.UntypedStorage, nbytes: int) -> torch.UntypedStorage:
    if not storage.is_cuda:
        return torch._C.StorageBase.resize_(storage, nbytes)
    tensors.resize_storage(storage, nbytes)
    return storage


def install() -> None:
    """The compiler wants another object for each name. ``partial`` makes one."""
    functions = {
        "init": context.open_driver,
        "getDeviceCount": _device_count,
        "getDevice": lambda: 0,
        "getCurrentStream": lambda index: (_current_stream().stream_id, 0, 1),
        "setDevice": _set_device,
        "hasPrimaryContext": lambda index: torch.cuda.is_initialized(),
        "getArchFlags": lambda: "sm_90",
        "synchronize": streams.synchronize,
        "sleep": lambda cycles: faults.busy(cycles / faults.CLOCK_HZ),
        "memoryStats": _memory_stats,
        "resetPeakMemoryStats": lambda index: allocator.reset_peaks(),
        "emptyCache": allocator.empty_cache,
        "set_sync_debug_mode": lambda mode: setattr(streams, "sync_debug_mode", mode),
        "get_sync_debug_mode": lambda: streams.sync_debug_mode,
    }
    vars(torch._C).update({f"_cuda_{name}": function for name, function in functions.items()})
    runtime = SimpleNamespace(
        cudaHostRegister=pinned.register,
        cudaHostUnregister=pinned.unregister,
        cudaMemGetInfo=_free_and_total,
        cudaError=SimpleNamespace(success=0),
        cudaGetErrorString=lambda code: context.ERRORS[code][1],
    )
    vars(torch.cuda).update(
        current_stream=_current_stream,
        set_stream=streams.set_stream,
        Stream=streams.Stream,
        Event=streams.Event,
        stream=streams.stream,
        default_stream=lambda device=None: streams.default,
        default_generators=(generators.default,),
        _cudart=runtime,
        _is_in_bad_fork=lambda: context.is_bad_fork,
        _device_count_nvml=context.device_count,
        _exchange_device=_use_device,
        _maybe_exchange_device=partial(_use_device),
        _get_device_properties=_properties,
    )
    # torch's own would return a stream that cannot take an ``Event`` of ours.
    torch.accelerator.current_stream = partial(_current_stream)
    torch._dynamo.trace_rules.add(__package__)  # the compiler must not take the device for a part of the program
    torch._C._CudaEventBase = streams.Event
    torch.Generator = generators.Generator
    torch.Tensor.record_stream = tensors.record_stream
    torch.UntypedStorage.__new__ = staticmethod(_new_storage)
    torch.UntypedStorage.resize_ = _resize_storage

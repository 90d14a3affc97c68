"""Utilities for single tensors: decide whether they can be captured, and access their memory.

* A DTensor is represented by its local shard. Its mesh, placements and global shape are recorded for comparison.
* A dimension with stride 0 repeats the same memory. Only its first index is captured (``unexpand``), because torch
  refuses to write to overlapping elements.
* Tensors that cannot be captured exactly raise an error: sparse tensors other than gradients, quantized or
  uninitialized tensors, tensors on an unsupported device, and subclasses that override operations. The ``subclasses``
  module handles those that implement ``__tensor_flatten__``.
"""

import contextlib
import ctypes
import math
import sys
from typing import Any

import torch
from torch.utils._python_dispatch import _disable_current_modes

from lmres.adapters.schema.header import ShardSpec
from lmres.errors import CaptureError, UnsupportedState

MAX_ALIGNMENT_BYTES = 256
"""The largest alignment of an address by which a kernel is selected."""
MAX_SPAN_FACTOR = 4
"""A restored slice keeps its gaps if it then needs at most this many times the memory of its elements."""

# The dtypes that safetensors 0.4 supports. Other dtypes are stored as bytes, with the real dtype in the metadata.
SAFETENSORS_CODES = {
    "float64": "F64",
    "float32": "F32",
    "float16": "F16",
    "bfloat16": "BF16",
    "int64": "I64",
    "int32": "I32",
    "int16": "I16",
    "int8": "I8",
    "uint64": "U64",
    "uint32": "U32",
    "uint16": "U16",
    "uint8": "U8",
    "bool": "BOOL",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
}
DTYPES_STORED_AS_BYTES = (
    "complex32",
    "complex64",
    "complex128",
    "float8_e4m3fnuz",
    "float8_e5m2fnuz",
    "float8_e8m0fnu",
)
DTYPES: dict[str, torch.dtype] = {
    name: getattr(torch, name) for name in (*SAFETENSORS_CODES, *DTYPES_STORED_AS_BYTES) if hasattr(torch, name)
}
DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items()}
REPLICATE = "R"
"""The string form of torch's ``Replicate`` placement."""
SAME_SIZE_INTEGER = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}

_PLAIN_FUNCTION = (torch.Tensor.__torch_function__.__func__, torch._C._disabled_torch_function_impl)
_PLAIN_DISPATCH = torch.Tensor.__torch_dispatch__
# Used instead of ``ctypes.string_at``, whose length is a 32-bit int.
_memory_at = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int)(
    ("PyMemoryView_FromMemory", ctypes.pythonapi)
)
_READ_ONLY = 0x100


class plain_tensor_ops:
    """Disable autograd, ``__torch_function__`` and dispatch modes, to hide the block's operations from the program.

    This runs in every step, where a generator around ``torch.no_grad`` would cost more than most blocks.
    """

    __slots__ = ("_dispatch_guard", "_function_guard", "_was_grad_enabled")

    def __enter__(self) -> None:
        self._was_grad_enabled = torch.is_grad_enabled()
        self._dispatch_guard: contextlib.AbstractContextManager[object] | None = None
        self._function_guard = torch._C.DisableTorchFunction()
        try:
            self._function_guard.__enter__()
            torch._C._set_grad_enabled(False)
            if torch._C._len_torch_dispatch_stack():
                dispatch_guard = _disable_current_modes()
                dispatch_guard.__enter__()
                self._dispatch_guard = dispatch_guard
        except BaseException:  # for example from the program's signal handler
            self.__exit__()
            raise

    def __exit__(self, *error: object) -> None:
        try:
            torch._C._set_grad_enabled(self._was_grad_enabled)
            if self._dispatch_guard is not None:
                self._dispatch_guard.__exit__(None, None, None)
        finally:
            self._function_guard.__exit__(None, None, None)


def scalar(tensor: torch.Tensor) -> Any:
    """Return ``tensor.item()``, bypassing any patch of ``item`` by the program or by lmres."""
    return torch._C.TensorBase.item(tensor)


def as_bytes(tensor: torch.Tensor) -> bytes:
    """Return a copy of the bytes of a contiguous CPU tensor."""
    return readonly_view(tensor).tobytes()


def readonly_view(tensor: torch.Tensor) -> memoryview:
    """Return a read-only view of a contiguous CPU tensor, without NumPy. The caller must keep the tensor alive."""
    if not tensor.numel():
        return memoryview(b"")
    view: memoryview = _memory_at(_address(tensor), tensor.nbytes, _READ_ONLY)
    return view


def writable_view(tensor: torch.Tensor) -> memoryview:
    """Return a writable view of a contiguous CPU tensor, without NumPy. The view keeps the tensor alive."""
    memory = (ctypes.c_ubyte * tensor.nbytes).from_address(_address(tensor))
    memory.tensor = tensor
    return memoryview(memory).cast("B")


def _address(tensor: torch.Tensor) -> int:
    if not tensor.is_cpu or not tensor.is_contiguous():  # a raw read would crash or return the wrong bytes
        raise ValueError(f"expected a contiguous tensor on the CPU, found strides {tensor.stride()} on {tensor.device}")
    return int(tensor.data_ptr())


def as_byte_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's bytes as a flat uint8 tensor, which shares the memory if the tensor is contiguous."""
    dense = view_as_bits(tensor).contiguous()
    # ``view(-1)`` would keep the arbitrary stride of a single-element tensor.
    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)


def dtensor_class() -> type[torch.Tensor] | None:
    """Return the DTensor class, or None if it is not imported, in which case no DTensor exists."""
    module = sys.modules.get("torch.distributed.tensor")
    return getattr(module, "DTensor", None)


_is_plain_class: dict[type, bool] = {torch.Tensor: True, torch.nn.Parameter: True}
"""Caches whether a class behaves like ``torch.Tensor``, as a subclass that only adds attributes does."""


def to_local(tensor: torch.Tensor, where: str) -> torch.Tensor:
    """Return a DTensor's local shard, or a plain tensor itself, after checking that it can be captured.

    Raises:
        CaptureError: The tensor cannot be captured exactly. The message refers to it as ``where``.
    """
    cls = type(tensor)
    is_plain = _is_plain_class.get(cls)
    if is_plain is None:
        if issubclass(cls, torch.nn.parameter.UninitializedTensorMixin):
            raise CaptureError(f"{where} has no size yet ({cls.__name__}): run one forward first")
        dtensor_cls = dtensor_class()
        if dtensor_cls is not None and issubclass(cls, dtensor_cls):
            return to_local(tensor._local_tensor, where)
        if cls.__name__ == "AsyncCollectiveTensor":  # the output of a parallel layer
            return to_local(tensor.trigger_wait(), where)
        function = getattr(cls.__torch_function__, "__func__", cls.__torch_function__)
        is_plain = function in _PLAIN_FUNCTION and cls.__torch_dispatch__ is _PLAIN_DISPATCH
        _is_plain_class[cls] = is_plain

    # A frozen parameter without its own dispatch has ordinary storage. An example is bitsandbytes' Params4bit.
    is_frozen = issubclass(cls, torch.nn.Parameter) and not tensor.requires_grad
    if not is_plain and not (is_frozen and cls.__torch_dispatch__ is _PLAIN_DISPATCH):
        raise UnsupportedState(
            f"{where} is a {cls.__module__}.{cls.__qualname__}, a tensor class with its own operations; only "
            "plain tensors, DTensor and classes with __tensor_flatten__ can be captured"
        )
    if tensor.layout is not torch.strided:
        raise UnsupportedState(f"{where} is sparse ({tensor.layout}); only dense tensors can be captured")
    if tensor.dtype not in DTYPE_NAMES:
        raise UnsupportedState(f"{where} has the type {tensor.dtype}, which cannot be captured")
    if not (tensor.is_cpu or tensor.is_cuda):
        raise CaptureError(f"{where} is on the device '{tensor.device}'; only tensors on cpu and cuda can be captured")
    if is_freed(tensor):
        raise CaptureError(
            f"{where} has no memory at the moment: its storage was resized to 0, or a CUDA graph has reused it"
        )
    return tensor


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    """Return a DTensor's local shard, or any other tensor itself. Unlike ``to_local``, this checks nothing."""
    return getattr(tensor, "_local_tensor", tensor)


def has_readable_values(tensor: torch.Tensor) -> bool:
    """Return whether a tensor has elements in ordinary memory, which can be read without running a subclass's code."""
    is_special = not _is_dense(tensor) or tensor.is_nested or tensor.is_quantized
    return not is_special and tensor.numel() > 0 and not is_freed(tensor)


def layout_of_slice(tensor: torch.Tensor) -> tuple[list[int], int] | None:
    """Return a tensor's strides and its offset from an aligned address, if a kernel may round a copy differently."""
    if not _is_dense(tensor) or not (tensor.is_floating_point() or tensor.is_complex()):
        return None
    offset = tensor.storage_offset() % (MAX_ALIGNMENT_BYTES // tensor.itemsize)
    if offset == 0 and tensor.is_contiguous():
        return None
    return list(tensor.stride()), offset


def allocate_like(source: torch.Tensor, strides: list[int] | None, offset: int, device: torch.device) -> torch.Tensor:
    """Allocate a tensor with the original memory layout, which affects the choice of kernels and thus the rounding.

    If the original overlapped itself or had wide gaps, only the order of its dimensions and its offset are kept.

    Args:
        source: Provides the shape and the dtype.
        strides: The original strides, or None for a contiguous tensor.
        offset: The number of elements between an aligned address and the first element.
        device: Where to allocate the tensor.
    """
    shape = source.shape
    if strides is None or source.numel() == 0:
        return torch.empty(shape, dtype=source.dtype, device=device)

    order = sorted(range(source.dim()), key=strides.__getitem__)
    packed = [0] * source.dim()
    span = 1
    packed_span = 1
    overlaps = False
    for dim in order:
        overlaps |= shape[dim] > 1 and strides[dim] < span
        span += (shape[dim] - 1) * strides[dim]
        packed[dim] = packed_span
        packed_span *= shape[dim]
    if overlaps or span > MAX_SPAN_FACTOR * packed_span:
        strides = packed
        span = packed_span
    memory = torch.empty(offset + span, dtype=source.dtype, device=device)
    return memory.as_strided(shape, strides, offset).detach()


def _is_dense(tensor: torch.Tensor) -> bool:
    return type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout is torch.strided and not tensor.is_meta


def is_freed(tensor: torch.Tensor) -> bool:
    """Return whether a tensor's storage was freed, as FSDP does with gathered parameters.

    Reading such a tensor would crash the process, or fail all work on its device.
    """
    if not _is_dense(tensor):
        return False
    try:
        storage = tensor.untyped_storage()
        storage.data_ptr()
    except RuntimeError:  # torch.compile(mode="reduce-overhead") has invalidated this output, or the base of this view
        return True
    return bool(tensor.numel() > 0 and not storage.nbytes())


def unexpand(tensor: torch.Tensor) -> torch.Tensor:
    """Undo ``expand``: return a view in which each dimension with stride 0 has size 1."""
    if tensor.is_contiguous() or 0 not in tensor.stride():
        return tensor
    for dim, (size, stride) in enumerate(zip(tensor.shape, tensor.stride(), strict=True)):
        if stride == 0 and size > 1:
            tensor = tensor.narrow(dim, 0, 1)
    return tensor


def view_as_bits(tensor: torch.Tensor) -> torch.Tensor:
    """View a tensor as integers for bitwise comparison, in which -0.0 differs from 0.0 and NaN equals itself."""
    tensor = tensor.resolve_conj().resolve_neg()
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor)
    return tensor.view(SAME_SIZE_INTEGER[tensor.element_size()])


def raw_real_view(tensor: torch.Tensor) -> torch.Tensor:
    """View a tensor's memory as real numbers, without a copy. Lazy conjugation and negation are not applied."""
    if tensor.is_conj():
        tensor = tensor.conj()
    if tensor.is_neg():
        tensor = torch._neg_view(tensor)
    if tensor.is_complex():
        return torch.view_as_real(tensor)
    return tensor


def float8_extremes(tensor: torch.Tensor) -> torch.Tensor:
    """Reduce a float8 tensor to three float32 values, which are all finite only if the whole tensor is finite.

    Torch has no reductions for float8, so this reduces the bits. Every float8 dtype encodes infinity and NaN as the
    highest bit patterns of either sign, or as 0x80.
    """
    signed = tensor.view(torch.int8)
    extreme_bits = torch.stack([signed.amax(), signed.amin(), tensor.view(torch.uint8).amax().view(torch.int8)])
    return extreme_bits.view(tensor.dtype).float()


def is_finite(tensor: torch.Tensor) -> bool:
    """Return whether no element is infinite or NaN.

    A finite sum is the fastest test. A non-finite sum may be an overflow, so the minimum and the maximum then decide.
    """
    if not tensor.numel() or not (tensor.is_floating_point() or tensor.is_complex()):
        return True
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor)
    if tensor.element_size() == 1:
        tensor = float8_extremes(tensor)

    if math.isfinite(scalar(tensor.sum())):
        return True
    return all(math.isfinite(scalar(extreme)) for extreme in torch.aminmax(tensor))


def is_zero(tensor: torch.Tensor) -> bool:
    """Return whether every element is +0."""
    if tensor.numel() == 0:
        return True
    integers = view_as_bits(tensor)
    sample = integers[tuple(slice(None, None, size // 32 | 1) for size in integers.shape)]
    if scalar(sample.any()):  # avoids a full scan of most non-zero gradients
        return False
    return not scalar(integers.any())


def shard_spec_of(tensor: torch.Tensor) -> ShardSpec | None:
    """Return the position of a DTensor's local shard in the global tensor, or None for any other tensor."""
    dtensor_cls = dtensor_class()
    if dtensor_cls is None or not isinstance(tensor, dtensor_cls):
        return None
    mesh = tensor.device_mesh
    return {
        "shape": list(tensor.shape),
        "placements": [str(placement) for placement in tensor.placements],
        "mesh": list(mesh.shape),
        "coordinate": list(mesh.get_coordinate() or ()),
    }


def has_same_sharding(tensor: torch.Tensor, other: torch.Tensor) -> bool:
    """Return whether ``shard_spec_of`` is equal for two tensors, as it usually is for a parameter and its gradient."""
    dtensor_cls = dtensor_class()
    are_dtensors = dtensor_cls is not None and isinstance(tensor, dtensor_cls) and isinstance(other, dtensor_cls)
    if are_dtensors and tensor.placements is other.placements and tensor.device_mesh is other.device_mesh:
        return bool(tensor.shape == other.shape)
    return shard_spec_of(tensor) == shard_spec_of(other)


def without_replica_axes(spec: ShardSpec | None) -> ShardSpec | None:
    """Drop the coordinates of replicated mesh axes, so that the specs of all replicas of a shard compare equal."""
    if spec is None or len(spec["coordinate"]) != len(spec["placements"]):
        return spec  # not a shard, or this rank is not in the mesh
    axes = zip(spec["coordinate"], spec["placements"], strict=True)
    coordinate = [index for index, placement in axes if placement != REPLICATE]
    return {**spec, "coordinate": coordinate}

"""Restrict the operations that a replay may run on a GPU.

Each kernel must give bitwise identical results on every healthy device, must not synchronize with the host, and must
stay below the program's peak memory usage.

Two equal results do not prove determinism. A kernel with atomic additions may give the same result a hundred times, and
an autotuned kernel is reproducible within a process but differs between processes. Replay therefore compares only the
kernels that torch declares deterministic:

====================================================== ===============================================================
kernel                                                 treatment in a replay
====================================================== ===============================================================
torch kernel with a deterministic version              the deterministic version runs
torch kernel without one (torch warns)                 the module is not covered
backward of fused attention                            skipped; the rest of the module is compared
convolution whose plan may have been autotuned         the module is not covered
extension or Triton kernel                             the module is not covered
====================================================== ===============================================================

Torch's deterministic mode applies to all threads. In strict mode, it would raise errors in the program's other threads,
such as one that prepares batches on the device. This module therefore uses ``warn_only``, and treats the replay
thread's warnings as errors. Fused attention is a special case, because its backward is deterministic only in strict
mode, and it warns only once.
"""

import contextlib
import threading
import warnings
import weakref
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch._ops import OpOverload
from torch.nn import Module
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime import cuda_graphs
from lmres.system.warning_filters import repeat_warnings

_WARNING_KEYWORD = "deterministic"
_BUILTIN_NAMESPACES = frozenset({"aten", "prim", "prims", "profiler"})
_KERNEL_FREE_MODULES = ("torch.nn.", "torch.utils.checkpoint")
"""Torch modules whose autograd functions launch no kernels themselves: module hooks and activation checkpointing."""
_HOST_SYNC_TAGS = frozenset({torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape})
USABLE_HEADROOM_FRACTION = 0.9
"""The fraction of the headroom that a replay may use. The rest is for kernel workspaces, which are not tracked."""
MIN_HEADROOM_BYTES = 1 << 16
"""The minimum headroom that is assumed if the allocator has no statistics."""
BLOCK_BYTES = 512
"""The caching allocator rounds each allocation up to a multiple of this size."""


class NotComparable(Exception):
    """The module uses an operation that is not allowed in a replay on a GPU. The message gives the reason."""


@contextlib.contextmanager
def deterministic() -> Iterator[None]:
    """Prefer deterministic kernels and disable cuDNN benchmarking within the block."""
    was_enabled = torch.are_deterministic_algorithms_enabled()
    was_warn_only = torch.is_deterministic_algorithms_warn_only_enabled()
    cudnn = torch.backends.cudnn
    saved_benchmark = cudnn.benchmark
    saved_deterministic = cudnn.deterministic
    try:
        # ``torch.use_deterministic_algorithms`` would also overwrite an Inductor setting.
        torch._C._set_deterministic_algorithms(True, warn_only=was_warn_only or not was_enabled)
        cudnn.benchmark = False
        cudnn.deterministic = True
        yield
    finally:
        cudnn.benchmark = saved_benchmark
        cudnn.deterministic = saved_deterministic
        torch._C._set_deterministic_algorithms(was_enabled, warn_only=was_warn_only)


@contextlib.contextmanager
def require_comparable_kernels() -> Iterator[None]:
    """Run the block with deterministic kernels only.

    Raises:
        NotComparable: An operation may be nondeterministic, or would synchronize with the host.
    """
    cudnn = torch.backends.cudnn
    replay_thread = threading.get_ident()
    alerts = []
    # cuDNN plans are cached by shape and deterministic flag, so a replay could reuse a plan that was autotuned.
    is_tuned = cudnn.benchmark and (cudnn.deterministic or torch.are_deterministic_algorithms_enabled())
    original_showwarning = warnings.showwarning

    def on_warning(message: Warning | str, *details: Any) -> None:
        if threading.get_ident() == replay_thread:
            if _WARNING_KEYWORD in str(message):
                alerts.append(str(message))
        elif _WARNING_KEYWORD not in str(message):  # other threads did not ask for determinism warnings
            original_showwarning(message, *details)

    # Run the backward in this thread. An autograd thread would allocate another cuBLAS workspace for the stream, and
    # its warnings would be lost.
    all_alerts = repeat_warnings(_WARNING_KEYWORD, may_have_been_shown=torch.are_deterministic_algorithms_enabled())
    with all_alerts, torch.autograd.set_multithreading_enabled(False):
        patch = patches.TemporaryPatch(table.REPLAY_WARNINGS, warnings, {"showwarning": on_warning})
        with patch, deterministic(), _KernelCheckMode(is_tuned=is_tuned):
            yield

    if alerts:
        op_name = alerts[0].split()[0]
        raise NotComparable(f"{op_name} has no deterministic kernel")


def check_graph(outputs: Iterable[torch.Tensor]) -> None:
    """Raise NotComparable if the autograd graph of the outputs contains a custom autograd function.

    Such a function may launch kernels that bypass torch's dispatcher.
    """
    stack = [tensor.grad_fn for tensor in outputs]
    seen = {None}
    while stack:
        node = stack.pop()
        if node in seen:
            continue
        seen.add(node)
        stack += [next_node for next_node, _ in node.next_functions]

        function = getattr(node, "_forward_cls", None)
        if function is not None and not function.__module__.startswith(_KERNEL_FREE_MODULES):
            raise NotComparable(f"{function.__name__} may use kernels that are not deterministic")
        if "CppNode" in node.name():
            raise NotComparable(f"{node.name()} may use kernels that are not deterministic")


class _KernelCheckMode(TorchDispatchMode):  # type: ignore[misc]
    """A dispatch mode that raises NotComparable before an operation that is not allowed in a replay.

    Args:
        is_tuned: Whether convolutions may use plans that ``cudnn.benchmark`` has chosen.
    """

    def __init__(self, *, is_tuned: bool) -> None:
        super().__init__()
        self._is_tuned = is_tuned

    def __torch_dispatch__(
        self, func: OpOverload, types: object, args: Sequence[Any] = (), kwargs: dict[str, object] | None = None
    ) -> object:
        """Check an operation and run it, with substitutes for fused dropout and for the attention backward.

        Args:
            func: The operator.
            types: The tensor subclasses among the arguments. Unused.
            args: The operator's positional arguments.
            kwargs: The operator's keyword arguments.
        """
        kwargs = kwargs or {}
        name = func.overloadpacket.__name__
        if func.namespace not in _BUILTIN_NAMESPACES:
            raise NotComparable(f"{func} may use kernels that are not deterministic")
        if self._is_tuned and "convolution" in name:
            raise NotComparable("cudnn.benchmark may choose a different kernel on each rank")
        if _syncs_with_host(func, name, args, kwargs):
            raise NotComparable(f"it makes the host wait for the device ({func})")

        if "attention" in name and name.endswith("backward"):
            # Return substitutes with the gradients' shapes, so that the surrounding layers are still compared.
            grad_output, query, key, value = args[:4]
            grad_query = grad_output if grad_output.shape == query.shape else query
            gradients = [grad_query.clone(), key.clone(), value.clone()]
            padding = [None] * (len(func._schema.returns) - len(gradients))
            return *gradients, *padding

        if name == "native_dropout":
            # Fused dropout takes no generator. This replacement draws from the one that the replay seeds and restores.
            tensor, drop_probability, train = args
            if train is not False and drop_probability < 1:
                keep_probability = 1 - drop_probability
                mask = torch.empty_like(tensor, dtype=torch.bool).bernoulli_(keep_probability)
                return (tensor * mask).mul_(1 / keep_probability), mask
        return func(*args, **kwargs)


def _syncs_with_host(func: OpOverload, name: str, args: Sequence[torch.Tensor], kwargs: dict[str, Any]) -> bool:
    """Return whether an operation would make the host wait for the device.

    Args:
        func: The operator.
        name: The operator's name, without namespace and overload.
        args: The operator's positional arguments.
        kwargs: The operator's keyword arguments.
    """
    if name == "copy_":
        target, source = args[:2]
        non_blocking = args[2] if len(args) > 2 else kwargs.get("non_blocking")
        return target.is_cpu != source.is_cpu and not non_blocking
    if name == "_to_copy":
        source = args[0]
        target_device = kwargs.get("device") or source.device
        return source.is_cpu != (target_device.type == "cpu") and not kwargs.get("non_blocking")
    if name == "index":  # the output shape depends on the data only if an index is a mask
        source, indices = args[:2]
        return not source.is_cpu and any(index is not None and index.element_size() == 1 for index in indices)

    if _HOST_SYNC_TAGS.isdisjoint(func.tags) or kwargs.get("output_size") is not None:
        return False
    return any(torch.is_tensor(leaf) and not leaf.is_cpu for leaf in pytree.tree_leaves(args))


class HeadroomExceeded(Exception):
    """The replay would raise the device's memory usage above the program's peak."""


class MemoryHeadroom:
    """Tracks how much device memory a replay can use without exceeding the program's peak usage.

    Activations are freed by the step boundary. The *headroom* is the difference between the peak and the usage at that
    point. This class remembers each device's peak, because the program may reset torch's statistics at any time.
    """

    def __init__(self) -> None:
        self._peaks: dict[torch.device, int] = {}

    def record_peak(self, device: torch.device) -> int | None:
        """Update and return the device's peak usage in bytes, or return None if the allocator has no statistics."""
        try:
            self._peaks[device] = max(torch.cuda.max_memory_allocated(device.index), self._peaks.get(device, 0))
        except (RuntimeError, AttributeError):  # the program uses a custom allocator
            return None
        return self._peaks[device]

    def available_bytes(self, device: torch.device, roots: Iterable[Module]) -> int:
        """Return how many bytes a replay may allocate now.

        Without allocator statistics, this is estimated from the gradients that ``roots`` have yet to allocate.
        """
        if peak := self.record_peak(device):
            headroom = peak - torch.cuda.memory_allocated(device.index)
            if cuda_graphs.recordings:  # the activations' memory stays in the graphs' pools, so a replay needs more
                free_bytes, _ = torch.cuda.mem_get_info(device.index)
                headroom = min(headroom, free_bytes // 2)
            return int(USABLE_HEADROOM_FRACTION * headroom)

        sizes = [0]  # per model, the bytes of the gradients that the step will certainly allocate
        for root in roots:
            without_grad = (param for param in root.parameters() if param.requires_grad and param.grad is None)
            shards = [getattr(param, "_local_tensor", param) for param in without_grad]
            grad_sizes = [shard.numel() * shard.element_size() for shard in shards if shard.device == device]
            # DDP may move each gradient into its bucket immediately, so only one is allocated at a time.
            if getattr(root, "gradient_as_bucket_view", False):
                sizes.append(max(grad_sizes, default=0))
            else:
                sizes.append(sum(grad_sizes))
        return max(MIN_HEADROOM_BYTES, int(USABLE_HEADROOM_FRACTION * max(sizes)))


class MemoryLimit(TorchDispatchMode):  # type: ignore[misc]
    """A dispatch mode that limits the live device memory allocated under it to ``limit_bytes``.

    It raises HeadroomExceeded before an operation whose outputs would exceed the limit. It may be entered repeatedly.
    """

    def __init__(self, limit_bytes: int) -> None:
        super().__init__()
        self._limit_bytes = limit_bytes
        self._live_storages: weakref.WeakKeyDictionary[torch.UntypedStorage, int] = weakref.WeakKeyDictionary()

    def __torch_dispatch__(
        self, func: OpOverload, types: object, args: Sequence[object] = (), kwargs: dict[str, Any] | None = None
    ) -> object:
        """Run an operation if its outputs fit within the limit, and track their storages.

        Args:
            func: The operator.
            types: The tensor subclasses among the arguments. Unused.
            args: The operator's positional arguments.
            kwargs: The operator's keyword arguments.
        """
        kwargs = kwargs or {}
        device_inputs = _device_tensors((args, kwargs))
        allocates = any(output.alias_info is None and "Tensor" in str(output.type) for output in func._schema.returns)
        if not allocates:
            return func(*args, **kwargs)

        target_device = kwargs.get("device")
        if target_device is None:
            is_on_host = not device_inputs
        else:
            is_on_host = target_device.type == "cpu"
        if is_on_host:
            return func(*args, **kwargs)

        needed_bytes = sum(self._live_storages.values()) + _predict_output_bytes(func, args, kwargs, device_inputs)
        if needed_bytes > self._limit_bytes:
            raise HeadroomExceeded(
                f"it needs more device memory than the {self._limit_bytes} bytes left below the program's peak usage"
            )

        result = func(*args, **kwargs)
        input_storages = {id(tensor.untyped_storage()) for tensor in device_inputs}
        for tensor in _device_tensors(result):
            storage = tensor.untyped_storage()
            if id(storage) not in input_storages:
                self._live_storages[storage] = _allocated_bytes(tensor)
        return result


def _predict_output_bytes(
    func: OpOverload, args: Sequence[object], kwargs: dict[str, object], device_inputs: list[torch.Tensor]
) -> int:
    """Predict the total size of an operation's outputs by running it on the meta device.

    Args:
        func: The operator.
        args: The operator's positional arguments.
        kwargs: The operator's keyword arguments.
        device_inputs: The device tensors among the arguments. Their size is the estimate if the meta run fails.
    """
    if func is torch.ops.aten._unsafe_view.default:
        return 0
    args, kwargs = pytree.tree_map(_to_meta, (args, kwargs))
    try:
        return sum(map(_allocated_bytes, _device_tensors(func(*args, **kwargs))))
    except (RuntimeError, TypeError, AssertionError):  # no meta kernel, or bad arguments that fail again later
        return sum(map(_allocated_bytes, device_inputs))


def _to_meta(value: object) -> object:
    if isinstance(value, torch.Tensor) and value.layout is torch.strided:
        return torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device="meta")
    if isinstance(value, torch.device):
        return torch.device("meta")
    if isinstance(value, torch.Generator):
        return None
    return value


def _device_tensors(values: object) -> list[torch.Tensor]:
    tensors = filter(torch.is_tensor, pytree.tree_leaves(values))
    return [tensor for tensor in tensors if not tensor.is_cpu and tensor.layout is torch.strided]


def _allocated_bytes(tensor: torch.Tensor) -> int:
    blocks = -(-tensor.untyped_storage().nbytes() // BLOCK_BYTES)
    return int(blocks * BLOCK_BYTES)

"""Check each operation of a replay on a device: its kernel must give the same bits on every healthy device, must not
make the host wait, and must fit into the memory that the program needs anyway.

Equal results of two runs do not prove that: a kernel with atomic additions may repeat a hundred times, and one that is
tuned by a benchmark repeats within its process and differs in the next. So on a device only what torch declares
deterministic is compared:

====================================================== ===============================================================
kernel                                                 in a replay
====================================================== ===============================================================
of torch, with a deterministic version                 that version runs
of torch, without one (torch warns)                    the part is not covered
the backward of fused attention                        left out; the rest of the part is compared
a convolution whose plan a benchmark may have chosen   the part is not covered
of an extension or of Triton                           the part is not covered
====================================================== ===============================================================

Torch's switch holds for all threads. In its strict mode a kernel of another thread, such as one that prepares batches
on the device, would raise into the program. So the switch only warns, and this module treats a warning as an error.
Fused attention needs a rule of its own: its backward is deterministic only in strict mode, and it warns only once.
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

_ALERT = "deterministic"
_NAMESPACES = frozenset({"aten", "prim", "prims", "profiler"})
_WITHOUT_KERNELS = ("torch.nn.", "torch.utils.checkpoint")
"""Where torch has autograd functions that only call other code: for hooks, and to compute a forward again."""
_READS = frozenset({torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape})
USED_SHARE = 0.9
"""The rest of the room is for the workspaces of kernels, which are not seen."""
LEAST_BYTES = 1 << 16
"""The room that is assumed if the allocator does not count."""
BLOCK_BYTES = 512
"""The caching allocator rounds sizes up to this."""


class NotComparable(Exception):
    """The part must not be replayed on this device. The message says why."""


@contextlib.contextmanager
def deterministic() -> Iterator[None]:
    """Use deterministic kernels where they exist."""
    before = torch.are_deterministic_algorithms_enabled(), torch.is_deterministic_algorithms_warn_only_enabled()
    cudnn = torch.backends.cudnn
    flags = cudnn.benchmark, cudnn.deterministic
    try:
        # The public function also overwrites a setting of Inductor.
        torch._C._set_deterministic_algorithms(True, warn_only=before[1] or not before[0])
        cudnn.benchmark = False
        cudnn.deterministic = True
        yield
    finally:
        cudnn.benchmark, cudnn.deterministic = flags
        torch._C._set_deterministic_algorithms(before[0], warn_only=before[1])


@contextlib.contextmanager
def only_comparable() -> Iterator[None]:
    """Apply the rules of this module. Raises NotComparable."""
    cudnn = torch.backends.cudnn
    me = threading.get_ident()
    alerts = []
    # cuDNN's plans are cached by shapes and by the deterministic flag, however they were chosen.
    is_tuned = cudnn.benchmark and (cudnn.deterministic or torch.are_deterministic_algorithms_enabled())
    show = warnings.showwarning

    def note(message: Warning | str, *where: Any) -> None:
        if threading.get_ident() == me:
            if _ALERT in str(message):
                alerts.append(str(message))
        elif _ALERT not in str(message):  # the other thread has not asked for deterministic kernels
            show(message, *where)

    # A thread of autograd would get its own workspace of cuBLAS for our stream, and its warnings would be lost.
    with warnings.catch_warnings(), torch.autograd.set_multithreading_enabled(False):
        warnings.filterwarnings("always", f".*{_ALERT}")
        noting = patches.Within(table.REPLAY_WARNINGS, warnings, {"showwarning": note})
        with noting, deterministic(), _Kernels(is_tuned=is_tuned):
            yield
    if alerts:
        raise NotComparable(f"{alerts[0].split()[0]} has no deterministic kernel")


def check_graph(outputs: Iterable[torch.Tensor]) -> None:
    """Raise NotComparable if an autograd function has computed these outputs. It may start kernels that torch does not
    see."""
    waiting = [tensor.grad_fn for tensor in outputs]
    seen = {None}
    while waiting:
        if (node := waiting.pop()) in seen:
            continue
        seen.add(node)
        waiting += [following for following, _ in node.next_functions]
        function = getattr(node, "_forward_cls", None)
        if function is not None and not function.__module__.startswith(_WITHOUT_KERNELS):
            raise NotComparable(f"{function.__name__} may use kernels that are not deterministic")
        if "CppNode" in node.name():
            raise NotComparable(f"{node.name()} may use kernels that are not deterministic")


class _Kernels(TorchDispatchMode):  # type: ignore[misc]
    """Checks each operation before it runs. ``is_tuned``: convolutions may use plans that a benchmark has chosen."""

    def __init__(self, *, is_tuned: bool) -> None:
        super().__init__()
        self._is_tuned = is_tuned

    def __torch_dispatch__(
        self, func: OpOverload, types: object, args: Sequence[Any] = (), kwargs: dict[str, object] | None = None
    ) -> object:
        kwargs = kwargs or {}
        name = func.overloadpacket.__name__
        if func.namespace not in _NAMESPACES:
            raise NotComparable(f"{func} may use kernels that are not deterministic")
        if self._is_tuned and "convolution" in name:
            raise NotComparable("cudnn.benchmark may choose another kernel on each rank")
        if _waits(func, name, args, kwargs):
            raise NotComparable(f"it makes the host wait for the device ({func})")
        if "attention" in name and name.endswith("backward"):
            # Tensors of the gradients' shapes, so that the layers before and after are still compared.
            incoming, query, key, value = args[:4]
            found = [(incoming if incoming.shape == query.shape else query).clone(), key.clone(), value.clone()]
            return *found, *[None] * (len(func._schema.returns) - len(found))
        if name == "native_dropout" and args[2] is not False and args[1] < 1:
            # Torch's fused dropout names no generator. This one draws from the one that the replay seeds and restores.
            tensor = args[0]
            kept = 1 - args[1]
            mask = torch.empty_like(tensor, dtype=torch.bool).bernoulli_(kept)
            return (tensor * mask).mul_(1 / kept), mask
        return func(*args, **kwargs)


def _waits(func: OpOverload, name: str, args: Sequence[torch.Tensor], kwargs: dict[str, Any]) -> bool:
    """Return whether the host would wait for the device in this operation."""
    if name == "copy_":
        return args[0].is_cpu != args[1].is_cpu and not (args[2] if len(args) > 2 else kwargs.get("non_blocking"))
    if name == "_to_copy":
        target = kwargs.get("device") or args[0].device
        return args[0].is_cpu != (target.type == "cpu") and not kwargs.get("non_blocking")
    if name == "index":  # only a mask decides about the shape
        return not args[0].is_cpu and any(each is not None and each.element_size() == 1 for each in args[1])
    if _READS.isdisjoint(func.tags) or kwargs.get("output_size") is not None:
        return False
    return any(torch.is_tensor(leaf) and not leaf.is_cpu for leaf in pytree.tree_leaves(args))


class NoRoom(Exception):
    """The replay would need more device memory than the program itself."""


class Room:
    """Knows the program's peak on each device. The program may reset torch's count at any time.

    At a boundary the activations are gone. The *room* is the distance from there to that peak.
    """

    def __init__(self) -> None:
        self._peaks: dict[torch.device, int] = {}

    def note_peak(self, device: torch.device) -> int | None:
        """Read torch's count. Return the highest peak so far, None if the allocator does not count."""
        try:
            self._peaks[device] = max(torch.cuda.max_memory_allocated(device.index), self._peaks.get(device, 0))
        except (RuntimeError, AttributeError):  # the program has plugged in its own
            return None
        return self._peaks[device]

    def on(self, device: torch.device, roots: Iterable[Module]) -> int:
        """Return how many bytes a replay may take now."""
        if peak := self.note_peak(device):
            return int(USED_SHARE * (peak - torch.cuda.memory_allocated(device.index)))
        sizes = [0]  # of the gradients that the step will certainly allocate
        for root in roots:
            missing = (each for each in root.parameters() if each.requires_grad and each.grad is None)
            held = [getattr(each, "_local_tensor", each) for each in missing]
            found = [each.numel() * each.element_size() for each in held if each.device == device]
            # DDP may move each one into its bucket at once.
            sizes.append(max(found, default=0) if getattr(root, "gradient_as_bucket_view", False) else sum(found))
        return max(LEAST_BYTES, int(USED_SHARE * max(sizes)))


class MemoryLimit(TorchDispatchMode):  # type: ignore[misc]
    """Raises NoRoom before an operation whose results would exceed ``room`` bytes, with the earlier ones that still
    live. It may be entered several times."""

    def __init__(self, room: int) -> None:
        super().__init__()
        self._room = room
        self._held: weakref.WeakKeyDictionary[torch.UntypedStorage, int] = weakref.WeakKeyDictionary()

    def __torch_dispatch__(
        self, func: OpOverload, types: object, args: Sequence[object] = (), kwargs: dict[str, Any] | None = None
    ) -> object:
        kwargs = kwargs or {}
        given = _on_devices((args, kwargs))
        target = kwargs.get("device")
        is_new = any(each.alias_info is None and "Tensor" in str(each.type) for each in func._schema.returns)
        if not is_new or not (given if target is None else target.type != "cpu"):
            return func(*args, **kwargs)
        needed = sum(self._held.values()) + _predicted(func, args, kwargs, given)
        if needed > self._room:
            raise NoRoom(f"it needs more device memory than the {self._room} bytes up to the program's own peak")
        result = func(*args, **kwargs)
        older = {id(each.untyped_storage()) for each in given}
        for tensor in _on_devices(result):
            if id(storage := tensor.untyped_storage()) not in older:
                self._held[storage] = _size(tensor)
        return result


def _predicted(func: OpOverload, args: Sequence[object], kwargs: dict[str, object], given: list[torch.Tensor]) -> int:
    """Return the size of an operation's results, by running it on the meta device."""
    if func is torch.ops.aten._unsafe_view.default:
        return 0
    args, kwargs = pytree.tree_map(_on_meta, (args, kwargs))
    try:
        return sum(map(_size, _on_devices(func(*args, **kwargs))))
    except (RuntimeError, TypeError, AssertionError):  # no meta kernel; an error of the arguments comes again
        return sum(map(_size, given))


def _on_meta(value: object) -> object:
    if isinstance(value, torch.Tensor) and value.layout is torch.strided:
        return torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device="meta")
    if isinstance(value, torch.device):
        return torch.device("meta")
    if isinstance(value, torch.Generator):
        return None
    return value


def _on_devices(values: object) -> list[torch.Tensor]:
    tensors = filter(torch.is_tensor, pytree.tree_leaves(values))
    return [each for each in tensors if not each.is_cpu and each.layout is torch.strided]


def _size(tensor: torch.Tensor) -> int:
    return int(-(-tensor.untyped_storage().nbytes() // BLOCK_BYTES) * BLOCK_BYTES)

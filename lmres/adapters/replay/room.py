"""Keep a replay within the device memory that the program needs anyway.

At a boundary the activations are gone. The *room* is the distance from there to the program's own peak. Before each
operation of a replay runs, its results are sized on the meta device, and the replay ends if they would not fit.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch._ops import OpOverload
from torch.nn import Module
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

USED_SHARE = 0.9
"""The rest of the room is for the workspaces of kernels, which are not seen."""
LEAST_BYTES = 1 << 16
"""The room that is assumed if the allocator does not count."""
BLOCK_BYTES = 512
"""The caching allocator rounds sizes up to this."""


class NoRoom(Exception):
    """The replay would need more device memory than the program itself."""


class Room:
    """Knows the program's peak on each device. The program may reset torch's count at any time."""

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
    """Return the size of an operation's results."""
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
    return None if isinstance(value, torch.Generator) else value


def _on_devices(values: object) -> list[torch.Tensor]:
    tensors = filter(torch.is_tensor, pytree.tree_leaves(values))
    return [each for each in tensors if not each.is_cpu and each.layout is torch.strided]


def _size(tensor: torch.Tensor) -> int:
    return int(-(-tensor.untyped_storage().nbytes() // BLOCK_BYTES) * BLOCK_BYTES)

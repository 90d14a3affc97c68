"""Restores the tensors, arrays and open files of an object graph, on behalf of ``GraphWriter``."""

import array
import ast
import contextlib
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.capture.tensors import DTYPES, allocate_like, as_bytes, is_freed, shard_spec_of, unexpand
from lmres.adapters.capture.transfer import copy_all
from lmres.adapters.variables import names
from lmres.adapters.variables.baseline import version_of
from lmres.adapters.variables.nodes import FileNodeData, GraphNode, Kind
from lmres.adapters.variables.tensors import HAS_GRAD_FN, TensorNodeData, ValueSource


class TensorWriter:
    """Restores the tensors and arrays of one object graph.

    Args:
        stored: The captured tensors by name.
        strides: The original strides of the tensors that were not contiguous, by name.
        on_backward: Called if a backward pass reaches a restored tensor whose autograd graph was lost.
        keeps_equal: Whether a live tensor or array that has the stored bytes stays, in place of a copy.
    """

    def __init__(
        self,
        stored: Mapping[str, torch.Tensor],
        strides: Mapping[str, list[int]] | None = None,
        on_backward: Callable[[], None] = lambda: None,
        *,
        keeps_equal: bool = False,
    ) -> None:
        self.shards: dict[str, torch.Tensor] = {}
        """The live tensors that ``capture.restore`` must fill, by stored name. Only that module can combine shards."""
        self._stored = stored
        self._strides = strides or {}
        self._on_backward = on_backward
        self._written: dict[int, tuple[torch.Tensor, int]] = {}
        self._parameters: list[torch.Tensor] = []
        self._keeps_equal = keeps_equal
        self._kept: dict[int, GraphNode] = {}

    def keeps(self, node: GraphNode, live: Any) -> bool:
        """Return whether ``live`` already is the stored tensor or array. It cannot stand for two of them."""
        info = TensorNodeData(*node.data)
        if not self._keeps_equal or info.source != ValueSource.STORED or info.grad or info.device == "cuda":
            return False
        stored = self.stored_values(info)
        if node.kind is Kind.TENSOR and type(live) is torch.Tensor and not info.subclass:
            is_plain = live.is_cpu and live.layout is torch.strided and live.is_contiguous() and not live.requires_grad
            raw = as_bytes(live) if is_plain and live.dtype == stored.dtype else None
        elif node.label == "numpy:ndarray" and type(live) is sys.modules["numpy"].ndarray:
            raw = live.tobytes() if live.dtype == _numpy_dtype(info) else None
        else:
            return False
        is_equal = list(live.shape) == info.shape and raw == as_bytes(stored)
        return is_equal and self._kept.setdefault(id(live), node) is node

    def model_tensor(self, node: GraphNode, live: object, *, may_build: bool) -> torch.Tensor:
        """Find or allocate a model's tensor. Its values are filled in when the model is restored.

        Args:
            node: The captured node.
            live: The current value at the node's location.
            may_build: Whether a missing or resized tensor may be allocated, because the training loop had created it.

        Returns:
            The tensor, or ``MISSING``.
        """
        info = TensorNodeData(*node.data)
        is_plain = type(live) in (torch.Tensor, torch.nn.Parameter) and not hasattr(live, "ds_tensor")
        needs_new_tensor = not isinstance(live, torch.Tensor) or (is_plain and list(live.shape) != info.shape)
        if may_build and needs_new_tensor and not info.is_sharded:
            zeros = torch.zeros(info.shape, dtype=DTYPES[info.dtype], device=_device(info, live))
            live = _apply_type_and_grad(zeros, info)
        if not isinstance(live, torch.Tensor):
            return MISSING
        if info.is_sharded:
            self._parameters.append(live)
        return live

    def restore_constant(self, baseline_node: GraphNode) -> object:
        """Recreate a constant that this process lacks from the bytes in its baseline node, or return ``MISSING``."""
        info = TensorNodeData(*baseline_node.data)
        if info.raw is None:
            return MISSING
        if baseline_node.kind is Kind.ARRAY:
            return sys.modules["numpy"].frombuffer(info.raw, dtype=_numpy_dtype(info)).reshape(info.shape).copy()
        if info.raw:
            raw = torch.frombuffer(bytearray(info.raw), dtype=torch.uint8)
        else:
            raw = torch.empty(0)
        tensor = raw.view(DTYPES[info.dtype]).reshape(info.shape)
        return _apply_type_and_grad(tensor.to(_device(info, None)), info)

    def restore_view(self, node: GraphNode, base: object) -> torch.Tensor:
        """Recreate a view of the restored base tensor, or return ``MISSING`` if the base is not a tensor."""
        if not isinstance(base, torch.Tensor):
            return MISSING
        info = TensorNodeData(*node.data)
        if shard_spec_of(base) is not None:  # only aliases of the whole shard are views of a DTensor
            return base.detach() if info.is_sharded else base._local_tensor.detach()
        strides, offset = info.where
        source = base.detach() if base.requires_grad else base
        view = source.as_strided(info.shape, strides, offset)
        if view.shape == base.shape:
            return view.detach()  # ``detach_`` fails on a view
        return view

    def restore_tensor(
        self, index: int, node: GraphNode, live: Any, *, in_place: bool, keeps_shape: bool, rebinds: bool
    ) -> torch.Tensor:
        """Restore a tensor from its stored values. A sharded tensor is only registered in ``shards``.

        Args:
            index: The index of the captured node.
            node: The captured node.
            live: The current value at the node's location.
            in_place: Whether ``live`` may be overwritten.
            keeps_shape: Whether a changed setting determines the shape of ``live``. If so, only the overlapping region
                is copied.
            rebinds: Whether the program is about to use ``live`` itself, so that its ``data`` must be replaced.

        Returns:
            ``live`` or a new tensor, or ``MISSING`` if no layout is known for a sharded tensor.
        """
        info = TensorNodeData(*node.data)
        name, bundle_row = info.where
        if isinstance(live, torch.Tensor) and is_freed(live):
            live = None
        has_same_shape = isinstance(live, torch.Tensor) and list(live.shape) == info.shape
        if in_place and has_same_shape and bundle_row is None and info.is_sharded != (shard_spec_of(live) is not None):
            self.shards[name] = live  # the layout may differ with a different world size
            return live
        if info.is_sharded:
            return self._shard_target(info, live)

        previous, version = self._written.get(index, (None, 0))
        if previous is not None and version == version_of(previous) and (previous is live or not in_place):
            return previous

        source = self.stored_values(info)
        is_compatible = isinstance(live, torch.Tensor) and live.dtype == source.dtype and shard_spec_of(live) is None
        with torch.inference_mode(is_compatible and live.is_inference()), torch.no_grad():
            if is_compatible and in_place and (list(live.shape) == info.shape or keeps_shape):
                overlap = _overlap(unexpand(live).shape, source.shape)
                copy_all([unexpand(live)[overlap]], [source[overlap]])
            elif is_compatible and (in_place or rebinds):
                live.data = self._copy_to_device(info, source, live)
            else:
                created = _apply_type_and_grad(self._copy_to_device(info, source, live), info)
                live = self._attach_grad_fn(created, info)
        self._written[index] = live, version_of(live)
        return live

    def stored_values(self, info: TensorNodeData) -> torch.Tensor:
        """Return the snapshot's own copy of a stored tensor, or the bytes of an array."""
        name, row = info.where
        if row is None:
            return self._stored[name]
        return self._stored[name][row]

    def _copy_to_device(self, info: TensorNodeData, source: torch.Tensor, live: object) -> torch.Tensor:
        name, _ = info.where
        strides, offset = info.layout or (self._strides.get(name), 0)
        tensor = allocate_like(source, strides, offset, _device(info, live))
        copy_all([tensor], [source])
        if list(tensor.shape) == info.shape:
            return tensor
        return tensor.expand(info.shape)

    def _attach_grad_fn(self, tensor: torch.Tensor, info: TensorNodeData) -> torch.Tensor:
        """Give a placeholder ``grad_fn`` that calls ``on_backward`` to a tensor that had an autograd graph."""
        if info.grad < HAS_GRAD_FN:
            return tensor
        on_backward = self._on_backward
        tensor.register_hook(lambda _: on_backward())
        with torch.enable_grad():
            return tensor.clone()  # the program may modify the tensor in place, which a leaf does not allow

    def _shard_target(self, info: TensorNodeData, live: object) -> torch.Tensor:
        """Register and return a sharded tensor of the right shape to restore into, or return ``MISSING``."""
        name, _ = info.where
        previous = self.shards.get(name)
        for template in (previous, live, *self._parameters):
            if shard_spec_of(template) is None or list(template.shape) != info.shape:
                continue
            if template is live or template is previous:
                self.shards[name] = template
            else:
                self.shards[name] = torch.empty_like(template, dtype=DTYPES[info.dtype]).detach()
            return self.shards[name]
        return MISSING

    def restore_array(self, node: GraphNode, live: Any, *, in_place: bool, keeps_shape: bool) -> object:
        """Restore an array from its stored bytes, and return ``live`` or a new array.

        Args:
            node: The captured node.
            live: The current value at the node's location.
            in_place: Whether ``live`` may be overwritten.
            keeps_shape: Whether a changed setting determines the shape of ``live``. If so, only the overlapping region
                of a NumPy array is copied.
        """
        info = TensorNodeData(*node.data)
        if info.source != ValueSource.STORED:
            return live
        raw = as_bytes(self.stored_values(info))
        if not node.label.startswith("numpy"):
            restored = bytearray(raw) if node.label.endswith("bytearray") else array.array(info.dtype, raw)
            if not in_place:
                return restored
            live[:] = restored
            return live

        values = sys.modules["numpy"].frombuffer(raw, dtype=_numpy_dtype(info)).reshape(info.shape)
        is_compatible = in_place and live.dtype == values.dtype and live.flags.writeable
        if is_compatible and (live.shape == values.shape or keeps_shape):
            overlap = _overlap(live.shape, values.shape)
            live[overlap] = values[overlap]
            return live
        return values.copy()


def _numpy_dtype(info: TensorNodeData) -> object:
    """Return the type of an array's elements. A structured type is stored as the list of its fields."""
    if info.dtype.startswith("["):
        return sys.modules["numpy"].lib.format.descr_to_dtype(ast.literal_eval(info.dtype))
    return info.dtype


def _overlap(shape: Sequence[int], other_shape: Sequence[int]) -> tuple[slice, ...]:
    """Return the slices that select the region common to two shapes."""
    return tuple(slice(min(sizes)) for sizes in zip(shape, other_shape, strict=False))


def _device(info: TensorNodeData, live: Any) -> torch.device:
    if info.device != "cuda":
        return torch.device("cpu")
    if getattr(live, "is_cuda", False):
        return live.device
    return torch.device("cuda", torch.cuda.current_device())


def _apply_type_and_grad(tensor: torch.Tensor, info: TensorNodeData) -> torch.Tensor:
    if info.subclass:
        cls = names.find_class(info.subclass)
        if not (isinstance(cls, type) and issubclass(cls, torch.Tensor)):
            raise LookupError(f"the snapshot's tensor class {info.subclass} is not defined in this process")
        tensor = tensor.as_subclass(cls)
    if info.is_parameter:
        return torch.nn.Parameter(tensor, requires_grad=bool(info.grad))
    if info.grad:
        return tensor.requires_grad_()
    return tensor


restarted_files: set[tuple[int, int]] = set()
"""The (device, inode) of each file that a resume has started from scratch. Captured positions do not apply to them."""


def restore_file(node: GraphNode, path: str, live: Any) -> object:
    """Restore an open file to its captured position, reopening it if necessary, and return the file object.

    A write-only file that is not in append mode is truncated at that position, which removes the output of lost steps.
    """
    saved_path, mode, encoding, position, size = FileNodeData(*node.data)
    is_open = not getattr(live, "closed", True) and (not path or getattr(live, "name", None) == path)
    if "r" in mode and "+" not in mode:
        with contextlib.suppress(OSError):  # the comparison after the restore reports this file
            if not is_open:
                live = open(path, "rb" if "b" in mode else "r", encoding=encoding)  # noqa: SIM115
            live.seek(position)
        return live
    if not is_open:
        if (live is None or live is MISSING) and Path(path).is_file():
            return open(path, "ab" if "b" in mode else "a", encoding=encoding)
        return live

    live.flush()
    has_position = "a" not in mode and "a" not in live.mode and (position > 0 or size == 0 or "+" in mode)
    status = os.fstat(live.fileno())
    is_same_file = path == saved_path and (status.st_dev, status.st_ino) not in restarted_files
    if has_position and is_same_file and position <= status.st_size:
        live.seek(position)
        if "r" not in mode and "+" not in mode:
            live.truncate()
    return live

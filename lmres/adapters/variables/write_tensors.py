"""Give the tensors, arrays and files of a new process what a graph has for them."""

import array
import contextlib
import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch

from lmres.adapters.capture.tensors import DTYPES, as_bytes, core, is_freed, spec_of
from lmres.adapters.capture.transfer import copy_all
from lmres.adapters.variables import names
from lmres.adapters.variables.baseline import version_of
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.nodes import GraphNode, Kind
from lmres.adapters.variables.tensors import Described, ValueSource


class TensorWriter:
    """Writes the tensors and arrays of one graph, which are ``stored`` by name. Those that were not contiguous have
    ``strides``. ``on_backward`` is called if a backward reaches a tensor whose autograd graph was lost."""

    def __init__(
        self,
        stored: Mapping[str, torch.Tensor],
        strides: Mapping[str, list[int]] | None = None,
        on_backward: Callable[[], None] = lambda: None,
    ) -> None:
        self.shards: dict[str, torch.Tensor] = {}
        """The sharded tensors that must get the values of these names. Only ``capture.restore`` can join shards."""
        self._stored = stored
        self._strides = strides or {}
        self._on_backward = on_backward
        self._written: dict[int, tuple[torch.Tensor, int]] = {}
        self._parameters: list[torch.Tensor] = []

    def kept(self, node: GraphNode, live: object, *, may_build: bool) -> torch.Tensor:
        """Return the tensor of a model. The restore of the model fills it. ``may_build``: the loop has made it."""
        described = Described(*node.data)
        is_plain = type(live) in (torch.Tensor, torch.nn.Parameter) and not hasattr(live, "ds_tensor")
        is_other = not isinstance(live, torch.Tensor) or (is_plain and list(live.shape) != described.shape)
        if may_build and is_other and not described.is_sharded:
            zeros = torch.zeros(described.shape, dtype=DTYPES[described.dtype], device=_device(described, live))
            live = _as_described(zeros, described)
        if not isinstance(live, torch.Tensor):
            return MISSING
        if described.is_sharded:
            self._parameters.append(live)
        return live

    def constant(self, first: GraphNode) -> object:
        """Return a constant that the set-up has not made, from its node in the baseline."""
        described = Described(*first.data)
        if described.raw is None:
            return MISSING
        if first.kind is Kind.ARRAY:
            return sys.modules["numpy"].frombuffer(described.raw, dtype=described.dtype).reshape(described.shape).copy()
        if described.raw:
            raw = torch.frombuffer(bytearray(described.raw), dtype=torch.uint8)
        else:
            raw = torch.empty(0)
        made = raw.view(DTYPES[described.dtype]).reshape(described.shape)
        return _as_described(made.to(_device(described, None)), described)

    def view(self, node: GraphNode, base: object) -> torch.Tensor:
        if not isinstance(base, torch.Tensor):
            return MISSING
        described = Described(*node.data)
        made = (base.detach() if base.requires_grad else base).as_strided(described.shape, *described.where)
        return made.detach() if made.shape == base.shape else made  # ``detach_`` refuses a view

    def stored(
        self, index: int, node: GraphNode, live: Any, *, in_place: bool, keeps_shape: bool, rebinds: bool
    ) -> torch.Tensor:
        """Return a tensor with the stored values: ``live`` if it may be changed ``in_place``. ``keeps_shape``: its
        shape follows from a new setting. ``rebinds``: the program is about to use this very object."""
        described = Described(*node.data)
        if isinstance(live, torch.Tensor) and is_freed(live):
            live = None
        is_place = isinstance(live, torch.Tensor) and list(live.shape) == described.shape
        if in_place and is_place and described.where[1] is None and described.is_sharded != (spec_of(live) is not None):
            self.shards[described.where[0]] = live  # another number of ranks may have another layout
            return live
        if described.is_sharded:
            return self._sharded(described, live)
        known, version = self._written.get(index, (None, 0))
        if known is not None and version == version_of(known) and (known is live or not in_place):
            return known
        source = self._source(described)
        is_alike = isinstance(live, torch.Tensor) and live.dtype == source.dtype and spec_of(live) is None
        with torch.inference_mode(is_alike and live.is_inference()), torch.no_grad():
            if is_alike and in_place and (list(live.shape) == described.shape or keeps_shape):
                both = tuple(map(slice, map(min, core(live).shape, source.shape)))
                copy_all([core(live)[both]], [source[both]])
            elif is_alike and (in_place or rebinds):
                live.data = self._new(described, source, live)
            else:
                live = self._with_graph(_as_described(self._new(described, source, live), described), described)
        self._written[index] = live, version_of(live)
        return live

    def _source(self, described: Described) -> torch.Tensor:
        name, row = described.where
        if row is None:
            return self._stored[name]
        return self._stored[name][row]

    def _new(self, described: Described, source: torch.Tensor, live: object) -> torch.Tensor:
        made = torch.empty(source.shape, dtype=source.dtype, device=_device(described, live))
        if (strides := self._strides.get(described.where[0])) is not None:  # kernels are chosen by the layout
            order = sorted(range(source.dim()), key=lambda dim: -strides[dim])
            made = torch.empty_permuted(source.shape, order, dtype=source.dtype, device=made.device)
        copy_all([made], [source])
        if list(made.shape) == described.shape:
            return made
        return made.expand(described.shape)

    def _with_graph(self, made: torch.Tensor, described: Described) -> torch.Tensor:
        if described.grad < 2:
            return made
        on_backward = self._on_backward
        made.register_hook(lambda _: on_backward())
        with torch.enable_grad():
            return made.clone()  # the program may add to it in place, which a leaf does not allow

    def _sharded(self, described: Described, live: object) -> torch.Tensor:
        name = described.where[0]
        alike = (self.shards.get(described.where[0]), live, *self._parameters)
        like = next((each for each in alike if spec_of(each) is not None and list(each.shape) == described.shape), None)
        if like is None:
            return MISSING
        is_place = like is live or like is alike[0]
        self.shards[name] = like if is_place else torch.empty_like(like, dtype=DTYPES[described.dtype]).detach()
        return self.shards[name]

    def array(self, node: GraphNode, live: Any, *, in_place: bool, keeps_shape: bool) -> object:
        described = Described(*node.data)
        if described.holds != ValueSource.STORED:
            return live
        raw = as_bytes(self._source(described))
        if not node.label.startswith("numpy"):
            made = bytearray(raw) if node.label.endswith("bytearray") else array.array(described.dtype, raw)
            if in_place:
                live[:] = made
            return live if in_place else made
        values = sys.modules["numpy"].frombuffer(raw, dtype=described.dtype).reshape(described.shape)
        is_alike = in_place and live.dtype == values.dtype and live.flags.writeable
        if is_alike and (live.shape == values.shape or keeps_shape):
            both = tuple(map(slice, map(min, live.shape, values.shape)))
            live[both] = values[both]
            return live
        return values.copy()


def _device(described: Described, live: Any) -> torch.device:
    if described.device != "cuda":
        return torch.device("cpu")
    if getattr(live, "is_cuda", False):
        return live.device
    return torch.device("cuda", torch.cuda.current_device())


def _as_described(made: torch.Tensor, described: Described) -> torch.Tensor:
    if described.subclass:
        kind = names.find_class(described.subclass)
        if not (isinstance(kind, type) and issubclass(kind, torch.Tensor)):
            raise LookupError(f"the tensor class {described.subclass} is not defined")
        made = made.as_subclass(kind)
    if described.is_parameter:
        return torch.nn.Parameter(made, requires_grad=bool(described.grad))
    return made.requires_grad_() if described.grad else made


restarted_files: set[tuple[int, int]] = set()
"""The device and the inode of each file that a resume has begun anew. A captured position does not apply to it."""


def file_at(node: GraphNode, path: str, live: Any) -> object:
    """Return the open file of a node, at its position. A log that is not appended to loses the lines of lost steps."""
    _, mode, encoding, at, *size = node.data
    is_open = not getattr(live, "closed", True) and (not path or getattr(live, "name", None) == path)
    if "r" in mode and "+" not in mode:
        with contextlib.suppress(OSError):  # the comparison names it
            live = live if is_open else open(path, "rb" if "b" in mode else "r", encoding=encoding)  # noqa: SIM115
            live.seek(at)
        return live
    if not is_open:
        if (live is None or live is MISSING) and Path(path).is_file():
            return open(path, "ab" if "b" in mode else "a", encoding=encoding)
        return live
    live.flush()
    is_placed = "a" not in mode and "a" not in live.mode and (at > 0 or size == [0] or "+" in mode)
    status = os.fstat(live.fileno())
    is_same_file = path == node.data[0] and (status.st_dev, status.st_ino) not in restarted_files
    if is_placed and is_same_file and at <= status.st_size:
        live.seek(at)
        if "r" not in mode and "+" not in mode:
            live.truncate()
    return live

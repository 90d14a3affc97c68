"""Record collectives below Python, including those that DDP's reducer or a compiled graph starts.

Each operation of the ``c10d`` library passes through torch's dispatcher. Our function is registered there under a
dispatch key that all these operations pass and that torch does not use for them. It records the operation and passes it
on. Operations that a program starts directly on a backend, without torch, are not recorded.

An operation on CUDA tensors is only queued, so it also gets a span on the device's timeline, and so does each wait.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from functools import partial
from threading import get_ident
from typing import Any

import torch
from torch._ops import OpOverload

from lmres.adapters.interpose.untraced import untraced
from lmres.adapters.watch.groups import PageMemory, WatchedGroup, ranks_of, ranks_text
from lmres.adapters.watch.marks import BACKWARD, COLLECTIVE, WorkerWatch
from lmres.adapters.watch.timeline import WAIT, DeviceTimeline
from lmres.link.page import (
    COUNTERS,
    COUNTERS_AT,
    OP_BYTES,
    PARTNERS,
    PARTNERS_AT,
    PARTNERS_WITHIN_STEPS,
    SHAPE_BYTES,
)

NOT_COUNTED = ("send", "recv", "recv_any_source")
"""These are not counted, because their number legitimately differs between the ranks of a group."""
_WITH_PARTNER = (b"send", b"recv")
"""Their argument after the group is the other rank, counted within the group."""
BLOCKING = ("monitored_barrier",)
_KEY = "BackendSelect"
_MAX_SHAPES = 4096
_MAX_GROUPS = 4096
_UNEQUAL = "alltoall"
"""For these operations only the type is recorded, because shapes legitimately differ between ranks."""
_SECOND = ("gather", "gather_into_tensor")
"""The shape is taken from the second argument, because the first is empty on ranks that receive nothing."""
_HOST, _ELSEWHERE = -1, -2
"""Where a tensor is, if not on a CUDA device: on the CPU; on another kind of device, or there is no tensor."""
_libraries: list[torch.library.Library] = []
"""Torch removes our functions when these are freed."""


class Collectives:
    """Our functions in torch's dispatcher. They stay there until the process ends."""

    def __init__(self, watch: WorkerWatch, page: PageMemory) -> None:
        self._watch = watch
        self._groups: dict[tuple[str, int], WatchedGroup | None] = {}
        self._members: dict[WatchedGroup, list[int]] = {}
        self._shapes: dict[Hashable, bytes] = {}
        self._unbox = torch.distributed.ProcessGroup.unbox
        self._key = getattr(torch._C.DispatchKey, _KEY)
        self._modes = getattr(torch._C, "_len_torch_function_stack", lambda: 0)
        self._backward = -1
        self._partners = Partners(page)

    def install(self) -> None:
        """Register our functions."""
        for function in (DeviceTimeline.open, DeviceTimeline.close, DeviceTimeline.launch, self._await_backward):
            untraced(function.__code__, all_below=True)
        for wrapper in (DeviceTimeline.waiting, self._launch):
            untraced(wrapper.__code__)
        library = torch.library.Library("c10d", "IMPL")
        _libraries.append(library)
        for name in _names("c10d"):
            op = getattr(torch.ops.c10d, name).default
            arguments = op._schema.arguments
            places = [i for i, a in enumerate(arguments) if "ProcessGroup" in str(a.type)]
            if not places or self._has_kernel(f"c10d::{name}"):
                continue
            flags = [i for i, a in enumerate(arguments) if a.name == "async_op"]
            kernel = self._kernel(op, name.strip("_"), places[0], flags[0] if flags else len(arguments))
            library.impl(name, kernel, _KEY, with_keyset=True)
        for name in ("wait_tensor", "wait_tensors"):
            self._install_wait(name)

    def _install_wait(self, name: str) -> None:
        """Record an operation with which compiled graphs and distributed tensors wait."""
        if name not in _names("_c10d_functional") or self._has_kernel(f"_c10d_functional::{name}"):
            return
        library = torch.library.Library("_c10d_functional", "IMPL")
        _libraries.append(library)
        op = getattr(torch.ops._c10d_functional, name).default
        watch, key, device = self._watch, self._key, self._watch.device

        def wait(keyset: torch._C.DispatchKeySet, *args: object) -> object:
            thread = get_ident()
            call = partial(device.waiting, op.redispatch) if thread in device.waiters else op.redispatch
            if not watch.on or thread != watch.main:
                return call(keyset.remove(key), *args)
            return watch.within(COLLECTIVE, call, (keyset.remove(key), *args), {})

        library.impl(name, wait, _KEY, with_keyset=True)

    def _has_kernel(self, name: str) -> bool:
        return bool(torch._C._dispatch_has_kernel_for_dispatch_key(name, _KEY))

    def _kernel(self, op: OpOverload, name: str, group_at: int, flag_at: int) -> Callable[..., object]:
        watch, key, note, codes = self._watch, self._key, self._note, self._watch.codes
        encoded = name.encode()[:OP_BYTES]
        counts = name not in NOT_COUNTED
        tensor_at = 1 if name in _SECOND else 0
        typed = _UNEQUAL in name
        blocking = name in BLOCKING

        def kernel(keyset: torch._C.DispatchKeySet, *args: object, **kwargs: object) -> object:
            keyset = keyset.remove(key)
            if not watch.on:
                return op.redispatch(keyset, *args, **kwargs)
            group, number, place = note(encoded, args, group_at, tensor_at, counts, typed)
            waits = blocking or (flag_at < len(args) and args[flag_at] is False)
            if group is None:
                return op.redispatch(keyset, *args, **kwargs)
            call = op.redispatch if place < 0 else partial(self._launch, op, place, group, number, waits)
            if (codes[-1] == BACKWARD and not waits) or get_ident() != watch.main:
                return call(keyset, *args, **kwargs)
            result = watch.within(COLLECTIVE, call, (keyset, *args), kwargs)
            if waits and number and place == _HOST:  # on a device, a wait may return before the operation has completed
                if blocking:
                    watch.over(group, number)
                else:
                    watch.sync = (group, number)
            return result

        return kernel

    def _launch(
        self,
        op: OpOverload,
        device: int,
        group: WatchedGroup,
        number: int,
        waits: bool,
        /,
        *args: object,
        **kwargs: object,
    ) -> object:
        """Queue an operation on a device, inside a span."""
        timeline = self._watch.device
        if group.started < 0 and number:
            self._watch.started(group, number - 1)
        span = timeline.launch(device, group, number)
        try:
            if span is not None and not waits:
                timeline.waiters.update((self._watch.main, get_ident()))
                self._await_backward()
            return op.redispatch(*args, **kwargs)
        finally:
            timeline.close(span)

    def _await_backward(self) -> None:
        """Put a span around the callbacks that end the current backward, if there is one.

        DDP's reducer waits for its collectives there, in C++. It queues its callback after its last collective, so
        ours runs first. A callback that ours queues runs last.
        """
        backward = torch._C._current_graph_task_id()
        if backward in (-1, self._backward):
            return
        self._backward = backward
        timeline, queue = self._watch.device, torch.autograd.Variable._execution_engine.queue_callback
        queue(lambda: queue(partial(timeline.close, timeline.open(WAIT, sure=False))))

    def _note(
        self, op: bytes, args: Sequence[Any], group_at: int, tensor_at: int, counts: bool, typed: bool
    ) -> tuple[WatchedGroup | None, int, int]:
        """Record an operation. Return its group (None for one rank), number, and the place of its tensor."""
        try:
            self._watch.sync = None
            process_group = self._unbox(args[group_at])
            key = (process_group.group_name, process_group.size())
            group = self._groups[key] if key in self._groups else self._new_group(key, process_group)
            if group is None:
                return None, 0, _ELSEWHERE
            if op in _WITH_PARTNER:
                self._note_partner(group, process_group, args[group_at + 1], sends=op == b"send")
            shape, place = self._describe(args[tensor_at], typed)
            return group, self._watch.entered(group, op, shape, counts=counts), place
        except Exception as error:
            self._watch.failed(error)
            return None, 0, _ELSEWHERE

    def _note_partner(
        self, group: WatchedGroup, process_group: torch.distributed.ProcessGroup, other: int, *, sends: bool
    ) -> None:
        if group not in self._members:
            self._members[group] = ranks_of(process_group)
        ranks, own = self._members[group], process_group.rank()
        if 0 <= other < len(ranks) and 0 <= own < len(ranks):
            self._partners.note(ranks[other] - ranks[own], sends=sends)

    def _new_group(self, key: tuple[str, int], process_group: torch.distributed.ProcessGroup) -> WatchedGroup | None:
        """Return a new record for this group; None for a group of one."""
        if len(self._groups) >= _MAX_GROUPS:
            self._groups.clear()
            self._members.clear()
        group = None
        if key[1] > 1:
            group = WatchedGroup(key[0], ranks_text(ranks_of(process_group)))
        self._groups[key] = group
        return group

    def _describe(self, tensors: object, typed: bool) -> tuple[bytes, int]:
        """Return the first tensor's type and shape as text, and its place."""
        while isinstance(tensors, (list, tuple)):
            if not tensors:
                return b"", _ELSEWHERE
            tensors = tensors[0]
        if self._modes():  # the program intercepts tensor functions; ours must not reach it
            with torch._C.DisableTorchFunction():
                return self._text(tensors, typed), _place(tensors)
        return self._text(tensors, typed), _place(tensors)

    def _text(self, tensor: torch.Tensor, typed: bool) -> bytes:
        key = (tensor.dtype, None if typed else tensor.shape)
        text = self._shapes.get(key)
        if text is None:
            if len(self._shapes) >= _MAX_SHAPES:
                self._shapes.clear()
            dtype, shape = key
            name = str(dtype).removeprefix("torch.")
            text = (name if shape is None else f"{name}{list(shape)}").encode()[:SHAPE_BYTES]
            self._shapes[key] = text
        return text


def _place(tensor: torch.Tensor) -> int:
    """Return the index of the tensor's CUDA device, ``_HOST`` or ``_ELSEWHERE``."""
    return _HOST if tensor.is_cpu else tensor.device.index if tensor.is_cuda else _ELSEWHERE


def _names(library: str) -> list[str]:
    """Return the names of a library's operations, without overloads."""
    start = f"{library}::"
    names = {name[len(start) :] for name in torch._C._dispatch_get_all_op_names() if name.startswith(start)}
    return sorted(name for name in names if "." not in name)


class Partners:
    """Notes the ranks before and after this one in a pipeline, without knowing the framework.

    Neighbouring stages exchange tensors in both directions in every step: activations one way, gradients back. The
    gathering of metrics sends in one direction only. A ring of context parallelism that goes back in the backward looks
    like an interleaved pipeline, so its ranks are compared with those at the same place in other rings.

    The partners of a step are written to the page when the next step's first send or receive begins.
    """

    def __init__(self, page: PageMemory) -> None:
        self._page = page
        self._step = 0
        self._sent: set[int] = set()
        self._received: set[int] = set()

    def note(self, distance: int, *, sends: bool) -> None:
        """Record a send or a receive. ``distance``: the other rank minus this one."""
        step = COUNTERS.unpack_from(self._page, COUNTERS_AT)[0]
        if step != self._step:
            both = self._sent & self._received
            if both and step - self._step <= PARTNERS_WITHIN_STEPS:
                PARTNERS.pack_into(self._page, PARTNERS_AT, step, min(both), max(both))
            self._step, self._sent, self._received = step, set(), set()
        (self._sent if sends else self._received).add(distance)

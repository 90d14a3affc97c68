"""Record collectives below Python, including those that DDP's reducer or a compiled graph starts.

Each operation of the ``c10d`` library passes through torch's dispatcher. Our function is registered there under a
dispatch key that all these operations pass and that torch does not use for them. It records the operation and passes it
on. Operations that a program starts directly on a backend, without torch, are not recorded.

An operation on CUDA tensors is only queued, so it also gets a span on the device's timeline, and so does each wait.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from threading import get_ident
from typing import Any

import torch
from torch._ops import OpOverload

from lmres.adapters.interpose.patches import untraced
from lmres.adapters.watch.groups import PageMemory, WatchedGroup, ranks_of, ranks_text
from lmres.adapters.watch.marks import BACKWARD, COLLECTIVE, WorkerWatch
from lmres.adapters.watch.timeline import WAIT, DeviceTimeline
from lmres.link import page as layout

_WITH_PARTNER = (b"send", b"recv")
"""Their argument after the group is the other rank, counted within the group."""
_KEY = "BackendSelect"
_MAX_GROUPS = 4096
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
        self._unbox = torch.distributed.ProcessGroup.unbox
        self._key = getattr(torch._C.DispatchKey, _KEY)
        self._modes = getattr(torch._C, "_len_torch_function_stack", lambda: 0)
        self._backward = -1
        self._partners = Partners(page)

    def install(self) -> None:
        timeline = (DeviceTimeline.open, DeviceTimeline.close, DeviceTimeline.launch)
        for function in (*timeline, self._await_backward, self._note):
            untraced(function.__code__, all_below=True)
        for wrapper in (DeviceTimeline.waiting, self._launch):
            untraced(wrapper.__code__)
        library = torch.library.Library("c10d", "IMPL")
        _libraries.append(library)
        for name in _names("c10d"):
            op = getattr(torch.ops.c10d, name).default
            arguments = op._schema.arguments
            places = [i for i, a in enumerate(arguments) if "ProcessGroup" in str(a.type)]
            if not places:
                continue
            flags = [i for i, a in enumerate(arguments) if a.name == "async_op"]
            kernel = self._kernel(op, name.strip("_"), places[0], flags[0] if flags else len(arguments))
            library.impl(name, kernel, _KEY, with_keyset=True)
        functional = torch.library.Library("_c10d_functional", "IMPL")
        _libraries.append(functional)
        for name in sorted({"wait_tensor", "wait_tensors"}.intersection(_names("_c10d_functional"))):
            functional.impl(name, self._wait(getattr(torch.ops._c10d_functional, name).default), _KEY, with_keyset=True)

    def _wait(self, op: OpOverload) -> Callable[..., object]:
        """Record an operation with which compiled graphs and distributed tensors wait."""
        watch = self._watch
        key = self._key
        device = self._watch.device

        def wait(keyset: torch._C.DispatchKeySet, *args: object) -> object:
            thread = get_ident()
            if thread in device.waiters:
                call = partial(device.waiting, op.redispatch)
            else:
                call = op.redispatch
            if not watch.on or thread != watch.main:
                return call(keyset.remove(key), *args)
            return watch.within(COLLECTIVE, call, (keyset.remove(key), *args), {})

        return wait

    def _kernel(self, op: OpOverload, name: str, group_at: int, flag_at: int) -> Callable[..., object]:
        watch = self._watch
        key = self._key
        note = self._note
        codes = self._watch.codes
        encoded = name.encode()[: layout.OP_BYTES]
        counts = name not in ("send", "recv", "recv_any_source")  # their number legitimately differs between ranks
        tensor_at = 1 if name in ("gather", "gather_into_tensor") else 0  # the first is empty where nothing arrives
        typed = "alltoall" in name  # only the type is recorded, because shapes legitimately differ between ranks
        blocking = name == "monitored_barrier"

        def kernel(keyset: torch._C.DispatchKeySet, *args: object, **kwargs: object) -> object:
            keyset = keyset.remove(key)
            if not watch.on:
                return op.redispatch(keyset, *args, **kwargs)
            group, number, place = note(encoded, args, group_at, tensor_at, counts, typed)
            waits = blocking or (flag_at < len(args) and args[flag_at] is False)
            if group is None:
                return op.redispatch(keyset, *args, **kwargs)
            if place < 0:
                call = op.redispatch
            else:
                call = partial(self._launch, op, place, group, number, waits)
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
        self, op: OpOverload, device: int, group: WatchedGroup, number: int, waits: bool, /, *args: object, **kw: object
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
            return op.redispatch(*args, **kw)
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
        timeline = self._watch.device
        queue = torch.autograd.Variable._execution_engine.queue_callback
        queue(lambda: queue(partial(timeline.close, timeline.open(WAIT, sure=False))))

    def _note(
        self, op: bytes, args: Sequence[Any], group_at: int, tensor_at: int, counts: bool, typed: bool
    ) -> tuple[WatchedGroup | None, int, int]:
        """Record an operation. Return its group (None for one rank), number, and the place of its tensor."""
        try:
            self._watch.sync = None
            process_group = self._unbox(args[group_at])
            key = (process_group.group_name, process_group.size())
            if key not in self._groups:
                if len(self._groups) >= _MAX_GROUPS:
                    self._groups.clear()
                    self._members.clear()
                self._groups[key] = WatchedGroup(key[0], ranks_text(ranks_of(process_group))) if key[1] > 1 else None
            group = self._groups[key]
            if group is None:
                return None, 0, _ELSEWHERE
            if op in _WITH_PARTNER:
                if group not in self._members:
                    self._members[group] = ranks_of(process_group)
                ranks, own, other = self._members[group], process_group.rank(), args[group_at + 1]
                if 0 <= other < len(ranks) and 0 <= own < len(ranks):
                    self._partners.note(ranks[other] - ranks[own], sends=op == b"send")
            shape, place = self._describe_first(args[tensor_at], typed)
            return group, self._watch.entered(group, op, shape, counts=counts), place
        except Exception as error:
            self._watch.failed(error)
            return None, 0, _ELSEWHERE

    def _describe_first(self, tensors: object, typed: bool) -> tuple[bytes, int]:
        while isinstance(tensors, (list, tuple)):
            if not tensors:
                return b"", _ELSEWHERE
            tensors = tensors[0]
        if self._modes():  # the program intercepts tensor functions; ours must not reach it
            with torch._C.DisableTorchFunction():
                return _describe(tensors, typed)
        return _describe(tensors, typed)


@lru_cache(maxsize=4096)
def _text(dtype: torch.dtype, shape: torch.Size | None) -> bytes:
    name = str(dtype).removeprefix("torch.")
    return (name if shape is None else f"{name}{list(shape)}").encode()[: layout.SHAPE_BYTES]


def _describe(tensor: torch.Tensor, typed: bool) -> tuple[bytes, int]:
    """Return the type and shape as text, and the index of the CUDA device, ``_HOST`` or ``_ELSEWHERE``."""
    if tensor.is_cpu:
        place = _HOST
    elif tensor.is_cuda:
        place = tensor.device.index
    else:
        place = _ELSEWHERE
    return _text(tensor.dtype, None if typed else tensor.shape), place


def _names(library: str) -> list[str]:
    """Return the names of a library's operations that have no function under our key yet, without overloads."""
    start = f"{library}::"
    names = {name for name in torch._C._dispatch_get_all_op_names() if name.startswith(start) and "." not in name}
    free = (name for name in names if not torch._C._dispatch_has_kernel_for_dispatch_key(name, _KEY))
    return sorted(name.removeprefix(start) for name in free)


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
        step = layout.COUNTERS.unpack_from(self._page, layout.COUNTERS_AT)[0]
        if step != self._step:
            both = self._sent & self._received
            if both and step - self._step <= layout.PARTNERS_WITHIN_STEPS:
                layout.PARTNERS.pack_into(self._page, layout.PARTNERS_AT, step, min(both), max(both))
            self._step = step
            self._sent = set()
            self._received = set()
        (self._sent if sends else self._received).add(distance)

"""Record collectives in torch's dispatcher, including those that DDP's reducer or a compiled graph launches.

Every ``c10d`` operator passes through the dispatcher. This module registers a kernel for each operator, under a
dispatch key that all calls pass through and that torch does not use for these operators. The kernel records the call
and redispatches it. Operations that a program launches directly on a backend, bypassing torch, are not recorded.

An operation on CUDA tensors is only queued, so its launch and each wait also get a span on the ``DeviceTimeline``.
The operations in a CUDA graph are recorded at each replay, by ``GraphedCollectives``.

Leaving C++ for a kernel costs more than a small collective, even if the kernel does nothing. The kernels and the
wrappers of waits are therefore installed only for some steps (see ``sampling``).
"""

from __future__ import annotations

import dis
import sys
import traceback
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from threading import get_ident
from time import perf_counter_ns
from types import CodeType, FrameType
from typing import Any

import torch
from torch._ops import OpOverload
from torch.compiler import is_compiling

from lmres.adapters.detectors.watch.graphed_collectives import GraphedCollectives
from lmres.adapters.detectors.watch.groups import PageMemory, WatchedGroup, global_ranks
from lmres.adapters.detectors.watch.timeline import WAIT, DeviceTimeline
from lmres.adapters.detectors.watch.worker_watch import WorkerWatch
from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.runtime.step_hooks import BACKWARD, COLLECTIVE, cost
from lmres.link import page as layout

_POINT_TO_POINT_OPS = (b"send", b"recv")
"""Operators in which the peer's group rank follows the process group argument."""
_DISPATCH_KEY = "BackendSelect"
_MAX_GROUPS = 4096
_HOST = -1
"""The device index that stands for the CPU."""
_OTHER_DEVICE = -2
"""The device index for a tensor that is neither on the CPU nor on CUDA, and for a call without a tensor."""
_KEPT_REGISTRATIONS = 8
_PROBE_CALLS = 8
_WAITING_MODULES = ("distributed_c10d", "_functional_collectives")
_WAITING_FILES = tuple(f"{torch.distributed.__path__[0]}/{name}.py" for name in _WAITING_MODULES)
_WAITING_NAMES = frozenset({"wait", "wait_tensor", "monitored_barrier"})


@dataclass(slots=True, kw_only=True)
class GroupUse:
    """How the program has used a process group on one type of device.

    Attributes:
        is_reducing: Whether it has launched an operation during a backward pass.
        is_in_background: Whether a thread other than the main thread and the autograd threads has used it.
    """

    is_reducing: bool = False
    is_in_background: bool = False


class CollectiveRecorder:
    """Records every c10d operation and wait on the progress page, while it is installed."""

    def __init__(self, watch: WorkerWatch, page: PageMemory) -> None:
        self.graphed = GraphedCollectives(watch)
        self.uses: dict[tuple[str, str], GroupUse] = {}
        """The uses of groups with several ranks, by the group's name and the type of device."""
        self._watch = watch
        self._groups: dict[tuple[str, int], WatchedGroup | None] = {}
        self._unbox = torch.distributed.ProcessGroup.unbox
        self._key = getattr(torch._C.DispatchKey, _DISPATCH_KEY)
        self._function_mode_count = getattr(torch._C, "_len_torch_function_stack", lambda: 0)
        self._graph_task_id = -1
        self._neighbors = PipelineNeighborTracker(page)
        self._wait_sites: set[tuple[CodeType, int]] = set()
        self._kernels = self._make_kernels()
        self._libraries: list[torch.library.Library] = []
        self._removed_kernels: deque[list[object]] = deque(maxlen=_KEPT_REGISTRATIONS)
        self._dispatch_ns = 0
        """The time that a call loses by leaving C++ for a kernel and redispatching."""
        dist = torch.distributed
        self._wrappers = (
            patches.SwitchedWrapper(table.COLLECTIVE_WAITS, dist.Work, "wait", self._wrap_work_wait),
            patches.SwitchedWrapper(table.COLLECTIVE_WAITS, dist, "_broadcast_coalesced", self._wrap_broadcast),
        )

        timeline_methods = (DeviceTimeline.open, DeviceTimeline.mark, DeviceTimeline.close, DeviceTimeline.launch)
        for function in (*timeline_methods, self._record_backward_wait, self._record, self._note_wait_site):
            skip_compilation(function.__code__, recursive=True)
        for wrapper in (DeviceTimeline.run_in_wait_span, self._launch):
            skip_compilation(wrapper.__code__)

    def install(self) -> None:
        """Register the kernels, and wrap the functions that wait."""
        for namespace, kernels in self._kernels.items():
            library = torch.library.Library(namespace, "IMPL")
            self._libraries.append(library)
            for name, kernel in kernels.items():
                library.impl(name, kernel, _DISPATCH_KEY, with_keyset=True)
        for wrapper in self._wrappers:
            wrapper.install()
        self._watch.set_detailed(is_detailed=True)

    def remove(self) -> None:
        """Undo ``install``. Another thread may be about to run a kernel, so references keep the kernels alive."""
        self._watch.set_detailed(is_detailed=False)
        names = [f"{namespace}::{name}" for namespace, kernels in self._kernels.items() for name in kernels]
        self._removed_kernels.append([torch.library.get_kernel(name, _DISPATCH_KEY) for name in names])
        while self._libraries:
            self._libraries.pop()._destroy()
        patches.remove(table.COLLECTIVE_WAITS)

    def measure_dispatch(self) -> None:
        """Measure what an installed kernel costs outside its own code. Call it before the watch has started."""
        operator = torch.ops._c10d_functional.wait_tensor.default
        tensor = torch.empty(1, device="cpu")
        times_ns = []
        for _ in range(_PROBE_CALLS):
            start_ns = perf_counter_ns()
            operator(tensor)
            times_ns.append(perf_counter_ns() - start_ns)
        self._dispatch_ns = sorted(times_ns)[_PROBE_CALLS // 2]

    def is_waiting_at(self, frame: FrameType) -> bool:
        """Return whether a thread whose innermost frame is ``frame`` is in a call that waits for other ranks.

        That is a line at which a wait has been recorded, or a function of ``torch.distributed`` that waits.
        """
        frame = _skip_operator_frames(frame)
        code = frame.f_code
        if code.co_filename.startswith(_WAITING_FILES) and not _WAITING_NAMES.isdisjoint(code.co_names):
            return True
        return (code, frame.f_lineno) in self._wait_sites

    def _note_wait_site(self) -> None:
        """Remember the line that has called the calling wrapper."""
        frame = sys._getframe(1).f_back
        if frame is not None:
            frame = _skip_operator_frames(frame)
            self._wait_sites.add((frame.f_code, frame.f_lineno))

    def _make_kernels(self) -> dict[str, dict[str, Callable[..., object]]]:
        """Build the kernels, by the namespace and the name of their operator."""
        kernels = {}
        for name in _hookable_ops("c10d"):
            op = getattr(torch.ops.c10d, name).default
            arguments = op._schema.arguments
            group_indices = [index for index, arg in enumerate(arguments) if "ProcessGroup" in str(arg.type)]
            if not group_indices:
                continue
            async_index = next((index for index, arg in enumerate(arguments) if arg.name == "async_op"), len(arguments))
            kernels[name] = self._make_kernel(op, name.strip("_"), group_indices[0], async_index)

        wait_names = sorted({"wait_tensor", "wait_tensors"}.intersection(_hookable_ops("_c10d_functional")))
        waits = {name: self._make_wait_kernel(getattr(torch.ops._c10d_functional, name).default) for name in wait_names}
        return {"c10d": kernels, "_c10d_functional": waits}

    def _make_wait_kernel(self, op: OpOverload) -> Callable[..., object]:
        """Build the kernel that records a functional collective's wait, as used by compiled graphs and DTensor."""
        watch = self._watch
        key = self._key
        timeline = self._watch.timeline

        def wait(keyset: torch._C.DispatchKeySet, *args: object) -> object:
            thread = get_ident()
            if thread in timeline.waiters:
                call = partial(timeline.run_in_wait_span, op.redispatch)
            else:
                call = op.redispatch
            if not watch.enabled or thread != watch.main_thread_id:
                return call(keyset.remove(key), *args)
            cost.collectives_ns += self._dispatch_ns
            self._note_wait_site()
            return watch.run_in_phase(COLLECTIVE, call, (keyset.remove(key), *args), {})

        return wait

    def _wrap_work_wait(self, original: Callable[..., object]) -> Callable[..., object]:
        """Wrap ``Work.wait`` to record a collective phase, and the completion of a pending synchronous operation."""
        watch = self._watch
        timeline = watch.timeline
        wait_in_span = partial(timeline.run_in_wait_span, original)
        note_wait_site = self._note_wait_site

        def wait(self: object, *args: object, **kwargs: object) -> object:
            if is_compiling() or not (watch.enabled and watch.is_detailed):
                return original(self, *args, **kwargs)
            thread = get_ident()
            call = wait_in_span if thread in timeline.waiters else original
            if thread != watch.main_thread_id:
                return call(self, *args, **kwargs)

            note_wait_site()
            sync_op = watch.pending_sync_op
            watch.pending_sync_op = None
            result = watch.run_in_phase(COLLECTIVE, call, (self, *args), kwargs)
            if sync_op is not None:
                watch.record_op_completed(*sync_op)
            return result

        return wait

    def _wrap_broadcast(self, original: Callable[..., object]) -> Callable[..., object]:
        """Wrap the function in which DDP broadcasts its buffers and waits for them in C++."""

        def broadcast(*args: object, **kwargs: object) -> object:
            if is_compiling():
                return original(*args, **kwargs)
            self._note_wait_site()
            return self._watch.run_step_phase(COLLECTIVE, original, args, kwargs)

        return broadcast

    def _make_kernel(self, op: OpOverload, name: str, group_index: int, async_index: int) -> Callable[..., object]:
        """Build the kernel that records a c10d operation and redispatches it.

        Args:
            op: The operator.
            name: The operator's name on the progress page.
            group_index: The position of the process group argument.
            async_index: The position of the ``async_op`` argument, or the number of arguments if there is none.
        """
        watch = self._watch
        key = self._key
        record = self._record
        phase_stack = self._watch.phase_stack
        op_name = name.encode()[: layout.OP_BYTES]
        # The number of point-to-point operations legitimately differs between ranks.
        is_counted = name not in ("send", "recv", "recv_any_source")
        # The first argument of a gather is empty on the ranks that receive nothing.
        tensor_index = 1 if name in ("gather", "gather_into_tensor") else 0
        # The shapes of an all-to-all legitimately differ between ranks.
        dtype_only = "alltoall" in name
        blocking = name == "monitored_barrier"

        def kernel(keyset: torch._C.DispatchKeySet, *args: object, **kwargs: object) -> object:
            keyset = keyset.remove(key)
            if not watch.enabled:
                return op.redispatch(keyset, *args, **kwargs)
            start_ns = perf_counter_ns()
            group, seq, device_index = record(op_name, args, group_index, tensor_index, is_counted, dtype_only)
            cost.collectives_ns += self._dispatch_ns + perf_counter_ns() - start_ns
            is_sync = blocking or (async_index < len(args) and args[async_index] is False)
            if group is None:
                return op.redispatch(keyset, *args, **kwargs)

            if device_index < 0:
                call = op.redispatch
            else:
                call = partial(self._launch, op, device_index, group, seq, is_sync)
            if (phase_stack[-1] == BACKWARD and not is_sync) or get_ident() != watch.main_thread_id:
                return call(keyset, *args, **kwargs)

            result = watch.run_in_phase(COLLECTIVE, call, (keyset, *args), kwargs)
            # Track completion only on the CPU: on a device, a wait may return before the operation has completed.
            if is_sync and seq and device_index == _HOST:
                if blocking:
                    watch.record_op_completed(group, seq)
                else:
                    watch.pending_sync_op = (group, seq)
            return result

        return kernel

    def _launch(
        self, op: OpOverload, device: int, group: WatchedGroup, seq: int, is_sync: bool, /, *args: object, **kw: object
    ) -> object:
        """Redispatch a CUDA operation inside a span on the device timeline.

        Args:
            op: The operator.
            device: The index of the CUDA device.
            group: The operation's process group.
            seq: The operation's sequence number in the group, or 0 if it is not counted.
            is_sync: Whether the call is synchronous. If not, later waits get spans too.
            args: The dispatch key set, followed by the operator's positional arguments.
            kw: The operator's keyword arguments.
        """
        timeline = self._watch.timeline
        if group.started < 0 and seq:
            self._watch.record_op_started(group, seq - 1)
        span = timeline.launch(device, group, seq)
        try:
            if span is not None and not is_sync:
                timeline.waiters.update((self._watch.main_thread_id, get_ident()))
                self._record_backward_wait()
            return op.redispatch(*args, **kw)
        finally:
            timeline.close(span)

    def _record_backward_wait(self) -> None:
        """Put a wait span around the final callbacks of the current backward pass, if one is running.

        DDP's reducer waits for its collectives in such a callback, in C++. It queues that callback after its last
        collective, so the callback queued here runs earlier and opens the span. It then queues another callback, which
        runs last and closes the span.
        """
        graph_task_id = torch._C._current_graph_task_id()
        if graph_task_id in (-1, self._graph_task_id):
            return
        self._graph_task_id = graph_task_id
        timeline = self._watch.timeline
        queue_callback = torch.autograd.Variable._execution_engine.queue_callback
        queue_callback(lambda: queue_callback(partial(timeline.close, timeline.open(WAIT, will_close=False))))

    def _record(
        self, op: bytes, args: Sequence[Any], group_index: int, tensor_index: int, is_counted: bool, dtype_only: bool
    ) -> tuple[WatchedGroup | None, int, int]:
        """Record the launch of an operation on the progress page.

        Args:
            op: The operator's name.
            args: The operator's positional arguments.
            group_index: The position of the process group argument.
            tensor_index: The position of the tensor, or list of tensors, to describe.
            is_counted: Whether the operation gets a sequence number.
            dtype_only: Record the tensor's dtype without its shape.

        Returns:
            The group, the sequence number, and the tensor's device index. The group is None if it has a single rank,
            if the operation is part of a CUDA graph, or if recording failed.
        """
        try:
            self._watch.pending_sync_op = None
            process_group = self._unbox(args[group_index])
            name = process_group.group_name
            size = process_group.size()
            key = (name, size)
            if key not in self._groups:
                if len(self._groups) >= _MAX_GROUPS:
                    self._groups.clear()
                    self.uses.clear()
                if size > 1:
                    self._groups[key] = WatchedGroup(name, global_ranks(process_group))
                else:
                    self._groups[key] = None
            group = self._groups[key]
            if group is None:
                return None, 0, _OTHER_DEVICE

            peer = None
            if op in _POINT_TO_POINT_OPS:
                ranks = group.members
                group_rank = process_group.rank()
                peer_rank = args[group_index + 1]
                if 0 <= peer_rank < len(ranks) and 0 <= group_rank < len(ranks):
                    peer = ranks[peer_rank]
                    self._neighbors.record(peer - ranks[group_rank], is_send=op == b"send")

            shape, device_index = self._describe_first(args[tensor_index], dtype_only)
            self._note_use(name, device_index)
            if cuda_graphs.recording is not None and device_index >= 0:
                self.graphed.add(cuda_graphs.recording, device_index, group, peer, is_counted=is_counted)
                return None, 0, device_index
            if peer is not None:
                self._watch.transfers[peer] += 1
            return group, self._watch.record_op_entered(group, op, shape, count=is_counted), device_index
        except Exception as error:
            self._watch.handle_error(error)
            return None, 0, _OTHER_DEVICE

    def _note_use(self, group_name: str, device_index: int) -> None:
        if device_index == _OTHER_DEVICE:
            return
        key = (group_name, "cpu" if device_index == _HOST else "cuda")
        use = self.uses.get(key) or self.uses.setdefault(key, GroupUse())
        if torch._C._current_graph_task_id() != -1:
            use.is_reducing = True
        elif get_ident() != self._watch.main_thread_id:
            use.is_in_background = True

    def _describe_first(self, tensors: object, dtype_only: bool) -> tuple[bytes, int]:
        """Return the description and the device index of the first tensor in a possibly nested list."""
        while isinstance(tensors, (list, tuple)):
            if not tensors:
                return b"", _OTHER_DEVICE
            tensors = tensors[0]
        if self._function_mode_count():  # hide these tensor accesses from the program's torch function mode
            with torch._C.DisableTorchFunction():
                return _describe(tensors, dtype_only)
        return _describe(tensors, dtype_only)


def is_launching_at(innermost: FrameType) -> bool:
    """Return whether a thread is in a function of ``torch.distributed``, on a line that waits for no result."""
    for frame, line in traceback.walk_stack(innermost):
        code = frame.f_code
        if code.co_filename.startswith(_WAITING_FILES):
            spans = [range(start, end) for start, end, number in code.co_lines() if number == line]
            on_line = (each for each in dis.get_instructions(code) if any(each.offset in span for span in spans))
            return not any(each.opcode in dis.hasname and each.argval in _WAITING_NAMES for each in on_line)
    return False


def _skip_operator_frames(frame: FrameType) -> FrameType:
    """Return the frame that has called an operator, given that frame or the operator's ``__call__``."""
    while frame.f_code.co_filename == torch._ops.__file__ and frame.f_back is not None:
        frame = frame.f_back
    return frame


@lru_cache(maxsize=4096)
def _format_spec(dtype: torch.dtype, shape: torch.Size | None) -> bytes:
    text = str(dtype).removeprefix("torch.")
    if shape is not None:
        text += str(list(shape))
    return text.encode()[: layout.SHAPE_BYTES]


def _describe(tensor: torch.Tensor, dtype_only: bool) -> tuple[bytes, int]:
    """Return a tensor's dtype and shape as text, and its CUDA device index, ``_HOST`` or ``_OTHER_DEVICE``."""
    if tensor.is_cpu:
        device_index = _HOST
    elif tensor.is_cuda:
        device_index = tensor.device.index
    else:
        device_index = _OTHER_DEVICE
    return _format_spec(tensor.dtype, None if dtype_only else tensor.shape), device_index


_OPS = {
    name: getattr(getattr(torch.ops, name.partition("::")[0]), name.partition("::")[2]).default
    for name in torch._C._dispatch_get_all_op_names()
    if name.startswith(("c10d::", "_c10d_functional::")) and "." not in name
}
"""Looked up at the import, which the fork server does for all warm workers."""


def _hookable_ops(library: str) -> list[str]:
    """Return the names of a library's operators that have no kernel for ``_DISPATCH_KEY``, ignoring named overloads."""
    prefix = f"{library}::"
    names = (name for name in _OPS if name.startswith(prefix))
    without_kernel = (name for name in names if not torch._C._dispatch_has_kernel_for_dispatch_key(name, _DISPATCH_KEY))
    return sorted(name.removeprefix(prefix) for name in without_kernel)


class PipelineNeighborTracker:
    """Infers this rank's pipeline neighbors from its sends and receives, independently of the framework.

    Adjacent stages exchange tensors in both directions in every step: activations forward and gradients backward. In
    contrast, gathering metrics sends in one direction only. A context-parallel ring that reverses in the backward pass
    looks like an interleaved pipeline, so its ranks are compared with those at the same position in other rings.

    Only timed steps count. A step's neighbors are written to the page at the first send or receive of the next one.
    """

    def __init__(self, page: PageMemory) -> None:
        self._page = page
        self._step = 0
        self._sent: set[int] = set()
        self._received: set[int] = set()

    def record(self, distance: int, *, is_send: bool) -> None:
        """Record a send to, or a receive from, the peer whose global rank is this rank plus ``distance``."""
        step = layout.HOST_TIMES.unpack_from(self._page, layout.HOST_TIMES_OFFSET)[0]
        if step != self._step:
            two_way = self._sent & self._received
            if two_way and step - self._step <= layout.PIPELINE_MAX_IDLE_STEPS:
                layout.PIPELINE_NEIGHBORS.pack_into(
                    self._page, layout.PIPELINE_NEIGHBORS_OFFSET, step, min(two_way), max(two_way)
                )
            self._step = step
            self._sent = set()
            self._received = set()

        if is_send:
            self._sent.add(distance)
        else:
            self._received.add(distance)

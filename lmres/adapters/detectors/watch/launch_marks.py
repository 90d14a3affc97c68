"""Find out which operations of a flight recorder the GPU has started.

Without that knowledge, a GPU that hangs in its own kernel looks the same as the GPUs that wait for it in the next
collective. The marks at the ends of a step's phases are too coarse, because FSDP and tensor parallelism wait for other
ranks many times within one pass. Each launch therefore needs a CUDA event before it, from one of two sources:

* *Launch marks.* A hook of the process group records an event on the caller's stream. The hook is composed of built-in
  functions, so no Python code runs in it. This serves every backend of a torch that has such hooks.
* *NCCL's start events.* Torch 2.13 and older have no hooks, so their backend is asked to record the event, as
  ``TORCH_NCCL_ENABLE_TIMING=1`` does. Setting that variable to 0 prevents this.
"""

import bisect
import functools
import itertools
import operator
import time
from collections import deque
from collections.abc import Callable, Mapping

import torch

from lmres.adapters.detectors.watch.flight_recorder import DEFAULT_CAPACITY, RecordedOp, is_switched_off, unix_time_ns
from lmres.adapters.interpose.patches import skip_compilation

TIMING_VARIABLES = ("TORCH_NCCL_ENABLE_TIMING", "NCCL_ENABLE_TIMING")
_HOOK_ID = 0x4C4D52
"""Hooks run in the order of their ids. This one is below the flight recorder's, so a mark precedes its entry."""
_Mark = tuple[torch.cuda.Event, None, int]
"""An event, the result of recording it, and the Unix time in nanoseconds at which that call returned."""
_mark_time = operator.itemgetter(2)


class LaunchMarks:
    """Has an event recorded before each launch in the process groups that it follows."""

    def __init__(self) -> None:
        self._marks: deque[_Mark] = deque(maxlen=DEFAULT_CAPACITY)
        self._hook: Callable[[object], object] | None = None
        self._hooked: dict[str, torch.distributed.ProcessGroup] = {}
        self._followed_since_ns: dict[str, int] = {}

    def follow(self, groups: Mapping[str, torch.distributed.ProcessGroup], device: int) -> None:
        """Begin to follow NCCL groups, given by name. No other thread may be launching an operation in them."""
        for name, group in groups.items():
            if name in self._followed_since_ns and self._hooked.get(name, group) is group:
                continue
            if hasattr(group, "register_pre_hook"):
                self._hook = self._hook or make_hook(self._marks, device)
                group.register_pre_hook(_HOOK_ID, self._hook)
                self._hooked[name] = group
            elif is_switched_off(TIMING_VARIABLES):
                continue
            else:
                group._enable_collectives_timing()
            self._followed_since_ns[name] = unix_time_ns()

    def release(self, name: str | None = None) -> None:
        """Forget one group, or all groups, before they are destroyed."""
        for each in list(self._followed_since_ns) if name is None else [name]:
            self._followed_since_ns.pop(each, None)
            if (group := self._hooked.pop(each, None)) is not None:
                group.unregister_pre_hook(_HOOK_ID)

    def with_starts(self, operations: list[RecordedOp], pending_mark_ns: float) -> list[RecordedOp]:
        """Return the operations with their true ``has_started``. This queries events.

        An operation without an event counts as started unless the GPU has not reached an earlier mark of the timeline.
        A GPU that waits is therefore never blamed.

        Args:
            operations: The operations of the flight recorders for GPUs.
            pending_mark_ns: The Unix time of the oldest mark on the timeline that the GPU has not reached, or infinity.
        """
        marks = list(self._marks)

        def has_started(op: RecordedOp) -> bool:
            if op.created_ns > self._followed_since_ns.get(op.group, op.created_ns):
                if op.group not in self._hooked:
                    return False  # the recorder would know
                if later := bisect.bisect(marks, op.created_ns, key=_mark_time):
                    return bool(marks[later - 1][0].query())
            return op.created_ns < pending_mark_ns

        return [op if op.has_started else op._replace(has_started=has_started(op)) for op in operations]


def make_hook(marks: deque[_Mark], device: int) -> Callable[[object], object]:
    """Build a hook that records an event on the device's current stream, and appends it to ``marks``.

    Each call advances a chain of built-in iterators by one item, and ignores its argument. Recording releases the GIL,
    because it blocks while the launch queue is full. An event is used again once it has left ``marks``.
    """
    events = [torch.cuda.Event() for _ in range(1 + (marks.maxlen or 0))]
    streams = map(_to_stream, map(torch._C._cuda_getCurrentStream, itertools.repeat(device)))
    recorded = map(torch._C._CudaEventBase.record, itertools.cycle(events), streams)
    times = map(time.clock_gettime_ns, itertools.repeat(time.CLOCK_REALTIME))
    return functools.partial(next, map(marks.append, zip(itertools.cycle(events), recorded, times, strict=False)))


@functools.cache
def _to_stream(identity: tuple[int, int, int]) -> torch.cuda.Stream:
    """Return the object for a stream. This body runs only at the first launch on each stream."""
    stream_id, device_index, device_type = identity
    return torch.cuda.Stream(stream_id=stream_id, device_index=device_index, device_type=device_type)


skip_compilation(_to_stream.__wrapped__.__code__, recursive=True)

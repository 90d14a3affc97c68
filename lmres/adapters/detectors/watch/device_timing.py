"""Time the phases of a GPU rank with CUDA events, and write the totals to the progress page.

The program's threads only record events. The timeline's polling thread reads them, and ``stream_times`` attributes the
time between them. Only the compute stream is measured, which runs the backward pass and the optimizer. That stream
waits for other ranks in the timeline's spans, and for other streams in ``Stream.wait_event``, which is how FSDP waits
for its collectives.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch.compiler import is_compiling

from lmres.adapters.detectors.watch.groups import PageMemory
from lmres.adapters.detectors.watch.stream_times import WAITING, StreamTimes
from lmres.adapters.detectors.watch.timeline import MARK, DeviceSpan, DeviceTimeline
from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.patches import skip_compilation
from lmres.link.page import COUNTERS, COUNTERS_OFFSET, DEVICE_TIMES, DEVICE_TIMES_OFFSET
from lmres.scout.hangs.report import PHASES, WORK_PHASES

_WORK_PHASE_INDEX = tuple(WORK_PHASES.index(phase) if phase in WORK_PHASES else WAITING for phase in PHASES)
_COMPUTE_STREAM_PHASES = (WORK_PHASES.index("backward"), WORK_PHASES.index("optimizer"))
_BEFORE_WAIT = "before a wait"
_AFTER_WAIT = "after a wait"


class _PhaseChange(NamedTuple):
    """The tag of the event that marks a phase change of the main thread.

    Attributes:
        phase: The new phase: an index into ``WORK_PHASES``, or ``WAITING``.
        waited_ns: How long the host waited for other ranks just before the change.
        step: The current step.
        dropped: The number of gaps in the timeline so far.
    """

    phase: int
    waited_ns: int
    step: int
    dropped: int


class DevicePhaseTimer:
    """Records a CUDA event at each phase change of a worker, and accumulates the time per phase."""

    def __init__(self, page: PageMemory, timeline: DeviceTimeline) -> None:
        self._page = page
        self._timeline = timeline
        self._stream_waits: patches.SwitchedWrapper | None = None
        self._is_timing = False
        # Only the polling thread modifies these attributes.
        self._times = StreamTimes()
        self._stream: torch.cuda.Stream | None = None
        self._step_start: _PhaseChange | None = None

    def mark(self, phase: int, waited_ns: int = 0) -> None:
        """Record a phase change of the main thread on the current stream.

        Args:
            phase: The new phase, as an index into ``PHASES``.
            waited_ns: How long the host waited for other ranks just before the change.
        """
        timeline = self._timeline
        if self._stream_waits is None:
            timeline.add_listener(self._on_span_completed)
            self._stream_waits = patches.SwitchedWrapper(
                table.CUDA_STREAMS, torch.cuda.Stream, "wait_event", self._wrap_stream_wait
            )
        if not self._is_timing:
            self._is_timing = True
            self._stream_waits.install()
        step = COUNTERS.unpack_from(self._page, COUNTERS_OFFSET)[0]
        timeline.open(MARK, tag=_PhaseChange(_WORK_PHASE_INDEX[phase], waited_ns, step, timeline.dropped))

    def pause(self) -> None:
        """Stop timing until the next ``mark``, and discard the step that is being measured."""
        self._is_timing = False
        self._timeline.dropped += 1
        patches.remove(table.CUDA_STREAMS)

    def _wrap_stream_wait(self, original: Callable[..., object]) -> Callable[..., object]:
        """Wrap ``Stream.wait_event`` to record an event before and after each wait of the compute stream."""
        timeline = self._timeline

        def wait_event(stream: torch.cuda.Stream, *args: object, **kwargs: object) -> object:
            is_measured = not is_compiling() and self._is_timing and timeline.enabled and stream == self._stream
            if not is_measured:
                return original(stream, *args, **kwargs)
            timeline.open(MARK, tag=_BEFORE_WAIT)
            result = original(stream, *args, **kwargs)
            timeline.open(MARK, tag=_AFTER_WAIT)
            return result

        return wait_event

    def _on_span_completed(self, span: DeviceSpan) -> None:
        """Add a completed span to the stream times. Runs in the polling thread."""
        times = self._times
        times.align_clocks(span.queued_ns, span.begin_ns)
        times.align_clocks(span.pending_ns, span.end_ns)
        if isinstance(span.tag, _PhaseChange):
            self._on_phase_change(span, span.tag)
        elif span.stream is not None and span.stream == self._stream:
            if span.tag != _AFTER_WAIT:
                times.record_event(span.queued_ns, span.queued_ns, span.begin_ns)
            if span.kind != MARK or span.tag in (_BEFORE_WAIT, _AFTER_WAIT):
                times.record_wait(span.returned_ns, span.end_ns)

    def _on_phase_change(self, span: DeviceSpan, change: _PhaseChange) -> None:
        """Account for the phase that ended, and publish the totals when a new step begins.

        A step's measurement is discarded if the compute stream changed or the timeline dropped spans.
        """
        times = self._times
        step_start = self._step_start
        is_measured = span.stream == self._stream
        if not is_measured and step_start is not None and change.phase not in _COMPUTE_STREAM_PHASES:
            return

        times.record_event(span.queued_ns, span.returned_ns, span.end_ns, waited_ns=change.waited_ns)
        times.phase = change.phase
        if step_start is None or not is_measured or change.dropped != step_start.dropped:
            times.next_step(0)
        elif change.step != step_start.step:
            times.next_step(change.step - step_start.step)
        else:
            return

        self._stream = span.stream
        self._step_start = change
        total = times.total
        phase_times = (*total.stream, *total.host, *total.blocked)
        DEVICE_TIMES.pack_into(
            self._page, DEVICE_TIMES_OFFSET, total.steps + 1, total.waiting, total.kernels, *phase_times
        )


skip_compilation(DevicePhaseTimer.mark.__code__, recursive=True)

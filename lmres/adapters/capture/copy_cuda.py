"""Copy tensors from a CUDA device into a vault's pinned memory, in parallel with the program's own work.

1. The own part may change at any moment, so the program's stream copies it, before its next work.
2. The shared part is copied by a separate stream, which first waits for the work that the program had queued when the
   copy began. Before the optimizer changes anything, the program's stream waits for these copies (``block_current_stream``).
3. The host waits for neither. The results of the checks arrive later (``arriving``), and the device measures how long
   the program's stream was held up.
4. The allocator does not know that another stream reads the shared part. So references keep its memory from being
   reused, until ``block_current_stream`` and no longer: the optimizer may replace its tensors, and need their memory.
5. Changes through ``.data`` are found by sums of the shared part: at the start, after the copy, and before the step.
6. Streams share the device's work queues, and an operation that waits holds up all that are behind it in its queue.
   With ``CUDA_DEVICE_MAX_CONNECTIONS=1`` the program's kernels are behind ours, and its copies too. So the checks are
   queued before the copies, and each round of copies only when the last one has ended.

``tests/device`` tests this module on a simulated device, and ``tests/gpu.sh`` on a real one.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import torch
from torch import cuda

from lmres.adapters.capture import async_reads
from lmres.adapters.capture.async_reads import AsyncRead
from lmres.adapters.capture.pinning import MemoryPinner
from lmres.adapters.capture.state import CopyOptions, ItemCopy
from lmres.adapters.capture.tensors import is_finite
from lmres.adapters.capture.transfer import choose_chunk_bytes, copy_all, split_into_batches, stack_into

POLL_S = 0.0005
BATCH_TIMEOUT_S = 10.0
"""After a longer round the rest is queued at once. The device may hang, and the interpreter waits for the thread."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceChecks:
    """The results of the checks on one device. ``same``: the sources were unchanged until the step. ``waited_ms``:
    how long the program's stream was held up."""

    parameters_finite: bool
    others_finite: bool
    is_unchanged: bool
    waited_ms: float
    checksums: Sequence[torch.Tensor]


def wait_for_streams(streams: Iterable[cuda.Stream]) -> None:
    """Let the current streams wait for what these have queued, such as the next batch of a prefetcher."""
    for stream in streams:
        cuda.current_stream(stream.device).wait_stream(stream)


class DeviceCopy:
    """One snapshot's copies from one device. ``queue`` runs in the copying thread, the rest in the program's."""

    def __init__(
        self,
        stream: cuda.Stream,
        pinner: MemoryPinner,
        *,
        own: Sequence[ItemCopy],
        shared: Sequence[ItemCopy],
        options: CopyOptions,
    ) -> None:
        """Queue the copies of the own part. ``stream``: the separate one."""
        self._stream = stream
        self._device = stream.device
        self._pinner = pinner
        self._options = options
        self._views = [view for _, view in shared] if options.stores_shared else []
        self._sources = [item.tensor.detach() for item, _ in shared]  # they keep the memory if ``.data`` is replaced
        self._is_parameter = [item.is_parameter for item, _ in shared]
        self._parameter_extremes: list[AsyncRead] = []
        self._other_extremes: list[AsyncRead] = []
        self._checksums: list[AsyncRead] = []
        self._shared_copied_event: cuda.Event | None = None
        self._blocked_event: cuda.Event | None = None
        self._sums: list[list[AsyncRead]] = []

        views = [view for item, view in own if not item.device_rows]
        sources = [item.tensor for item, _ in own if not item.device_rows]
        self._chunk_bytes = choose_chunk_bytes([*sources, *self._sources])
        pinner.ensure_pinned([view for _, view in own])

        with cuda.device(self._device):
            self._start_event = self._record_event()
            copy_all(views, sources, chunk_bytes=self._chunk_bytes, non_blocking=True)
            for item, view in own:
                if item.device_rows:
                    stack_into(view, item.device_rows, chunk_bytes=self._chunk_bytes, non_blocking=True)
            self._local_copied_event = self._record_event()
            if options.full_check:
                self._sums.append(async_reads.read_bit_sums(self._sources))

    def enqueue(self, stop_pacing: threading.Event) -> None:
        """Queue the checks and the copies of the shared part. Once ``hurry`` is set, do not wait for the device."""
        with cuda.device(self._device), cuda.stream(self._stream):
            self._stream.wait_event(self._local_copied_event)
            try:
                if self._options.computes_checksum:
                    self._checksums = async_reads.read_checksums(self._sources)
                flagged = list(zip(self._sources, self._is_parameter, strict=True))
                self._parameter_extremes = async_reads.read_extremes(
                    tensor for tensor, is_parameter in flagged if is_parameter
                )
                self._other_extremes = async_reads.read_extremes(
                    tensor for tensor, is_parameter in flagged if not is_parameter
                )

                if self._options.stores_shared:
                    for index, (views, sources) in enumerate(split_into_batches(self._views, self._sources)):
                        self._pinner.ensure_pinned(views, stop_pacing.wait)
                        if index > 0:
                            self._await_stream(stop_pacing)
                        copy_all(views, sources, chunk_bytes=self._chunk_bytes, non_blocking=True)

                if self._sums:
                    self._await_stream(stop_pacing)
                    self._sums.append(async_reads.read_bit_sums(self._sources))
            finally:  # a part of the copies may be queued in spite of an error
                self._shared_copied_event = self._record_event()

    def block_current_stream(self) -> None:
        """Let the program's stream wait for the copies. Call it once, after ``queue``."""
        with cuda.device(self._device):
            if self._shared_copied_event is not None and not self._shared_copied_event.query():
                self._blocked_event = self._record_event()
                cuda.current_stream(self._device).wait_event(self._shared_copied_event)
            if self._sums:
                self._sums.append(async_reads.read_bit_sums(self._sources))
        self._sources = []

    @property
    def done(self) -> bool:
        """Return whether ``finish`` would return without waiting."""
        is_copied = self._shared_copied_event is None or self._shared_copied_event.query()
        return is_copied and all(readings[-1].is_ready for readings in self._sums if readings)

    def wait(self) -> None:
        """Wait until the device no longer writes to the vault's memory."""
        last_event = self._local_copied_event if self._shared_copied_event is None else self._shared_copied_event
        if not last_event.query():
            last_event.synchronize()

    def finish(self) -> DeviceChecks:
        """Wait for the end and return the results."""
        self.wait()
        parameters_finite = all(is_finite(reading.wait()) for reading in self._parameter_extremes)
        others_finite = all(is_finite(reading.wait()) for reading in self._other_extremes)
        sums = [[reading.wait() for reading in readings] for readings in self._sums]

        waited_ms = float(self._start_event.elapsed_time(self._local_copied_event))
        if (
            self._blocked_event is not None and self._blocked_event.query()
        ):  # else the copies have ended before the stream gets there
            waited_ms += max(0.0, float(self._blocked_event.elapsed_time(self._shared_copied_event)))

        is_unchanged = all(all(map(torch.equal, sums[0], later_sums)) for later_sums in sums[1:])
        checksums = [reading.wait() for reading in self._checksums]
        return DeviceChecks(
            parameters_finite=parameters_finite,
            others_finite=others_finite,
            is_unchanged=is_unchanged,
            waited_ms=waited_ms,
            checksums=checksums,
        )

    def _await_stream(self, stop_pacing: threading.Event) -> None:
        event = self._record_event()
        deadline_s = time.monotonic() + BATCH_TIMEOUT_S
        while not event.query() and not stop_pacing.wait(POLL_S):
            if time.monotonic() > deadline_s:
                stop_pacing.set()

    def _record_event(self) -> cuda.Event:
        event = cuda.Event(enable_timing=True)
        event.record(cuda.current_stream(self._device))
        return event

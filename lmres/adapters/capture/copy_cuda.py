"""Copy CUDA tensors into a vault's pinned buffers, overlapped with the program's kernels.

1. The rank-local part may change at any time, so the program's stream copies it before its next kernel.
2. A side stream copies the shared part, after the work that the program had queued when the copy began. The program's
   stream waits for these copies before the optimizer step (``DeviceCopy.block_current_stream``).
3. The host waits for neither copy. It reads the results of the checks later (see ``async_reads``), and CUDA events
   measure how long the program's stream was blocked.
4. The caching allocator does not know that the side stream reads the shared part, so references to the tensors prevent
   the reuse of their memory. ``block_current_stream`` drops the references, because the optimizer may replace its
   tensors and need the memory.
5. To detect writes through ``.data``, a full check sums the shared part three times: at the start, after the copy, and
   before the optimizer step.
6. Streams share the device's hardware queues, and a waiting operation blocks everything behind it in its queue. With
   ``CUDA_DEVICE_MAX_CONNECTIONS=1``, the program's kernels and copies queue up behind those of the side stream. The
   side stream is therefore *paced*: each batch of copies or checks is queued only after the previous one has completed.
7. The check for NaN follows the copies, so that it also sees a NaN that has appeared during them.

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
"""Maximum wait for one batch of copies, after which the remaining batches are queued without pacing.

Otherwise a hung device would block the background thread, which the interpreter joins at exit.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceChecks:
    """The results of checking the shared part on one device.

    Attributes:
        parameters_finite: Whether all parameters are finite.
        others_finite: Whether the remaining shared tensors are finite.
        is_unchanged: False if a full check found that a source changed before the optimizer step.
        waited_ms: How long the copies blocked the program's stream.
        checksums: The per-tensor checksums in batches, if they were requested.
    """

    parameters_finite: bool
    others_finite: bool
    is_unchanged: bool
    waited_ms: float
    checksums: Sequence[torch.Tensor]


def wait_for_streams(streams: Iterable[cuda.Stream]) -> None:
    """Make each device's current stream wait for the work queued on ``streams``, such as a prefetched batch."""
    for stream in streams:
        cuda.current_stream(stream.device).wait_stream(stream)


class DeviceCopy:
    """The copies and checks of one snapshot on one CUDA device.

    The constructor queues the rank-local copies. The background thread then calls ``enqueue``, and the training thread
    calls the other methods.

    Args:
        stream: The side stream that copies the shared part.
        pinner: Pins the destination buffers.
        own: The items to copy immediately, on the current stream.
        shared: The items to copy on the side stream.
        options: What to do with the shared part.
    """

    def __init__(
        self,
        stream: cuda.Stream,
        pinner: MemoryPinner,
        *,
        own: Sequence[ItemCopy],
        shared: Sequence[ItemCopy],
        options: CopyOptions,
    ) -> None:
        self._stream = stream
        self._device = stream.device
        self._pinner = pinner
        self._options = options
        self._views = [view for _, view in shared] if options.stores_shared else []
        self._sources = [item.tensor.detach() for item, _ in shared]  # keeps the storage if ``.data`` is replaced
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
        """Queue the checks and the copies of the shared part on the side stream.

        Waits for the device between batches, until ``stop_pacing`` is set.
        """
        with cuda.device(self._device), cuda.stream(self._stream):
            self._stream.wait_event(self._local_copied_event)
            try:
                if self._options.computes_checksum:
                    self._checksums = async_reads.read_checksums(self._sources)

                if self._options.stores_shared:
                    for index, (views, sources) in enumerate(split_into_batches(self._views, self._sources)):
                        self._pinner.ensure_pinned(views, stop_pacing.wait)
                        if index > 0:
                            self._await_stream(stop_pacing)
                        copy_all(views, sources, chunk_bytes=self._chunk_bytes, non_blocking=True)
                    self._await_stream(stop_pacing)

                flagged = list(zip(self._sources, self._is_parameter, strict=True))
                self._parameter_extremes = async_reads.read_extremes(
                    tensor for tensor, is_parameter in flagged if is_parameter
                )
                self._other_extremes = async_reads.read_extremes(
                    tensor for tensor, is_parameter in flagged if not is_parameter
                )
                if self._sums:
                    self._sums.append(async_reads.read_bit_sums(self._sources))
            finally:  # some copies may have been queued before an error
                self._shared_copied_event = self._record_event()

    def block_current_stream(self) -> None:
        """Make the current stream wait for the copies, and release the source tensors. Call once, after ``enqueue``."""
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
        """Wait for the copies, and return the results of the checks."""
        self.wait()
        parameters_finite = all(is_finite(reading.wait()) for reading in self._parameter_extremes)
        others_finite = all(is_finite(reading.wait()) for reading in self._other_extremes)
        sums = [[reading.wait() for reading in readings] for readings in self._sums]

        waited_ms = float(self._start_event.elapsed_time(self._local_copied_event))
        # If the event is still pending, the copies completed before the program's stream reached the wait.
        if self._blocked_event is not None and self._blocked_event.query():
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
        """Poll until the current stream has drained or ``stop_pacing`` is set. A timeout sets ``stop_pacing``."""
        event = self._record_event()
        deadline_s = time.monotonic() + BATCH_TIMEOUT_S
        while not event.query() and not stop_pacing.wait(POLL_S):
            if time.monotonic() > deadline_s:
                stop_pacing.set()

    def _record_event(self) -> cuda.Event:
        event = cuda.Event(enable_timing=True)
        event.record(cuda.current_stream(self._device))
        return event

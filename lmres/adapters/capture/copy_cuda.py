"""Copy tensors from a CUDA device into a vault's pinned memory, in parallel with the program's own work.

1. The own part may change at any moment, so the program's stream copies it, before its next work.
2. The shared part is copied by a separate stream, which first waits for the work that the program had queued when the
   copy began. Before the optimizer changes anything, the program's stream waits for these copies (``hold_back``).
3. The host waits for neither. The results of the checks arrive later (``arriving``), and the device measures how long
   the program's stream was held up.
4. The allocator does not know that another stream reads the shared part. So references keep its memory from being
   reused, until ``hold_back`` and no longer: the optimizer may replace its tensors, and need their memory.
5. Changes through ``.data`` are found by sums of the shared part: at the start, after the copy, and before the step.

``tests/device`` tests this module on a simulated device, and ``tests/gpu.sh`` on a real one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass

import torch
from torch import cuda

from lmres.adapters.capture import arriving
from lmres.adapters.capture.arriving import Arriving
from lmres.adapters.capture.state import Duties, ItemCopy
from lmres.adapters.capture.tensors import is_finite
from lmres.adapters.capture.transfer import copy_all, piece_bytes, stack_into
from lmres.system.log_output import say

PORTABLE = 1
"""``cudaHostRegisterPortable``: the memory is pinned for all devices."""
Place = tuple[int, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceChecks:
    """The results of the checks on one device. ``same``: the sources were unchanged until the step. ``waited_ms``:
    how long the program's stream was held up."""

    parameters_finite: bool
    others_finite: bool
    same: bool
    waited_ms: float
    checksums: Sequence[torch.Tensor]


def wait_for_streams(streams: Iterable[cuda.Stream]) -> None:
    """Let the current streams wait for what these have queued, such as the next batch of a prefetcher."""
    for stream in streams:
        cuda.current_stream(stream.device).wait_stream(stream)


class DeviceCopy:
    """One snapshot's copies from one device. ``queue`` runs in the copying thread, the rest in the program's."""

    def __init__(
        self, stream: cuda.Stream, *, own: Sequence[ItemCopy], shared: Sequence[ItemCopy], duties: Duties
    ) -> None:
        """Queue the copies of the own part. ``stream``: the separate one."""
        self._stream, self._device = stream, stream.device
        self._duties = duties
        self._views = [view for _, view in shared] if duties.stores_shared else []
        self._sources = [item.tensor.detach() for item, _ in shared]  # they keep the memory if ``.data`` is replaced
        self._is_parameter = [item.parameter for item, _ in shared]
        self._largest: list[list[Arriving]] = [[], []]
        self._checksums: list[Arriving] = []
        self._copied: cuda.Event | None = None
        self._held: cuda.Event | None = None
        views = [view for item, view in own if not item.parts]
        sources = [item.tensor for item, _ in own if not item.parts]
        self._piece_bytes = piece_bytes([*sources, *self._sources])
        with cuda.device(self._device):
            self._started = self._event()
            copy_all(views, sources, most_bytes=self._piece_bytes, non_blocking=True)
            for item, view in own:
                if item.parts:
                    stack_into(view, item.parts, most_bytes=self._piece_bytes, non_blocking=True)
            self._begun = self._event()
            self._sums = [arriving.sums(self._sources)] if duties.full_check else []

    def queue(self) -> None:
        """Queue the copies of the shared part, and the checks that the parameters and the other items are finite."""
        with cuda.device(self._device), cuda.stream(self._stream):
            self._stream.wait_event(self._begun)
            try:
                if self._duties.stores_shared:
                    copy_all(self._views, self._sources, most_bytes=self._piece_bytes, non_blocking=True)
                if self._duties.checksum:
                    self._checksums = arriving.checksums(self._sources)
                kinds = list(zip(self._sources, self._is_parameter, strict=True))
                self._largest = [arriving.largest(t for t, kind in kinds if kind is each) for each in (True, False)]
                if self._sums:
                    self._sums.append(arriving.sums(self._sources))
            finally:  # a part of the copies may be queued in spite of an error
                self._copied = self._event()

    def hold_back(self) -> None:
        """Let the program's stream wait for the copies. Call it once, after ``queue``."""
        with cuda.device(self._device):
            if self._copied is not None and not self._copied.query():
                self._held = self._event()
                cuda.current_stream(self._device).wait_event(self._copied)
            if self._sums:
                self._sums.append(arriving.sums(self._sources))
        self._sources = []

    @property
    def done(self) -> bool:
        """Return whether ``finish`` would return without waiting."""
        is_copied = self._copied is None or self._copied.query()
        return is_copied and all(part.is_there for each in self._sums for part in each[-1:])

    def wait(self) -> None:
        """Wait until the device no longer writes to the vault's memory."""
        last = self._begun if self._copied is None else self._copied
        if not last.query():
            last.synchronize()

    def finish(self) -> DeviceChecks:
        """Wait for the end and return the results."""
        self.wait()
        parameters, others = (all(is_finite(part.wait()) for part in each) for each in self._largest)
        sums = [[part.wait() for part in each] for each in self._sums]
        waited_ms = float(self._started.elapsed_time(self._begun))
        if self._held is not None and self._held.query():  # else the copies have ended before the stream gets there
            waited_ms += max(0.0, float(self._held.elapsed_time(self._copied)))
        same = all(all(map(torch.equal, sums[0], later)) for later in sums[1:])
        checksums = [part.wait() for part in self._checksums]
        return DeviceChecks(
            parameters_finite=parameters, others_finite=others, same=same, waited_ms=waited_ms, checksums=checksums
        )

    def _event(self) -> cuda.Event:
        event = cuda.Event(enable_timing=True)
        event.record(cuda.current_stream(self._device))
        return event


def place_of(memory: memoryview) -> Place:
    """Return address and length of a memory that is not empty."""
    return torch.frombuffer(memory, dtype=torch.uint8).data_ptr(), memory.nbytes


class Pins:
    """Registers a vault's memories as pinned, so that a device can write to them while the host continues.

    Registering takes seconds for a large memory and holds a lock of the driver, and unregistering waits for the device.
    So each memory is registered once, in a thread of its own, and stays registered until it is no longer used. If a
    memory cannot be registered, the copies are still correct, but the program waits for them.

    Other threads use the first device by default, which would cost each process some hundred megabytes on it. So every
    call names its device.
    """

    def __init__(self, device: torch.device) -> None:
        self.refused = 0
        """How many memories could not be registered."""
        self._device = device
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="lmres-pins")
        self._known: dict[Place, tuple[Future[bool], memoryview]] = {}

    def add(self, memories: Sequence[memoryview]) -> bool:
        """Begin to register the memories that are new. Return whether all were tried, even if that failed."""
        places = {place_of(memory): memory for memory in memories if memory.nbytes}
        for place, memory in places.items():
            if place not in self._known:
                self._known[place] = self._thread.submit(self._register, place), memory
        return all(self._known[place][0].done() for place in places)

    def keep(self, places: Sequence[Place], after: Future[None] | None = None) -> None:
        """Begin to unregister all other memories, so that they can be unmapped. ``after``: the end of a copy that
        still writes to them."""
        if after is not None:
            self._thread.submit(after.result)
        for place in [place for place in self._known if place not in places]:
            self._thread.submit(self._unregister, place, *self._known.pop(place))

    def wait(self) -> None:
        """Wait until everything that was begun is done."""
        self._thread.submit(int).result()

    def _register(self, place: Place) -> bool:
        try:
            with cuda.device(self._device):
                code = int(cuda.cudart().cudaHostRegister(*place, PORTABLE))
                if not code:
                    return True
                self._forget_error()
                problem = f"CUDA error {code}"
        except RuntimeError as error:
            problem = str(error)
        self.refused += 1
        if self.refused == 1:
            say(f"lmres: {place[1]} bytes of memory cannot be pinned ({problem}), so training waits for each capture")
        return False

    def _unregister(self, place: Place, registered: Future[bool], _mapped: memoryview) -> None:
        if registered.result():
            with cuda.device(self._device):
                if int(cuda.cudart().cudaHostUnregister(place[0])):
                    self._forget_error()

    def _forget_error(self) -> None:
        """Clear the error of a failed call, which would otherwise appear at the next kernel that this thread starts."""
        with contextlib.suppress(RuntimeError):
            torch.zeros(1, device=self._device)

"""Register a vault's memories as pinned, so that a device can write to them while the host continues.

Registering takes about 0.1 s for each GB and holds a lock of the driver, which the program needs to launch its kernels.
So a thread registers each memory in small pieces, with pauses. A copy that overtakes that thread registers the pieces
that it needs. If a piece cannot be registered, the copies are still correct, but slower.

Unregistering waits for the device, so a memory stays registered until it is no longer used.

Other threads use the first device by default, which would cost each process some hundred megabytes on it. So every call
names its device.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass

import torch
from torch import cuda

from lmres.adapters.capture.transfer import border_after
from lmres.system.log_output import say

PORTABLE = 1
"""``cudaHostRegisterPortable``: the memory is pinned for all devices."""
PAUSE_S = 0.01
Place = tuple[int, int]


def place_of(memory: memoryview) -> Place:
    """Return address and length of a memory that is not empty."""
    return torch.frombuffer(memory, dtype=torch.uint8).data_ptr(), memory.nbytes


@dataclass(slots=True)
class _Memory:
    """The addresses from ``untried`` to ``end`` are still to be registered. ``pieces``: those that are."""

    mapped: memoryview
    untried: int
    end: int
    pieces: list[int]


class Pins:
    """The pinned memories of one process. ``refused``: how many pieces could not be registered."""

    def __init__(self, device: torch.device) -> None:
        self.refused = 0
        self._device = device
        self._lock = threading.Lock()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="lmres-pins")
        self._known: dict[Place, _Memory] = {}

    def add(self, memories: Sequence[memoryview]) -> None:
        """Begin to register the memories that are new, the small ones first."""
        for memory in sorted(filter(len, memories), key=len):
            region = place_of(memory)
            if region in self._known:
                continue
            address, size = region
            buffer = _Memory(memory, untried=address, end=address + size, pieces=[])
            self._known[region] = buffer
            self._thread.submit(self._register, buffer, buffer.end, time.sleep)

    def reach(self, views: Sequence[torch.Tensor], pause: Callable[[float], object] = lambda _: None) -> None:
        """Return when the pieces under these views were tried. ``pause`` is called between two of them. Any thread."""
        unfinished = [buffer for buffer in list(self._known.values()) if buffer.untried < buffer.end]
        for buffer in unfinished:
            view_ends = (view.data_ptr() + view.nbytes for view in views)
            needed_end = max((end for end in view_ends if end <= buffer.end), default=0)
            self._register(buffer, needed_end, pause)

    def keep(self, places: Sequence[Place], after: Future[None] | None = None) -> None:
        """Begin to unregister all other memories, so that they can be unmapped. ``after``: the end of a copy that
        still writes to them."""
        if after is not None:
            self._thread.submit(after.result)
        unused = [region for region in self._known if region not in places]
        for region in unused:
            self._thread.submit(self._unregister, self._known.pop(region))

    def wait(self) -> None:
        """Wait until everything that was begun is done."""
        self._thread.submit(int).result()

    def _register(self, memory: _Memory, end: int, pause: Callable[[float], object]) -> None:
        while memory.untried < end:
            with self._lock:
                start = memory.untried
                stop = min(border_after(memory.untried), memory.end)
                if start < stop and self._register_piece(start, stop - start):
                    memory.pieces.append(start)
                memory.untried = stop
            if stop < end:
                pause(PAUSE_S)

    def _register_piece(self, address: int, size: int) -> bool:
        try:
            with cuda.device(self._device):
                error_code = int(cuda.cudart().cudaHostRegister(address, size, PORTABLE))
                if not error_code:
                    return True
                self._forget_error()
                reason = f"CUDA error {error_code}"
        except RuntimeError as error:
            reason = str(error)

        self.refused += 1
        if self.refused == 1:
            say(
                f"lmres: {size} bytes of host memory cannot be pinned ({reason}); snapshots still work, but training"
                " waits for each copy from the GPU"
            )
        return False

    def _unregister(self, memory: _Memory) -> None:
        for address in memory.pieces:
            with cuda.device(self._device):
                error_code = int(cuda.cudart().cudaHostUnregister(address))
                if error_code:
                    self._forget_error()

    def _forget_error(self) -> None:
        """Clear the error of a failed call, which would otherwise appear at the next kernel that this thread starts."""
        with contextlib.suppress(RuntimeError):
            torch.zeros(1, device=self._device)

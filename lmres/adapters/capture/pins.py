"""Register a vault's memory as pinned, so that a device's copy engine can write to it while the host continues.

Registering takes seconds for a large memory and holds a lock of the driver, and unregistering waits for the device. So
each memory is registered once, in a thread of its own, and stays registered until it is no longer used. If a memory
cannot be registered, the copies are still correct, but the program waits for them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import torch
from torch import cuda

from lmres.system.log_output import say

PORTABLE = 1
"""``cudaHostRegisterPortable``: the memory is pinned for all devices."""
Place = tuple[int, int]


def place_of(memory: memoryview) -> Place:
    """Return address and length of a memory that is not empty."""
    return torch.frombuffer(memory, dtype=torch.uint8).data_ptr(), memory.nbytes


class Pins:
    """The memories that are registered. Other threads use the first device by default, which would cost each process
    some hundred megabytes on it. So every call names its device."""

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

"""Read small results from a device without waiting for it.

To read a value directly would wait for everything that the program has queued. So the value is copied to pinned memory
by the stream that computes it, and read once an event behind that copy has passed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import cuda


class Arriving:
    """A copy of a device tensor that arrives in pinned memory, after the work that the current stream has queued."""

    def __init__(self, tensor: torch.Tensor) -> None:
        with cuda.device(tensor.device):
            self._value = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)
            self._value.copy_(tensor, non_blocking=True)
            self._event = cuda.Event()
            self._event.record(cuda.current_stream(tensor.device))

    @property
    def is_there(self) -> bool:
        return bool(self._event.query())

    def wait(self) -> torch.Tensor:
        if not self.is_there:
            self._event.synchronize()
        return self._value


@dataclass(frozen=True, slots=True, kw_only=True)
class Guess:
    """What a snapshot assumes of values on a device. The snapshot is valid only if they confirm it.

    Attributes:
        readings: The values, on their way to the host.
        confirms: Asked for each reading.
        on_wrong: Makes sure that the guess is not made again.
    """

    readings: Sequence[Arriving]
    confirms: Callable[[torch.Tensor], bool]
    on_wrong: Callable[[], object]

    @property
    def is_there(self) -> bool:
        return all(part.is_there for part in self.readings)

    def settle(self) -> bool:
        """Wait for the readings, and return whether the guess was right."""
        is_right = all(self.confirms(part.wait()) for part in self.readings)
        if not is_right:
            self.on_wrong()
        return is_right

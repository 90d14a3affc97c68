"""Recognise tensors that have not changed since the program's loop began: data sets in memory, masks, frozen models.

The program's own set-up creates them again, so they are not captured. Their samples are compared after a restart,
because a set-up may make other data each time. A tensor is constant while it is the same object, with the same version
counter and the same values in a sample of its elements. The counter alone is not enough: target networks and averages
are often updated through ``.data``, which does not change it.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any

import xxhash

from lmres.adapters.capture.arriving import Guess
from lmres.adapters.capture.fingerprint import guess_trace, trace
from lmres.errors import CaptureError

MAX_TRACED = 1024
"""So many tensors are sampled; for the rest only the counter is compared."""


class Constants:
    """Remembers the tensors at the start of the loop. ``tensor in constants`` tells whether it is still unchanged."""

    def __init__(self) -> None:
        self._first: dict[int, tuple[Any, int, bytes | None]] = {}

    def begin(self, tensors: Mapping[str, Any]) -> dict[str, str]:
        """Remember the tensors that exist when the loop begins. Return a hash of each sample, by path."""
        samples = {}
        for path, tensor in tensors.items():
            trace = trace_of(tensor) if len(self._first) < MAX_TRACED else None
            self._first[id(tensor)] = (weakref.ref(tensor), version_of(tensor), trace)
            if trace is not None:
                samples[path] = xxhash.xxh3_64_hexdigest(trace)
        return samples

    def __contains__(self, tensor: Any) -> bool:
        return self.has(tensor, None)

    def has(self, tensor: Any, guesses: list[Guess] | None) -> bool:
        """Return whether the tensor is unchanged. With ``guesses`` the sample of a tensor on a device is not awaited:
        it counts as unchanged, and that guess is added to the list."""
        key = id(tensor)
        known = self._first.get(key)
        if known is None or known[0]() is not tensor or known[1] != version_of(tensor):
            return False
        if known[2] is not None and guesses is not None and tensor.is_cuda:
            guesses.append(guess_trace(tensor, known[2], on_wrong=lambda: self._first.pop(key, None)))
            return True
        return known[2] is None or known[2] == trace_of(tensor)


def version_of(tensor: Any) -> int:
    """Return the tensor's version counter. Tensors from inference mode have none."""
    return 0 if tensor.is_inference() else int(tensor._version)


def trace_of(tensor: Any) -> bytes | None:
    try:
        return trace(tensor)
    except CaptureError:  # if the tensor has to be captured, the capture reports the error
        return None

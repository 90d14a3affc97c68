"""Keep a finished snapshot open until the hash of the next batch can be written into it.

A resume compares its first batch with that hash. Since the hash is part of the snapshot, it reaches other hosts and the
files, and exists although no step is repeated. A scheduled snapshot is sealed after the next forward pass anyway. A
forced one is complete before that, so it is *held*. The program may do anything on its way to the forward pass, such as
evaluate, or wait for a rank that has paused. A thread therefore seals the snapshot without the hash after ``HOLD_S``.
"""

import contextlib
import threading
from collections.abc import Callable

from lmres.errors import VaultError

HOLD_S = 1.0


class HeldSeal:
    """The seal of one snapshot, which is sent exactly once. Thread-safe.

    Args:
        step: The step of the snapshot.
        send: Writes the hash of the next batch, or 0, into the snapshot and hands it to the vault.
    """

    def __init__(self, step: int, send: Callable[[int], None]) -> None:
        self.step = step
        self._send: Callable[[int], None] | None = send
        self._lock = threading.Lock()
        self._timer = threading.Timer(HOLD_S, self.release)
        self._timer.name = "lmres-seal"
        self._timer.start()

    @property
    def is_held(self) -> bool:
        return self._send is not None

    def release(self, next_batch: int = 0) -> None:
        """Seal the snapshot, unless that has happened."""
        self._timer.cancel()
        with self._lock, contextlib.suppress(VaultError):  # the next call to the vault raises the same error
            try:
                if self._send is not None:
                    self._send(next_batch)
            finally:
                self._send = None

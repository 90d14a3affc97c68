"""Defer SIGTERM until the ranks of a program without an agent have reached a step that they can all save.

The ranks get the signal at different times, and a collective would change the program's order of collectives. They
therefore agree through the process group's store, which a rank polls at the end of each iteration once it has the
signal. When all have it, the first to notice proposes a step slightly ahead.
"""

import os
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType

import torch.distributed as dist

from lmres.adapters.runtime.signals import is_in_kernel_mask

MAX_DEFER_S = 20.0
"""How long the signal waits for the end of an iteration. Schedulers commonly allow 30 s."""
PEERS_TIMEOUT_S = 5.0
"""How long a rank waits for the other ranks to get the signal, before it stops alone."""
LEAD_STEPS = 2
"""The distance to the proposed step, because another rank may be a step ahead."""


class DeferredTermination:
    """Handles SIGTERM if the program leaves it to the default action.

    Args:
        world_size: The number of ranks.
        token: A text that is equal on all ranks, and different in each start of the program.
        may_defer: Returns whether the end of an iteration is to be expected.
        on_overdue: Called from the signal handler if the signal cannot wait. It should end with ``terminate``.
    """

    def __init__(
        self, world_size: int, token: str, *, may_defer: Callable[[], bool], on_overdue: Callable[[], None]
    ) -> None:
        self._world_size = world_size
        self._key = f"lmres/enable/{token}"
        self._may_defer = may_defer
        self._on_overdue = on_overdue
        self._received_s: float | None = None
        self._has_announced = False
        self._stop_step: int | None = None

    @property
    def is_pending(self) -> bool:
        return self._received_s is not None

    def install(self) -> None:
        """Take over the signal, unless the program or a library handles it."""
        is_default = signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
        is_main_thread = threading.current_thread() is threading.main_thread()
        if is_default and is_main_thread and not is_in_kernel_mask(signal.SIGTERM, b"SigCgt"):
            signal.signal(signal.SIGTERM, self._on_signal)

    def uninstall(self) -> None:
        """Restore the default action, for example in a forked child."""
        if self._is_installed and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    @property
    def _is_installed(self) -> bool:
        return signal.getsignal(signal.SIGTERM) == self._on_signal

    def terminate(self) -> None:
        """End this process as the signal would have."""
        self.uninstall()
        self._received_s = None
        os.kill(os.getpid(), signal.SIGTERM)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if not self._is_installed:  # the program's own handler calls its predecessor
            return
        if self._received_s is None:
            self._received_s = time.monotonic()
            reminder = threading.Timer(MAX_DEFER_S, os.kill, (os.getpid(), number))
            reminder.daemon = True
            reminder.start()
        if not self._may_defer() or time.monotonic() - self._received_s >= MAX_DEFER_S:
            self._on_overdue()

    def is_due(self, step: int) -> bool:
        """Return whether this rank is to save the step whose iteration has just ended, and to terminate."""
        if self._received_s is None:
            return False
        if self._stop_step is None:
            self._stop_step = self._agree(step, waited_s=time.monotonic() - self._received_s)
        return self._stop_step is not None and step >= self._stop_step

    def _agree(self, step: int, *, waited_s: float) -> int | None:
        """Return the step at which to stop, or None while other ranks may yet get the signal."""
        if self._world_size == 1 or not dist.is_initialized():
            return step
        store = dist.distributed_c10d._get_default_store()
        try:
            signalled = store.add(f"{self._key}/signalled", 0 if self._has_announced else 1)
            self._has_announced = True
            if signalled >= self._world_size:
                return int(store.compare_set(f"{self._key}/step", "", str(step + LEAD_STEPS)))
        except dist.DistError:  # the store's process has ended
            return step
        return step if waited_s >= PEERS_TIMEOUT_S else None

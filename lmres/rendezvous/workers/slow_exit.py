"""Wait for processes that still exist after SIGKILL, and tell a slow exit from a stuck one.

The kernel and the GPU driver need up to 0.3 s per GB to unpin and free a worker's memory, and the workers of a host may
take turns. The wait therefore lasts as long as any of their memory shrinks. It also lasts while other nodes are equally
slow, because the cause is then not this host. ``MAX_EXIT_S`` limits it in both cases.

``/proc`` shows no memory for a process once the kernel has begun to release its address space, and the driver unpins
even later. From then on, the host's totals stand in for it. Only a new minimum counts as shrinking, so the fluctuations
that other programs cause cannot prolong the wait much.
"""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto

from lmres.system import process_memory
from lmres.system.formatting import join_truncated

log = logging.getLogger("lmres")

MAX_EXIT_S = 1200.0
"""The limit of the whole wait. It suffices for 4 TB of pinned memory."""
MIN_PROCESS_SHRINK_BYTES = 1 << 20
MIN_HOST_SHRINK_BYTES = 64 << 20
LOG_INTERVAL_S = 30.0
_FIRST_LOG_S = 1.0
_POLL_S = 0.1


class ExitOutcome(Enum):
    """How the wait for killed processes has ended."""

    EXITED = auto()
    STUCK = auto()
    """The processes do not exit, and the cause is on this host."""
    STUCK_LIKE_PEERS = auto()
    """The processes do not exit, but neither do those of the other nodes."""


class ShrinkDetector:
    """Detects whether the memory of exiting processes shrinks between calls."""

    def __init__(self) -> None:
        self._lowest: dict[str, int] = {}

    def has_shrunk(self, pids: Sequence[int]) -> bool:
        resident = {f"pid {pid}": process_memory.resident_bytes(pid) for pid in pids}
        has_shrunk = self._has_new_minimum(resident, MIN_PROCESS_SHRINK_BYTES)
        if not all(resident.values()):
            totals = {
                "mapped": process_memory.host_mapped_bytes(),
                "pinned": process_memory.host_pinned_bytes(),
                "used": -process_memory.host_available_bytes(),
            }
            has_shrunk |= self._has_new_minimum(totals, MIN_HOST_SHRINK_BYTES)
        return has_shrunk

    def _has_new_minimum(self, sizes: Mapping[str, int], margin: int) -> bool:
        lower = {name: size for name, size in sizes.items() if size <= self._lowest.setdefault(name, size) - margin}
        self._lowest.update(lower)
        return bool(lower)


def await_exits(
    remaining_pids: Callable[[], Sequence[int]], stall_s: float, are_peers_exiting: Callable[[], bool]
) -> ExitOutcome:
    """Block until the killed processes are gone or are considered stuck, and log the reason for the wait.

    Args:
        remaining_pids: Returns the killed processes that still exist.
        stall_s: How long to wait while no memory shrinks, no process exits and the other nodes are not slow.
        are_peers_exiting: Returns whether the other nodes are waiting for their killed workers too.
    """
    start_s = time.monotonic()
    shrunk_s = -stall_s
    peers_slow_s = -stall_s
    next_log_s = _FIRST_LOG_S
    detector = ShrinkDetector()
    previous_count = 0
    while pids := remaining_pids():
        waited_s = time.monotonic() - start_s
        if detector.has_shrunk(pids) or len(pids) < previous_count:
            shrunk_s = waited_s
        if are_peers_exiting():
            peers_slow_s = waited_s
        previous_count = len(pids)

        is_shrinking = waited_s - shrunk_s < stall_s
        is_like_peers = waited_s - peers_slow_s < stall_s
        subject = f"waited {waited_s:.0f} s for the exit of killed workers (pid {join_truncated(pids)})"
        if waited_s >= MAX_EXIT_S or (waited_s >= stall_s and not (is_shrinking or is_like_peers)):
            log.error("%s; giving up", subject)
            return ExitOutcome.STUCK_LIKE_PEERS if is_like_peers else ExitOutcome.STUCK
        if waited_s >= next_log_s:
            next_log_s += LOG_INTERVAL_S
            if is_shrinking:
                outlook = "their memory is shrinking, so the agent waits for the kernel to release it"
            elif is_like_peers:
                outlook = f"other nodes are equally slow, so the agent waits for up to {MAX_EXIT_S:.0f} s"
            else:
                outlook = f"they count as stuck unless their memory shrinks within {stall_s:.0f} s"
            log.warning("%s; %s", subject, outlook)
        time.sleep(_POLL_S)
    return ExitOutcome.EXITED

"""Wait until the driver has freed the GPU memory of terminated workers.

The driver may need seconds for this after a worker's last thread exits. A forked worker starts within milliseconds, and
would run out of memory. Inside a container, NVML reports the host's pids, so the workers cannot be looked up by pid.
Instead, this module waits until the memory that no *other* process accounts for is back at its level without workers.

NVML is silent while the driver pins or unpins host memory, and forever on a broken GPU. A separate thread therefore
makes all NVML calls, and the caller waits with a timeout.
If NVML is unavailable, there is no wait.
"""

import logging
import math
import queue
import threading
import time
from collections.abc import Callable, Mapping
from concurrent import futures

from lmres.rendezvous.workers.proctree import read_process
from lmres.scout.health.probes.gpus import GpuMemory, NvmlReader
from lmres.scout.health.probes.readers import CannotRead
from lmres.system.formatting import format_bytes

log = logging.getLogger("lmres")

TOLERANCE_BYTES = 256 << 20
"""Increases up to this size are ignored, because the driver's own memory usage fluctuates."""
NVML_TIMEOUT_S = 120.0
"""How long one reading may take. If it takes longer, later restarts do not wait for it again."""
_LOG_AFTER_S = 1.0
_POLL_S = 0.05

MemoryByGpu = Mapping[int, GpuMemory]


def unreleased_bytes(idle: MemoryByGpu, current: MemoryByGpu, is_running: Callable[[int], bool]) -> dict[int, int]:
    """Estimate how many bytes terminated workers still hold, by GPU index. GPUs within the tolerance are omitted.

    Args:
        idle: The memory usage before the workers started.
        current: The current memory usage.
        is_running: Returns whether a pid belongs to a live process.
    """
    unreleased = {}
    for index in sorted(idle.keys() & current.keys()):
        before = idle[index]
        after = current[index]
        used_by_others = sum(nbytes for pid, nbytes in after.by_pid.items() if pid in before.by_pid or is_running(pid))
        unaccounted_before = before.used - sum(before.by_pid.values())
        unaccounted_after = after.used - used_by_others

        increase = unaccounted_after - unaccounted_before
        if increase > TOLERANCE_BYTES:
            unreleased[index] = increase
    return unreleased


class DeviceMemory:
    """Tracks GPU memory usage, so that a restart can wait for the previous workers' memory to be freed.

    Create this object before the first worker starts, because it measures the idle usage on creation. Only one thread
    at a time may call ``await_free``.
    """

    def __init__(self, open_gpus: Callable[[], NvmlReader] = NvmlReader) -> None:
        self._open_gpus = open_gpus
        self._requests: queue.SimpleQueue[futures.Future[MemoryByGpu] | None] = queue.SimpleQueue()
        self._idle_reading = self._request_reading()
        self._last_reading = self._idle_reading
        self._is_nvml_stuck = False
        threading.Thread(target=self._serve, name="lmres-gpu-memory", daemon=True).start()

    def close(self) -> None:
        self._requests.put(None)

    def await_free(
        self,
        timeout_s: float,
        should_wait: Callable[[], bool] = lambda: True,
        on_slow: Callable[[], None] = lambda: None,
    ) -> dict[int, int]:
        """Block until the GPU memory of terminated workers has been freed.

        Args:
            timeout_s: How long to wait while no memory is being freed. Each NVML call can add ``NVML_TIMEOUT_S``.
            should_wait: Polled during the wait, which is cancelled if this returns False.
            on_slow: Called when the wait turns out to be long.

        Returns:
            The bytes still held at the timeout, by GPU index. Empty if the wait ended for any other reason.
        """
        if self._is_nvml_stuck and not self._last_reading.done():
            return {}
        if not self._await_reading(should_wait, on_slow) or not self._idle_reading.result():  # NVML is unavailable
            return {}

        start_s = time.monotonic()
        shrunk_s = start_s
        lowest_bytes = math.inf
        is_logged = False
        while should_wait():
            self._last_reading = self._request_reading()
            if not self._await_reading(should_wait, on_slow):
                break

            unreleased = unreleased_bytes(self._idle_reading.result(), self._last_reading.result(), _is_running)
            now_s = time.monotonic()
            if sum(unreleased.values()) <= lowest_bytes - TOLERANCE_BYTES:
                lowest_bytes = sum(unreleased.values())
                shrunk_s = now_s
            if not unreleased or now_s - shrunk_s >= timeout_s:
                if unreleased:
                    log.warning(
                        "%s after %.0f s; starting the new workers anyway, which may run out of memory",
                        _describe_unreleased(unreleased),
                        now_s - start_s,
                    )
                if self._last_reading.result():
                    self._idle_reading = self._last_reading
                return unreleased

            if now_s - start_s >= _LOG_AFTER_S and not is_logged:
                log.info("%s; waiting for the driver to free it", _describe_unreleased(unreleased))
                on_slow()
                is_logged = True
            time.sleep(_POLL_S)
        return {}

    def _await_reading(self, should_wait: Callable[[], bool], on_slow: Callable[[], None]) -> bool:
        """Wait for the latest reading, and return whether NVML has answered."""
        start_s = time.monotonic()
        is_logged = False
        while not futures.wait([self._last_reading], _POLL_S).done:
            waited_s = time.monotonic() - start_s
            if waited_s >= NVML_TIMEOUT_S:
                log.warning(
                    "NVML did not respond within %g s; continuing without waiting for free GPU memory", NVML_TIMEOUT_S
                )
                self._is_nvml_stuck = True
                return False
            if not should_wait():
                return False
            if waited_s >= _LOG_AFTER_S and not is_logged:
                log.info(
                    "the GPU driver is busy; waiting for up to %g s to learn whether the GPU memory is free",
                    NVML_TIMEOUT_S,
                )
                on_slow()
                is_logged = True
        self._is_nvml_stuck = False
        return True

    def _request_reading(self) -> futures.Future[MemoryByGpu]:
        reading: futures.Future[MemoryByGpu] = futures.Future()
        self._requests.put(reading)
        return reading

    def _serve(self) -> None:
        gpus = None
        while (reading := self._requests.get()) is not None:
            try:
                if gpus is None:
                    gpus = self._open_gpus()
                reading.set_result(gpus.memory())
            except Exception as error:
                level = logging.DEBUG if isinstance(error, CannotRead) else logging.WARNING
                log.log(
                    level, "cannot read GPU memory usage, so new workers will not wait for it to be freed: %r", error
                )
                reading.set_result({})

        if gpus is not None:
            gpus.close()


def _is_running(pid: int) -> bool:
    process = read_process(pid)
    return process is not None and process.alive


def _describe_unreleased(unreleased: Mapping[int, int]) -> str:
    amounts = ", ".join(f"{format_bytes(nbytes)} on GPU {index}" for index, nbytes in unreleased.items())
    return f"the terminated workers still hold {amounts}"

"""Query the health of NVIDIA GPUs through NVML. This requires the ``nvidia-ml-py`` package and a driver.

Only the GPUs in ``CUDA_VISIBLE_DEVICES`` are queried, because the host may be shared. Each GPU is queried separately,
so that one GPU's error does not mask the state of the rest. An NVML error code means one of three things:

- The GPU is broken (``_FAULT_CODES``).
- The GPU or the driver does not support the query (``_UNSUPPORTED_CODES``), and the value is None.
- For any other code, the value is currently unreadable (no permission, a timeout, a damaged infoROM). This is not a
  fault.

A GPU that has fallen off the bus often returns only "Unknown Error". That error counts as a fault, except for an
optional query that has never succeeded on this GPU.
"""

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from lmres.scout.health.kernel_log import PciAddress
from lmres.scout.health.probes.readers import CannotRead
from lmres.scout.health.rules import GpuSample, describe_nvlinks

MAX_LINKS = 36

# Numeric nvmlReturn_t codes, because older pynvml versions lack some of the named constants.
_UNKNOWN = 999
_FAULT_CODES = frozenset({8, 11, 15, 16, _UNKNOWN})  # INSUFFICIENT_POWER, IRQ_ISSUE, GPU_IS_LOST, RESET_REQUIRED
_NO_SUCH_DEVICE = frozenset({2, 6, 28})  # INVALID_ARGUMENT, NOT_FOUND, GPU_NOT_FOUND
_UNSUPPORTED_CODES = frozenset({2, 3, 6, 13, 21, 22, 25, 26})
"""INVALID_ARGUMENT, NOT_SUPPORTED, NOT_FOUND, FUNCTION_NOT_FOUND, NO_DATA, VGPU_ECC_NOT_SUPPORTED,
ARGUMENT_VERSION_MISMATCH, DEPRECATED."""
_REQUIRED_QUERIES = frozenset({"name", "temperature", "memory errors"})
_RECOVERY_ACTION_FIELD = 230
_SM_CLOCK = 1
_XID_EVENTS = 0x8
_MAX_XIDS = 256
"""The most Xids that one call reads from one GPU."""


class BrokenDriver(CannotRead):
    """Raised if the NVIDIA driver is installed, but a fault prevents NVML from listing the GPUs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuMemory:
    """A GPU's used memory in bytes, in total and per process. The pids are those that the driver reports."""

    used: int
    by_pid: Mapping[int, int]


def all_gpus_hidden(environ: Mapping[str, str] = os.environ) -> bool:
    """Return whether ``CUDA_VISIBLE_DEVICES`` hides all GPUs from this job."""
    return environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")


class NvmlReader:
    """Reads the health and memory usage of the visible GPUs through NVML. Not thread-safe.

    Args:
        nvml: The NVML bindings, or None to import ``pynvml``.
        environ: The environment that provides ``CUDA_VISIBLE_DEVICES``.

    Attributes:
        pci_addresses: The PCI addresses of the visible GPUs, or None if any address is unknown.

    Raises:
        CannotRead: If NVML is unavailable or no GPU is visible.
    """

    def __init__(self, nvml: Any = None, environ: Mapping[str, str] = os.environ) -> None:
        if all_gpus_hidden(environ):  # a broken driver is irrelevant to a job without GPUs
            raise CannotRead("no NVIDIA device is visible")
        self._nvml = nvml if nvml is not None else _import_pynvml()
        self._event_sets: dict[int, Any] = {}
        self._supported_queries: set[tuple[int, str]] = set()
        try:
            self._nvml.nvmlInit()
            count = self._nvml.nvmlDeviceGetCount()
        except self._nvml.NVMLError as error:
            self.close()
            error_type = BrokenDriver if error.value in _FAULT_CODES else CannotRead
            raise error_type(f"failed to initialize NVML: {error}") from error

        self._visible = self._visible_indices(count, environ.get("CUDA_VISIBLE_DEVICES"))
        if not self._visible:
            self.close()
            raise CannotRead("no NVIDIA device is visible")
        self.pci_addresses = self._pci_addresses()

    def read(self) -> tuple[GpuSample, ...]:
        """Return a health sample of each visible GPU. Raise CannotRead if all of them are unreadable."""
        devices = tuple(self._read(index) for index in self._visible)
        if all(device.is_unreadable for device in devices):
            raise CannotRead(f"GPU {devices[0].index} cannot be read: {devices[0].read_error}")
        return devices

    def new_xids(self) -> list[tuple[int, int]]:
        """Return the GPU index and the number of each Xid since the previous call. This needs no privileges."""
        nvml = self._nvml
        xids = []
        for index in self._visible:
            # An error ends the events, or the GPU has none. ``read`` reports a broken device.
            with contextlib.suppress(nvml.NVMLError):
                if index not in self._event_sets:
                    self._event_sets[index] = nvml.nvmlEventSetCreate()
                    device = nvml.nvmlDeviceGetHandleByIndex(index)
                    nvml.nvmlDeviceRegisterEvents(device, _XID_EVENTS, self._event_sets[index])
                for _ in range(_MAX_XIDS):
                    event = nvml.nvmlEventSetWait(self._event_sets[index], 0)
                    xids.append((index, event.eventData))
        return xids

    def memory(self) -> dict[int, GpuMemory]:
        """Return the memory usage of each visible GPU that reports it, by GPU index."""
        nvml = self._nvml
        usage = {}
        for index in self._visible:
            with contextlib.suppress(nvml.NVMLError):  # ``read`` reports a broken device
                device = nvml.nvmlDeviceGetHandleByIndex(index)
                by_pid = {}
                with contextlib.suppress(nvml.NVMLError):
                    by_pid = {
                        process.pid: process.usedGpuMemory or 0
                        for process in nvml.nvmlDeviceGetComputeRunningProcesses(device)
                    }
                usage[index] = GpuMemory(used=nvml.nvmlDeviceGetMemoryInfo(device).used, by_pid=by_pid)
        return usage

    def close(self) -> None:
        with contextlib.suppress(self._nvml.NVMLError):
            while self._event_sets:
                _, event_set = self._event_sets.popitem()
                self._nvml.nvmlEventSetFree(event_set)
        with contextlib.suppress(self._nvml.NVMLError):
            self._nvml.nvmlShutdown()

    def _visible_indices(self, count: int, visible: str | None) -> list[int]:
        """Resolve ``CUDA_VISIBLE_DEVICES`` to GPU indices. Each entry is an index, a UUID or a UUID prefix.

        A UUID that matches no GPU selects all broken GPUs, because it may belong to one of them.
        """
        if visible is None:
            return list(range(count))
        indices = []
        for entry in filter(None, map(str.strip, visible.split(","))):
            if entry.isdecimal():
                indices.append(int(entry))
            elif entry.startswith("GPU-"):
                uuids = [self._uuid(i) for i in range(count)]
                matches = [i for i, uuid in enumerate(uuids) if uuid and uuid.startswith(entry)]
                if matches:
                    indices.append(matches[0])
                else:
                    indices += [i for i, uuid in enumerate(uuids) if uuid is None]
        return [i for i in dict.fromkeys(indices) if i < count]

    def _pci_addresses(self) -> frozenset[PciAddress] | None:
        nvml = self._nvml
        try:
            pci_infos = [nvml.nvmlDeviceGetPciInfo(nvml.nvmlDeviceGetHandleByIndex(index)) for index in self._visible]
        except nvml.NVMLError:  # ``read`` reports a broken device
            return None
        return frozenset((info.domain, info.bus, info.device) for info in pci_infos)

    def _uuid(self, index: int) -> str | None:
        """Return a GPU's UUID, None if the GPU is broken, or an empty string after any other NVML error."""
        nvml = self._nvml
        try:
            return _decode(nvml.nvmlDeviceGetUUID(nvml.nvmlDeviceGetHandleByIndex(index)))
        except nvml.NVMLError as error:
            return None if error.value in _FAULT_CODES else ""

    def _read(self, index: int) -> GpuSample:
        try:
            return self._query_device(index, self._nvml.nvmlDeviceGetHandleByIndex(index))
        except self._nvml.NVMLError as error:
            is_lost = error.value in _FAULT_CODES | _NO_SUCH_DEVICE
            if is_lost:
                return GpuSample(index=index, lost_reason=str(error))
            return GpuSample(index=index, read_error=str(error))

    def _query_device(self, index: int, device: Any) -> GpuSample:
        """Query all health values of one GPU. Raise NVMLError if the GPU is broken."""
        nvml = self._nvml
        unread: dict[str, str] = {}

        def query(what: str, function: str, *args: int | list[int]) -> Any:
            """Call an NVML function, or return None if it is unsupported or unreadable (recorded in ``unread``)."""
            try:
                value = getattr(nvml, function)(device, *args)
            except AttributeError:  # an older pynvml lacks this function
                return None
            except nvml.NVMLError as error:
                is_expected = what in _REQUIRED_QUERIES or (index, what) in self._supported_queries
                if error.value in _UNSUPPORTED_CODES or (error.value == _UNKNOWN and not is_expected):
                    return None
                if error.value in _FAULT_CODES:
                    raise
                unread[what] = str(error)
                return None
            self._supported_queries.add((index, what))
            return value

        name = query("name", "nvmlDeviceGetName")

        remap_pending = False
        remap_failed = False
        remapped_rows = query("remapped rows", "nvmlDeviceGetRemappedRows")
        if remapped_rows:
            _corrected, _uncorrected, remap_pending, remap_failed = remapped_rows

        recovery_action = 0
        fields = query("recovery action", "nvmlDeviceGetFieldValues", [_RECOVERY_ACTION_FIELD])
        if fields and fields[0].nvmlReturn == 0:
            recovery_action = fields[0].value.uiVal

        ecc_counter = (nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, nvml.NVML_VOLATILE_ECC)
        slowdown = nvml.NVML_TEMPERATURE_THRESHOLD_SLOWDOWN
        clock_events = query("clock events", "nvmlDeviceGetCurrentClocksEventReasons")
        if clock_events is None:  # older drivers have only the former name
            clock_events = query("clock events", "nvmlDeviceGetCurrentClocksThrottleReasons")
        clock_mhz = query("clock", "nvmlDeviceGetClockInfo", _SM_CLOCK)
        max_clock_mhz = query("maximum clock", "nvmlDeviceGetMaxClockInfo", _SM_CLOCK)
        links = range(MAX_LINKS)
        return GpuSample(
            index=index,
            name=_decode(name or ""),
            uncorrected=query("memory errors", "nvmlDeviceGetTotalEccErrors", *ecc_counter),
            remap_pending=bool(remap_pending),
            remap_failed=bool(remap_failed),
            recovery_action=recovery_action,
            celsius=query("temperature", "nvmlDeviceGetTemperature", nvml.NVML_TEMPERATURE_GPU),
            slowdown_celsius=query("slow-down temperature", "nvmlDeviceGetTemperatureThreshold", slowdown),
            clock_events=clock_events or 0,
            clock_share=clock_mhz / max_clock_mhz if clock_mhz and max_clock_mhz else 0.0,
            links_up=tuple(link for link in links if query(f"NVLink {link}", "nvmlDeviceGetNvLinkState", link)),
            unreadable_links=tuple(link for link in links if f"NVLink {link}" in unread),
            read_error=next((f"{label}: {reason}" for label, reason in unread.items()), ""),
        )


def read_nvlinks() -> str:
    """Describe the NVLinks of the visible GPUs, for comparing hosts."""
    try:
        with contextlib.closing(NvmlReader()) as gpus:
            return describe_nvlinks(gpus.read())
    except CannotRead:
        return describe_nvlinks(())


def _decode(value: str | bytes) -> str:
    """Convert an NVML string to ``str``. Older pynvml versions return bytes."""
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    return value


def _import_pynvml() -> Any:
    try:
        import pynvml
    except ImportError:
        if os.path.exists("/dev/nvidiactl"):  # noqa: PTH110 (a device)
            hint = "a GPU is present, but the package nvidia-ml-py is not installed"
        else:
            hint = "no NVIDIA driver found"
        raise CannotRead(hint) from None
    except Exception as error:  # a broken installation can raise any exception
        raise CannotRead(f"pynvml cannot be imported: {error!r}") from error
    return pynvml

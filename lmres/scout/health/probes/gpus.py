"""Read NVIDIA devices through NVML. This needs the package ``nvidia-ml-py`` and a driver.

Only the devices in ``CUDA_VISIBLE_DEVICES`` are read, because the host may be shared. Each device is read by itself, so
an error of one hides nothing about the others. A return code of NVML means one of three things:

- the device is broken (``_FAULT_CODES``);
- the device or the driver does not have this value (``_UNSUPPORTED_CODES``), which is then None;
- any other: the value cannot be read now (no permission, a timeout, a damaged infoROM). That is no fault.

A card that has fallen off the bus often gives only "Unknown Error". That counts as broken, except for an optional value
that this card has never given.
"""

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from lmres.scout.health.kernel_log import PciAddress
from lmres.scout.health.probes.readers import CannotRead
from lmres.scout.health.rules import GpuSample

MAX_LINKS = 36

# The numbers of nvmlReturn_t. Older packages lack some of the names.
_UNKNOWN = 999
_FAULT_CODES = frozenset({8, 11, 15, 16, _UNKNOWN})  # INSUFFICIENT_POWER, IRQ_ISSUE, GPU_IS_LOST, RESET_REQUIRED
_NO_SUCH_DEVICE = frozenset({2, 6, 28})  # INVALID_ARGUMENT, NOT_FOUND, GPU_NOT_FOUND
_UNSUPPORTED_CODES = frozenset({2, 3, 6, 13, 21, 22, 25, 26})
"""INVALID_ARGUMENT, NOT_SUPPORTED, NOT_FOUND, FUNCTION_NOT_FOUND, NO_DATA, VGPU_ECC_NOT_SUPPORTED,
ARGUMENT_VERSION_MISMATCH, DEPRECATED."""
_REQUIRED_QUERIES = frozenset({"name", "temperature", "memory errors"})
_RECOVERY_ACTION_FIELD = 230


class BrokenDriver(CannotRead):
    """The driver is there, but a fault keeps NVML from listing the devices."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuMemory:
    """The used memory of a device in bytes, and how much of it each process has, by the pid that the driver knows."""

    used: int
    by_pid: Mapping[int, int]


def all_gpus_hidden(environ: Mapping[str, str] = os.environ) -> bool:
    """Return whether the environment gives this job no GPU."""
    return environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")


class NvmlReader:
    """Not for several threads at once. Raises CannotRead if no device can be read.

    ``pci_addresses``: those of the visible devices, or None if one of them is not known.
    """

    def __init__(self, nvml: Any = None, environ: Mapping[str, str] = os.environ) -> None:
        if all_gpus_hidden(environ):  # a broken driver does not concern this job
            raise CannotRead("no NVIDIA device is visible")
        self._nvml = nvml if nvml is not None else _import_pynvml()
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
        devices = tuple(self._read(index) for index in self._visible)
        if all(device.is_unreadable for device in devices):
            raise CannotRead(f"GPU {devices[0].index} cannot be read: {devices[0].read_error}")
        return devices

    def memory(self) -> dict[int, GpuMemory]:
        """Return the memory of each device that reports it, by index."""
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
            self._nvml.nvmlShutdown()

    def _visible_indices(self, count: int, visible: str | None) -> list[int]:
        """Return the indices of the visible devices, which may be given by index, UUID or the beginning of a UUID."""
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
        """Return None for a broken device, which may be the one that is meant."""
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
        """Raises NVMLError if the device is broken."""
        nvml = self._nvml
        unread: dict[str, str] = {}

        def query(what: str, function: str, *args: int | list[int]) -> Any:
            """Return a value, or None. If the device may have the value, the reason goes to ``unread``."""
            try:
                value = getattr(nvml, function)(device, *args)
            except AttributeError:  # an older pynvml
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
            links_up=tuple(link for link in links if query(f"NVLink {link}", "nvmlDeviceGetNvLinkState", link)),
            unreadable_links=tuple(link for link in links if f"NVLink {link}" in unread),
            read_error=next((f"{label}: {reason}" for label, reason in unread.items()), ""),
        )


def _decode(value: str | bytes) -> str:
    """Older packages return bytes."""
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

"""A stand-in for NVML."""

from __future__ import annotations

from types import SimpleNamespace


class NvmlError(Exception):
    def __init__(self, value: int) -> None:
        super().__init__(f"error {value}")
        self.value = value


class Nvml(SimpleNamespace):
    """Behaves like NVML. ``lost``: devices that no longer answer."""

    NVML_ERROR_GPU_IS_LOST, NVML_ERROR_RESET_REQUIRED = 15, 16
    NVML_MEMORY_ERROR_TYPE_UNCORRECTED, NVML_VOLATILE_ECC = 1, 0
    NVML_TEMPERATURE_GPU, NVML_TEMPERATURE_THRESHOLD_SLOWDOWN = 0, 1
    NVMLError = NvmlError

    def __init__(self, count: int) -> None:
        super().__init__(count=count, lost=set(), links={0: 1, 1: 0}, event_sets=[])

    def nvmlInit(self) -> None:
        if self.count < 0:
            raise NvmlError(9)

    def nvmlShutdown(self) -> None: ...

    def nvmlDeviceGetCount(self) -> int:
        return int(self.count)

    def nvmlDeviceGetHandleByIndex(self, index: int) -> int:
        if index in self.lost:
            raise NvmlError(self.NVML_ERROR_GPU_IS_LOST)
        return index

    def nvmlDeviceGetUUID(self, device: int) -> str:
        return f"GPU-{device}abc"

    def nvmlDeviceGetPciInfo(self, device: int) -> SimpleNamespace:
        return SimpleNamespace(domain=0, bus=0x10 + device, device=0)

    def nvmlDeviceGetName(self, device: int) -> str:
        return "H200"

    def nvmlDeviceGetTotalEccErrors(self, device: int, kind: int, counter: int) -> int:
        if device == 1:
            raise NvmlError(3)
        return 0

    def nvmlDeviceGetRemappedRows(self, device: int) -> tuple[int, int, int, int]:
        return 0, 0, 0, 0

    def nvmlDeviceGetNvLinkState(self, device: int, link: int) -> int:
        if link not in self.links:
            raise NvmlError(2)
        return int(self.links[link])

    def nvmlDeviceGetTemperature(self, device: int, sensor: int) -> int:
        return 40

    def nvmlEventSetCreate(self) -> SimpleNamespace:
        self.event_sets.append(SimpleNamespace(device=None, xids=[]))
        return self.event_sets[-1]

    def nvmlDeviceRegisterEvents(self, device: int, types: int, event_set: SimpleNamespace) -> None:
        assert types == 8, "nvmlEventTypeXidCriticalError"
        event_set.device = device

    def nvmlEventSetWait(self, event_set: SimpleNamespace, timeout_ms: int) -> SimpleNamespace:
        if not event_set.xids:
            raise NvmlError(10)
        return SimpleNamespace(eventData=event_set.xids.pop(0))

    def nvmlEventSetFree(self, event_set: SimpleNamespace) -> None:
        self.event_sets.remove(event_set)

    def raise_xid(self, device: int, xid: int) -> None:
        for event_set in self.event_sets:
            if event_set.device == device:
                event_set.xids.append(xid)

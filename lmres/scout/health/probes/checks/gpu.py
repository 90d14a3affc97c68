"""Health check of the NVIDIA GPUs that are visible to the job."""

from lmres.scout.health import kernel_log, rules
from lmres.scout.health.probes.gpus import BrokenDriver, NvmlReader
from lmres.scout.health.probes.health_check import CheckContext, HealthCheck
from lmres.scout.health.rules import Reading


class GpuHealthCheck(HealthCheck):
    """Fails if NVML reports a lost or throttled GPU, new memory errors, a lost NVLink, a due reset or a fatal Xid."""

    name = "gpu"
    advice = "reset or replace the device (nvidia-smi -q shows details)"
    may_block = True

    def __init__(self, context: CheckContext) -> None:
        super().__init__(context)
        self._gpus: NvmlReader | None = None
        self._baseline: tuple[rules.GpuSample, ...] = ()

    def read(self) -> Reading:
        if self._gpus is None:
            try:
                self._gpus = NvmlReader()
            except BrokenDriver as error:
                return Reading(check=self.name, status="unfit", summary=str(error), is_immediate=True)
            self.context.gpu_addresses = self._gpus.pci_addresses

        devices = self._gpus.read()
        self._baseline = rules.update_gpu_baseline(self._baseline, devices)
        reading = rules.evaluate_gpus(self._baseline, devices)
        if self.context.reads_kernel_log:
            return reading
        return kernel_log.add_xids(reading, self._gpus.new_xids())

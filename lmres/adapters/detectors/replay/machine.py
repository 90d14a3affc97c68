"""Identify the hardware and software properties that affect floating-point results.

A different processor, thread count or library version may add numbers in a different order. If ranks differ in these
properties, neither their states nor their replay results are compared.
"""

from functools import lru_cache
from itertools import takewhile

import torch

from lmres.adapters.runtime.interrupts import reraise_if_from_signal


def signature() -> str:
    """Describe the CPU, GPU, thread count and library versions. Ranks are compared only if these strings match."""
    properties = [torch.__version__, torch.backends.cpu.get_cpu_capability(), _cpu_model()]
    properties.append(f"{torch.get_num_threads()} threads")
    if torch.cuda.is_initialized():  # torch.cuda.is_available() would open the driver
        device = torch.cuda.get_device_properties(torch.cuda.current_device())
        properties += [device.name, str(torch.version.cuda), _cudnn_version()]
    return ", ".join(properties)


@lru_cache(maxsize=1)
def _cudnn_version() -> str:
    try:
        return str(torch.backends.cudnn.version())
    except Exception as error:  # torch rejects an incompatible cuDNN, even if the program never uses it
        reraise_if_from_signal(error)
        return "unknown"


@lru_cache(maxsize=1)
def _cpu_model() -> str:
    """Return vendor, family, model and name from ``/proc/cpuinfo``."""
    try:
        with open("/proc/cpuinfo", encoding="utf-8", errors="replace") as lines:
            first_cpu = [line.partition(":") for line in takewhile(str.strip, lines)]
    except OSError:
        return "unknown"
    values = {name.strip(): value.strip() for name, _, value in first_cpu}
    return " ".join(values.get(name, "") for name in ("vendor_id", "cpu family", "model", "model name", "stepping"))

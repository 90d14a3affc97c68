"""Describe the machine, as far as the last bits of a result depend on it.

Another processor, number of threads or library version may add numbers in another order. Ranks that differ in these are
not compared: neither their states nor their replays.
"""

from __future__ import annotations

from functools import lru_cache

import torch

from lmres.adapters.runtime.interrupts import pass_on


def kind() -> str:
    """Return a text that is the same on all ranks whose results are equal bit for bit."""
    names = [
        torch.__version__,
        torch.backends.cpu.get_cpu_capability(),
        _processor(),
        f"{torch.get_num_threads()} threads",
    ]
    if torch.cuda.is_initialized():  # torch.cuda.is_available() would open the driver
        device = torch.cuda.get_device_properties(torch.cuda.current_device())
        names += [device.name, str(torch.version.cuda), _cudnn()]
    return ", ".join(names)


@lru_cache(maxsize=1)
def _cudnn() -> str:
    try:
        return str(torch.backends.cudnn.version())
    except Exception as error:  # torch refuses a foreign cuDNN, also in a program that never uses it
        pass_on(error)
        return "unknown"


@lru_cache(maxsize=1)
def _processor() -> str:
    """Return vendor, family, model and name from ``/proc/cpuinfo``."""
    names = ("vendor_id", "cpu family", "model", "model name", "stepping")
    values: dict[str, str] = {}
    try:
        with open("/proc/cpuinfo", encoding="ascii", errors="replace") as lines:
            for line in lines:
                name, _, value = line.partition(":")
                if name.strip() in names:
                    values.setdefault(name.strip(), value.strip())
                if not line.strip() and values:
                    break
    except OSError:
        return "unknown"
    return " ".join(values.get(name, "") for name in names)

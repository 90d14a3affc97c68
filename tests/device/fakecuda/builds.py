"""The builds of torch on which the simulated device runs. Pytest's process runs this file without the package."""

from __future__ import annotations

import platform

KNOWN_TORCH = ("2.13",)
"""The releases whose C++ tables ``tables`` knows."""
KNOWN_CUDA_TORCH = ("2.16",)
"""The releases whose build for CUDA it can use too (``cuda_build``), because TorchTitan 0.4 needs them. The rest of the
tests do not run with these."""


def is_known_cuda_build(version: str, *, is_for_cuda: bool) -> bool:
    return is_for_cuda and _release(version) in KNOWN_CUDA_TORCH and _machine() == "Linux x86_64"


def why_unknown(version: str, *, is_for_gpus: bool) -> str:
    """Return why the simulated device is not fully supported with this torch on this machine; "" if it can."""
    machine = _machine()
    if _release(version) in KNOWN_TORCH and not is_for_gpus and machine == "Linux x86_64":
        return ""
    return (
        f"fakecuda changes C++ tables of torch, and does not know those of torch {version} "
        f"{'for GPUs ' if is_for_gpus else ''}on {machine}. It needs the CPU wheel of torch {' or '.join(KNOWN_TORCH)} "
        "on Linux x86_64. Install that, or extend tests/device/fakecuda/tables.py."
    )


def _release(version: str) -> str:
    return ".".join(version.split(".")[:2])


def _machine() -> str:
    return f"{platform.system()} {platform.machine()}"

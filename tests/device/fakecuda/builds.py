"""The builds of torch on which the simulated device runs. Pytest's process runs this file without the package."""

from __future__ import annotations

import platform

KNOWN_TORCH = ("2.13",)
"""The releases whose C++ tables ``tables`` knows."""


def why_unknown(version: str, *, is_for_gpus: bool) -> str:
    """Return why the simulated device cannot run with this torch on this machine; "" if it can."""
    machine = f"{platform.system()} {platform.machine()}"
    if ".".join(version.split(".")[:2]) in KNOWN_TORCH and not is_for_gpus and machine == "Linux x86_64":
        return ""
    return (
        f"fakecuda changes C++ tables of torch, and does not know those of torch {version} "
        f"{'for GPUs ' if is_for_gpus else ''}on {machine}. It needs the CPU wheel of torch {' or '.join(KNOWN_TORCH)} "
        "on Linux x86_64. Install that, or extend tests/device/fakecuda/tables.py."
    )

"""The builds of torch on which the simulated device runs. Pytest's process runs this file without the package."""

from __future__ import annotations

import platform
from collections.abc import Mapping

KNOWN_BUILDS = {"2.13": "CPU", "2.16": "CUDA"}
"""The releases whose C++ tables (``tables``) and NCCL backend (``nccl``) the simulator knows, and the build of each."""


def build_of(version_module: Mapping[str, object]) -> str:
    """Return the kind of a build, given the variables of ``torch/version.py``."""
    return "ROCm" if version_module["hip"] else "CUDA" if version_module["cuda"] else "CPU"


def why_unknown(version: str, *, build: str) -> str:
    """Return why the simulated device cannot run with this torch on this machine; "" if it can."""
    machine = f"{platform.system()} {platform.machine()}"
    if KNOWN_BUILDS.get(".".join(version.split(".")[:2])) == build and machine == "Linux x86_64":
        return ""
    known = " or ".join(f"the {kind} wheel of torch {release}" for release, kind in KNOWN_BUILDS.items())
    return (
        f"fakecuda changes C++ tables of torch, and does not know those of torch {version} for {build} on {machine}. "
        f"It needs {known} on Linux x86_64. Install that, or extend tests/device/fakecuda/tables.py."
    )

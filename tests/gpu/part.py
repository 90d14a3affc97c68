"""What the parts share: their options, and how they print what they measured."""

from __future__ import annotations

import importlib
import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.gpu.run import ROW

PROBE_S = 60.0


@dataclass(frozen=True, kw_only=True)
class Options:
    """``folder``: for files, removed at the end."""

    cpu: bool
    simulated: bool
    folder: Path
    gb: float = 0.0
    has_one_connection: bool = False

    @property
    def device(self) -> str:
        return "cpu" if self.cpu else "cuda"


def options() -> Options:
    given = json.loads(sys.argv[1])
    return Options(**{**given, "folder": Path(given["folder"])})


def device_of(given: Options) -> str:
    """Return the device for a part that computes in its own process."""
    if given.has_one_connection:
        os.environ["CUDA_DEVICE_MAX_CONNECTIONS"] = "1"
    if given.simulated:
        importlib.import_module("tests.device.fakecuda")
    return given.device


def count_gpus(given: Options) -> int:
    """Return the number of GPUs, without initializing CUDA in this process. The simulator has any number."""
    from lmres.drill.gpu.trial import probe_machine  # the part machine must start although packages are missing

    if given.simulated:
        return sys.maxsize
    machine = probe_machine(given.folder, time.monotonic() + PROBE_S)
    assert machine.gpus, f"PyTorch sees no GPU: {machine.error}"
    return len(machine.gpus)


def row(what: str, value: object, unit: str = "") -> None:
    """One line of the table."""
    text = f"{value:,.2f}" if isinstance(value, float) else str(value)
    print(f"{ROW}{what}\t{text} {unit}".rstrip(), flush=True)


def seconds(act: Callable[[], object]) -> float:
    began = time.perf_counter()
    act()
    return time.perf_counter() - began

"""The health of the GPUs, as NVML tells it."""

from __future__ import annotations

from lmres.scout.health.probes.gpus import Gpus
from tests.gpu.part import row, seconds


def main() -> None:
    gpus = Gpus()
    found = gpus.read()
    row("one look at all GPUs", seconds(gpus.read) * 1000, "ms")
    for gpu in found:
        assert not gpu.lost, gpu.lost
        assert gpu.name and gpu.celsius is not None, f"NVML tells too little: {gpu}"
        row(f"GPU {gpu.index}", gpu.name)
        row("temperature", gpu.celsius, "°C")
        row("slows down at", gpu.slowdown_celsius if gpu.slowdown_celsius is not None else "not told", "°C")
        row("memory errors", gpu.uncorrected if gpu.uncorrected is not None else "not told")
        row("NVLinks that are up", len(gpu.links_up))
    gpus.close()


if __name__ == "__main__":
    main()

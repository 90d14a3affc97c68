"""The health of the GPUs, as NVML and a matrix product tell it."""

from __future__ import annotations

from lmres.scout.health.probes.gpus import NvmlReader
from lmres.scout.health.probes.pair_process import check_matmul
from tests.gpu.part import row, seconds


def main() -> None:
    gpus = NvmlReader()
    found = gpus.read()
    row("one look at all GPUs", seconds(gpus.read) * 1000, "ms")
    for gpu in found:
        assert not gpu.lost_reason, gpu.lost_reason
        assert gpu.name and gpu.celsius is not None, f"NVML tells too little: {gpu}"
        row(f"GPU {gpu.index}", gpu.name)
        row("temperature", gpu.celsius, "°C")
        row("slows down at", gpu.slowdown_celsius if gpu.slowdown_celsius is not None else "not told", "°C")
        row("memory errors", gpu.uncorrected if gpu.uncorrected is not None else "not told")
        row("NVLinks that are up", len(gpu.links_up))
    gpus.close()
    product = check_matmul(len(found))
    assert product == {"devices": len(found)}, product
    row("GPUs with a right matrix product", len(found))


if __name__ == "__main__":
    main()

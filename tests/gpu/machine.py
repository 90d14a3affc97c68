"""What is on this machine, and whether torchrun finds the plugin."""

from __future__ import annotations

import importlib
import platform

from tests.gpu.part import options, row, seconds
from tests.gpu.run import NEEDED


def main() -> None:
    given = options()
    row("Python", platform.python_version())
    row("import torch", seconds(lambda: importlib.import_module("torch")), "s")
    import torch

    row("PyTorch", torch.__version__)
    missing = []
    for module, package in NEEDED.items():
        try:
            importlib.import_module(module)
        except ImportError:
            missing.append(package)
    without_gpu = given.cpu and missing == ["nvidia-ml-py"]
    assert not missing or without_gpu, f"missing: {', '.join(missing)}. See tests/gpu.sh --pack"
    from lmres.cli.doctor.launch import check_plugin

    found = check_plugin()
    assert found.status == "ok", f"{found.found} {found.advice}"
    if given.cpu:
        return
    assert torch.cuda.is_available(), "PyTorch sees no GPU"
    row("first use of the GPU", seconds(lambda: torch.ones(1, device="cuda").item()), "s")
    about = torch.cuda.get_device_properties(0)
    row("GPU", about.name)
    row("GPUs", torch.cuda.device_count())
    row("memory of one", about.total_memory / 1e9, "GB")
    row("CUDA", torch.version.cuda)
    row("NCCL", ".".join(map(str, torch.cuda.nccl.version())))


if __name__ == "__main__":
    main()

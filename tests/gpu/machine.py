"""What is on this machine, and whether torchrun finds the plugin."""

from __future__ import annotations

import importlib
import platform
import time

from tests.gpu.part import PROBE_S, options, row, seconds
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
    from lmres.cli.doctor.gpu_checks import check_gpus
    from lmres.cli.doctor.launch import check_plugin
    from lmres.drill.gpu.trial import probe_machine

    found = check_plugin()
    assert found.status == "ok", f"{found.found} {found.advice}"
    if given.cpu:
        return
    machine = probe_machine(given.folder, time.monotonic() + PROBE_S)
    for name, version in machine.versions.items():
        row(name, version)
    gpus = check_gpus(machine)
    assert gpus.status != "fail", gpus.found
    row("GPUs", gpus.found.replace("\n", "; "))
    row("first use of the GPU", seconds(lambda: torch.ones(1, device="cuda").item()), "s")


if __name__ == "__main__":
    main()

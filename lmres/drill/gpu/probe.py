"""A script that probes the GPU driver in a process of its own, and prints a report.

Without arguments, it prints a ``reports.Machine``: the GPUs that torch can use, and the versions of their software.
With ``DEVICE PATH``, it pins that file as a worker pins its snapshot buffers, prints a ``reports.Pinned``, and waits to
be killed.
"""

import json
import os
import signal
import subprocess
import sys
import time

import torch
import torch.distributed as dist

NVIDIA_SMI_TIMEOUT_S = 20


def driver_version() -> str:
    command = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
    try:
        output = subprocess.check_output(command, text=True, timeout=NVIDIA_SMI_TIMEOUT_S)
    except (OSError, subprocess.SubprocessError) as error:
        return f"unknown (nvidia-smi: {type(error).__name__})"
    return output.partition("\n")[0].strip()


def software_versions() -> dict[str, str]:
    if torch.version.hip:
        return {"ROCm": torch.version.hip}
    versions = {"driver": driver_version()}
    if torch.version.cuda:
        versions["CUDA"] = torch.version.cuda
        if dist.is_nccl_available():
            versions["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
    return versions


def describe_gpu(index: int) -> dict[str, object]:
    name = torch.cuda.get_device_name(index)
    try:
        free_bytes, total_bytes = torch.cuda.mem_get_info(index)
    except RuntimeError as error:  # the GPU is full, or another process has it in exclusive mode
        return {"name": name, "error": str(error).partition("\n")[0]}
    return {"name": name, "free_bytes": free_bytes, "total_bytes": total_bytes}


def describe_machine() -> dict[str, object]:
    machine = {"versions": software_versions(), "visible_devices": os.environ.get("CUDA_VISIBLE_DEVICES")}
    try:
        torch.cuda.init()  # unlike is_available(), this gives the reason
    except (AssertionError, RuntimeError) as error:  # a torch without CUDA raises AssertionError
        return {**machine, "error": str(error).partition("\n")[0]}
    # In torch 2.10, device_count() asks NVML, which may count GPUs that CUDA cannot use.
    return {**machine, "gpus": [describe_gpu(index) for index in range(torch._C._cuda_getDeviceCount())]}


def pin_until_killed(index: int, path: str) -> None:
    from lmres.adapters.capture.pinning import MemoryPinner
    from lmres.gemini.client.mapped import map_writable

    device = torch.device("cuda", index)
    torch.cuda.set_device(device)
    torch.zeros(1, device=device)  # creates the context, which is not part of the time
    fd = os.open(path, os.O_RDWR)
    buffer = map_writable(fd, os.fstat(fd).st_size)
    pinner = MemoryPinner(device)
    start_s = time.monotonic()
    pinner.add([buffer])
    pinner.wait()
    report = {"pin_s": time.monotonic() - start_s, "failed_chunks": pinner.failed_chunks}
    print("report Pinned", json.dumps(report), flush=True)
    signal.pause()


if __name__ == "__main__":
    if len(sys.argv) > 1:
        pin_until_killed(int(sys.argv[1]), sys.argv[2])
    else:
        print("report Machine", json.dumps(describe_machine()), flush=True)

"""The errors of CUDA, NCCL and their relatives, by what they mean."""

from __future__ import annotations

ADVICE = (
    "\nCUDA kernel errors might be asynchronously reported at some other API call, so the stacktrace below might be "
    "incorrect.\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1\n"
    "Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.\n"
)
WATCHDOG = "[PG ID 0 PG GUID 0(default_pg) Rank 1] Process group watchdog thread terminated with exception: "
TIMEOUT = (
    "[Rank 1] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=7, OpType=ALLREDUCE, NumelIn=1, "
    "NumelOut=1, Timeout(ms)=600000) ran for 600031 milliseconds before timing out."
)
STACK = (
    "\nException raised from c10_cuda_check_implementation at /pytorch/c10/cuda/CUDAException.cpp:43 (most recent call "
    "first):\nframe #0: c10d::ProcessGroupNCCL::abort() + 0x96 (0x7fd43a36c446 in /opt/torch/lib/libtorch_cuda.so)\n"
)


def cuda(words: str) -> str:
    return f"CUDA error: {words}{ADVICE}"


def cublas(status: str) -> str:
    return f"CUDA error: CUBLAS_STATUS_{status} when calling `cublasGemmEx( handle, opa, opb, m, n, k)`"


def nccl(words: str, meaning: str, last: str = "") -> str:
    where = "/pytorch/torch/csrc/distributed/c10d/NCCLUtils.cpp:94"
    return f"NCCL error in: {where}, {words}, NCCL version 2.27.5\n{meaning}\nLast error:\n{last}"


def nccl_cuda(last: str) -> str:
    return nccl("unhandled cuda error", "ncclUnhandledCudaError: Call to CUDA function failed.", last)


def nccl2(result: str, last: str = "") -> str:
    return f"NCCL AllReduce failed: {result} \nNCCL Last Error: {last}"


SYSTEM = "ncclSystemError: System call (e.g. socket, malloc) or external library call failed or device error. "


MESSAGES = {
    "hardware": [
        cuda("uncorrectable ECC error encountered"),
        cuda("uncorrectable NVLink error detected during the execution"),
        "Triton Error [CUDA]: uncorrectable ECC error encountered",
        nccl_cuda("Cuda failure 214 'uncorrectable ECC error encountered'"),
    ],
    "program": [
        nccl2("invalid usage (run with NCCL_DEBUG=WARN for details)"),
        cuda("device-side assert triggered"),
        cuda("invalid configuration argument"),
        cuda("too many resources requested for launch"),
        cuda("no kernel image is available for execution on the device"),
        cuda("operation not permitted when stream is capturing"),
        cuda("operation failed due to a previous error during capture"),
        "CUDA driver error: invalid argument",
        cublas("INVALID_VALUE"),
        cublas("EXECUTION_FAILED") + "\nThe device reports: CUDA error: device-side assert triggered",
        "cuDNN error: CUDNN_STATUS_NOT_SUPPORTED. This error may appear if you passed in a non-contiguous input.",
        nccl("invalid usage", "ncclInvalidUsage: This usually reflects invalid usage of NCCL library."),
        nccl_cuda("Cuda failure 'device-side assert triggered'"),
    ],
    "memory": [
        nccl2("unhandled cuda error (run with NCCL_DEBUG=INFO for details)", "Cuda failure 2 'out of memory'"),
        "CUDA out of memory. Tried to allocate 2.00 GiB. GPU 0 has a total capacity of 79.11 GiB",
        cuda("out of memory"),
        "HIP out of memory. Tried to allocate 2.00 GiB",
        "Triton Error [CUDA]: out of memory",
        "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
        "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
        nccl_cuda("Cuda failure 2 'out of memory'"),
        nccl_cuda("Failed to CUDA calloc 10485760 bytes"),
    ],
    "peer": [
        nccl2("remote process exited or there was a network error"),
        nccl2("unhandled system error (run with NCCL_DEBUG=INFO for details)", "socketProgress: Connection closed"),
        nccl2("internal error - please report this issue to the NCCL developers"),
        "Watchdog caught collective operation timeout: NCCL operation timed out",
        "NCCL operation timed out",
        "Failed to initialize NCCL communicator timed out after 600000 ms",
        "NCCL GroupEnd failed timed out after 600000 ms",
        "NCCL Async Error: no error \nNCCL Last Error: ",
        nccl2("timeout"),
        nccl("timeout", "Unknown NCCL error!"),
        "NCCL operation failed",
        "NCCL communicator was aborted after a previous error",
        nccl("unhandled system error", SYSTEM, "socketStartConnect: Connect to 10.0.0.4<47811> failed"),
        nccl("remote process exited or there was a network error", "ncclRemoteError: A call failed possibly"),
        nccl("internal error", "ncclInternalError: Internal check failed.", "Socket recv failed while polling"),
        TIMEOUT,
        "NCCL communicator was aborted on rank 1. ",
    ],
    "unclear": [
        "NCCL Async Error: no error \nNCCL Last Error: \nThe device reports: CUDA error: unknown error",
        nccl2("unhandled cuda error (run with NCCL_DEBUG=INFO for details)"),
        "NCCL operation failed\nThe device reports: CUDA error: unknown error",
        cuda("an illegal memory access was encountered"),
        cuda("unspecified launch failure"),
        cuda("misaligned address"),
        cuda("Invalid access of peer GPU memory over nvlink or a hardware error"),
        cuda("system not yet initialized"),
        cuda("CUDA-capable device(s) is/are busy or unavailable"),
        cuda("words of a later version"),
        "HIP error: an illegal memory access was encountered",
        cublas("EXECUTION_FAILED"),
        "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR",
        "No CUDA GPUs are available",
        nccl_cuda("Cuda failure 999 'unknown error'"),
    ],
}

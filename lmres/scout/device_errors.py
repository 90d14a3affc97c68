"""Classify CUDA, cuBLAS, cuDNN and NCCL error messages by their likely cause.

The rank that reports such an error is often not at fault, so each error is assigned a *source*:

- ``hardware``: a GPU or link of this node is faulty.
- ``program``: the error would occur on any node.
- ``memory``: the program needs more device memory than is available.
- ``peer``: another rank has failed or is stuck, or the network to that rank has failed.
- ``unclear``: a buggy kernel and a broken GPU produce the same message. Only the pattern of failures across nodes can
  distinguish them (``planner/blame.py``).

A message may contain several errors: NCCL quotes CUDA errors, and the watchdog quotes both. The patterns are therefore
ordered from most to least specific, and the first match wins. The strings come from ``cudaGetErrorString``, the
libraries' status names, torch's ``NCCLUtils.cpp`` and ``ProcessGroupNCCL.cpp``, and its backend ``nccl2``. That backend
names no NCCL error code, but only quotes ``ncclGetErrorString``. ROCm errors have the same form.
"""

import re
from typing import Literal

ErrorSource = Literal["hardware", "program", "memory", "peer", "unclear"]

_API_ERROR_PREFIX = r"(?:(?:CUDA|HIP)(?: driver| runtime)? (?:error|failure)|Triton Error \[\w+\])\W+(?:\d+\W+)?"
"""Required prefix for phrases that are too generic to match on their own, such as "invalid argument"."""
_STATUS = r"(?:CU|HIP)(?:BLAS|DNN|SPARSE|SOLVER)_STATUS_"
_NCCL2_PREFIX = r"(?:NCCL|nccl hit async error)[^\n]*: "
"""Precedes the result of ``ncclGetErrorString`` in the exceptions and the log lines of ``nccl2``."""
NCCL2_ABORT = r"Aborting process on rank \d+ due to |Waiting \d+ms for health check and flight recorder dump"
"""The two lines that ``nccl2`` logs before it aborts the process. The second one does not name the error."""
PEER_TIMEOUT = re.compile(
    r"DeepEP [^\n]{0,80}timeout|SymmetricMemory[^\n]{0,40}: rank \d+ failed to (?:send|receive) signal"
)
"""The message of a library that communicates outside NCCL, and has waited too long for another rank."""

_PATTERNS: tuple[tuple[ErrorSource, tuple[str, ...]], ...] = (
    (
        "hardware",
        (
            r"uncorrectable (?:ECC|NVLink) error",
            r"cudaError(?:ECC|Nvlink)Uncorrectable|CUDA_ERROR_(?:ECC|NVLINK)_UNCORRECTABLE",
            r"GPU is lost|fallen off the bus|GPU requires (?:reset|restart)",
        ),
    ),
    (
        "program",
        (
            # Match the whole phrase: torch appends a hint about "device-side assertions" to every CUDA error.
            r"device-side assert triggered",
            r"cudaErrorAssert|CUDA_ERROR_ASSERT",
            _API_ERROR_PREFIX
            + r"(?:invalid (?:argument|configuration argument|device function|resource handle)|too many )",
            _API_ERROR_PREFIX
            + r"(?:no kernel image|device kernel image|a PTX JIT|the provided PTX|named symbol not found)",
            _API_ERROR_PREFIX
            + r"(?:part or all of the requested memory range|pointer does not correspond to a registered)",
            _API_ERROR_PREFIX + r"[^\n]*\b(?:un)?captur(?:e|ed|ing)\b",  # violations of CUDA graph capture rules
            _STATUS + r"(?:INVALID_VALUE|BAD_PARAM|NOT_SUPPORTED|ARCH_MISMATCH|(?:SUBLIBRARY_)?VERSION_MISMATCH)",
            r"ncclInvalid(?:Usage|Argument)|CUDA NVRTC error",
            _NCCL2_PREFIX + r"invalid (?:usage|argument) \(run with NCCL_DEBUG",
        ),
    ),
    (
        "memory",
        (
            r"(?:CUDA|HIP) out of memory|cudaErrorMemoryAllocation|CUDA_ERROR_OUT_OF_MEMORY",
            _API_ERROR_PREFIX + r"out of memory",
            _STATUS + r"\w*ALLOC(?:ATION)?_FAILED",
            r"Failed to CUDA (?:host )?c?alloc",
        ),
    ),
    ("peer", (PEER_TIMEOUT.pattern,)),  # the kernel then traps, which looks like a launch failure
    (
        "unclear",
        (
            r"illegal memory access|unspecified launch failure|an illegal instruction was encountered",
            r"Invalid access of peer GPU memory",
        ),
    ),
    (
        "peer",
        (
            r"nccl(?:System|Remote|Internal)Error|NCCL error[^\n]*(?:unhandled system error|remote process exited)",
            r"Watchdog caught collective operation timeout|watchdog got stuck|NCCL timeout in",
            r"NCCL communicator was aborted|(?:Received|Observed) [^\n]*dump signal",
            _NCCL2_PREFIX + r"(?:unhandled system error|remote process exited|internal error - please report)",
            r"NCCL operation timed out|\bNCCL [^\n]* timed out after \d+ ms\b",
            _NCCL2_PREFIX + r"timeout ?(?:\n|$)|NCCL error[^\n]* timeout, NCCL version",  # ``ncclTimeout``
        ),
    ),
    # All remaining device errors. These include a broken driver or fabric ("system not yet initialized"), which may
    # affect a single host, or all hosts because of a bad image.
    (
        "unclear",
        (
            _API_ERROR_PREFIX,
            _STATUS,
            r"cuDNN (?:Frontend )?error|cuFFT error|ncclUnhandledCudaError",
            _NCCL2_PREFIX + r"unhandled cuda error",
            r"CUDA unknown error|CUDA driver initialization failed|Unexpected error from cudaGetDeviceCount",
            r"No (?:CUDA|HIP) GPUs are available|Found no NVIDIA driver",
        ),
    ),
    # Without any sign of an error on this GPU.
    ("peer", (NCCL2_ABORT, r"NCCL operation failed|NCCL Async Error: no error")),
)
_COMPILED_PATTERNS = tuple((source, re.compile("|".join(patterns), re.IGNORECASE)) for source, patterns in _PATTERNS)


def classify_device_error(message: str) -> ErrorSource | None:
    """Return the likely source of a GPU or NCCL error, or None if the message is not such an error."""
    return next((source for source, pattern in _COMPILED_PATTERNS if pattern.search(message)), None)

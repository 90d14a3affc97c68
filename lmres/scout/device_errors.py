"""Tell from the words of an error of CUDA, cuBLAS, cuDNN or NCCL where it comes from.

The rank that reports such an error is often not at fault, so each error has a *source*:

- ``hardware``: a GPU or a link of this node;
- ``program``: it would come on any node;
- ``memory``: the program needs more device memory than there is;
- ``peer``: another rank has failed or is stuck, or the network between them;
- ``unclear``: a wrong kernel and a broken GPU give the same words. Only the pattern over nodes tells them apart
  (``planner/blame.py``).

One message may hold several errors: NCCL quotes CUDA's, and the watchdog quotes both. So the first row that matches
counts, and the rows go from the most telling to the least. The words are those of ``cudaGetErrorString``, of the
libraries' status names, and of torch's ``NCCLUtils.cpp`` and ``ProcessGroupNCCL.cpp``. ROCm's have the same form.
"""

import re
from typing import Literal

ErrorSource = Literal["hardware", "program", "memory", "peer", "unclear"]

_API_ERROR_PREFIX = r"(?:(?:CUDA|HIP)(?: driver| runtime)? (?:error|failure)|Triton Error \[\w+\])\W+(?:\d+\W+)?"
"""Comes before words that are too common to count by themselves."""
_STATUS = r"(?:CU|HIP)(?:BLAS|DNN|SPARSE|SOLVER)_STATUS_"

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
            r"device-side assert triggered",  # torch's advice below every CUDA error speaks of "device-side assertions"
            r"cudaErrorAssert|CUDA_ERROR_ASSERT",
            _API_ERROR_PREFIX
            + r"(?:invalid (?:argument|configuration argument|device function|resource handle)|too many )",
            _API_ERROR_PREFIX
            + r"(?:no kernel image|device kernel image|a PTX JIT|the provided PTX|named symbol not found)",
            _API_ERROR_PREFIX
            + r"(?:part or all of the requested memory range|pointer does not correspond to a registered)",
            _API_ERROR_PREFIX + r"[^\n]*\b(?:un)?captur(?:e|ed|ing)\b",  # the rules of CUDA graphs
            _STATUS + r"(?:INVALID_VALUE|BAD_PARAM|NOT_SUPPORTED|ARCH_MISMATCH|(?:SUBLIBRARY_)?VERSION_MISMATCH)",
            r"ncclInvalid(?:Usage|Argument)|CUDA NVRTC error",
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
        ),
    ),
    # Also a host whose driver or fabric does not work ("system not yet initialized"), or all hosts, by their image.
    (
        "unclear",
        (
            _API_ERROR_PREFIX,
            _STATUS,
            r"cuDNN (?:Frontend )?error|cuFFT error|ncclUnhandledCudaError",
            r"CUDA unknown error|CUDA driver initialization failed|Unexpected error from cudaGetDeviceCount",
            r"No (?:CUDA|HIP) GPUs are available|Found no NVIDIA driver",
        ),
    ),
)
_COMPILED_PATTERNS = tuple((source, re.compile("|".join(patterns), re.IGNORECASE)) for source, patterns in _PATTERNS)


def classify_device_error(message: str) -> ErrorSource | None:
    """Return where the error with this message comes from; None if it is no error of a device or of NCCL."""
    return next((source for source, pattern in _COMPILED_PATTERNS if pattern.search(message)), None)

"""The CUDA context of this process: when it begins, what a fork does to it, and its errors.

1. ``torch.cuda.is_available()`` opens the driver. The first tensor, stream or recorded event also initializes CUDA.
2. A process that was forked after the driver was opened cannot use the device.
3. The error of a kernel is sticky: no later kernel runs, and each later call of any thread raises it.
4. A failed call of the runtime leaves its error in its thread. The next kernel of that thread raises it once.
"""

from __future__ import annotations

import os
import threading

import torch

DEVICE = torch.device("cuda", 0)
INVALID_VALUE, NO_MEMORY, NOT_READY, ILLEGAL_ADDRESS, ASSERT = 1, 2, 600, 700, 710
ILLEGAL_STATE, ALREADY_REGISTERED, NOT_REGISTERED = 401, 712, 713
CAPTURE_UNSUPPORTED, CAPTURE_INVALIDATED, CAPTURE_MERGE, CAPTURE_UNJOINED = 900, 901, 902, 904
CAPTURE_ISOLATION, CAPTURE_IMPLICIT, CAPTURED_EVENT, CAPTURE_WRONG_THREAD = 905, 906, 907, 908
ERRORS = {
    INVALID_VALUE: ("cudaErrorInvalidValue", "invalid argument"),
    NO_MEMORY: ("cudaErrorMemoryAllocation", "out of memory"),
    ILLEGAL_ADDRESS: ("cudaErrorIllegalAddress", "an illegal memory access was encountered"),
    ASSERT: ("cudaErrorAssert", "device-side assert triggered"),
    ALREADY_REGISTERED: (
        "cudaErrorHostMemoryAlreadyRegistered",
        "part or all of the requested memory range is already mapped",
    ),
    NOT_REGISTERED: ("cudaErrorHostMemoryNotRegistered", "pointer does not correspond to a registered memory region"),
    ILLEGAL_STATE: ("cudaErrorIllegalState", "the operation cannot be performed in the present state"),
    CAPTURE_UNSUPPORTED: ("cudaErrorStreamCaptureUnsupported", "operation not permitted when stream is capturing"),
    CAPTURE_INVALIDATED: (
        "cudaErrorStreamCaptureInvalidated",
        "operation failed due to a previous error during capture",
    ),
    CAPTURE_MERGE: ("cudaErrorStreamCaptureMerge", "operation would result in a merge of separate capture sequences"),
    CAPTURE_UNJOINED: ("cudaErrorStreamCaptureUnjoined", "capturing stream has unjoined work"),
    CAPTURE_ISOLATION: ("cudaErrorStreamCaptureIsolation", "dependency created on uncaptured work in another stream"),
    CAPTURE_IMPLICIT: (
        "cudaErrorStreamCaptureImplicit",
        "operation would make the legacy stream depend on a capturing blocking stream",
    ),
    CAPTURED_EVENT: (
        "cudaErrorCapturedEvent",
        "operation not permitted on an event last recorded in a capturing stream",
    ),
    CAPTURE_WRONG_THREAD: (
        "cudaErrorStreamCaptureWrongThread",
        "attempt to terminate a thread-local capture sequence from another thread",
    ),
}

is_open = False
is_bad_fork = False
sticky = 0
"""The code of the first error of a kernel."""
_last: dict[int, int] = {}
"""By thread: the code of a failed call that no kernel has raised yet."""


def open_driver() -> None:
    """Do what ``cuInit`` does. Its thread is how a process can tell that it must not fork."""
    global is_open
    if not is_open:
        is_open = True
        threading.Thread(target=threading.Event().wait, name="fakecuda-driver", daemon=True).start()


def enter() -> None:
    """Begin a call that needs the device."""
    if is_bad_fork or not torch.cuda._initialized:
        torch.cuda._lazy_init()
    if sticky:
        raise error(sticky)


def error(code: int) -> RuntimeError:
    """Return the exception that torch makes of a CUDA error."""
    name, text = ERRORS[code]
    made = torch.AcceleratorError(
        f"CUDA error: {text}\n"
        f"Search for `{name}' in https://docs.nvidia.com/cuda/cuda-runtime-api/group__CUDART__TYPES.html "
        "for more information.\n"
        "CUDA kernel errors might be asynchronously reported at some other API call, so the stacktrace below might be "
        "incorrect.\n"
        "For debugging consider passing CUDA_LAUNCH_BLOCKING=1\n"
        "Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.\n"
    )
    made.error_code = code
    return made


def break_device(code: int) -> None:
    global sticky
    sticky = sticky or code


def failed(code: int) -> int:
    """Return the code of a failed call of the runtime, and keep it for the next kernel."""
    _last[threading.get_ident()] = code
    return code


def check_launch() -> None:
    if _last and (code := _last.pop(threading.get_ident(), 0)):
        raise error(code)


def _after_fork() -> None:
    global is_bad_fork
    is_bad_fork = is_open


os.register_at_fork(after_in_child=_after_fork)


selected_index = 0
"""The index of the last ``set_device``. Tensors have no index of their own here, and count as being on that device."""


def device_count() -> int:
    """Return how many devices the process sees. All their indices name the one simulated device."""
    return int(os.environ.get("FAKECUDA_DEVICES", "1"))

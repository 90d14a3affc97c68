"""Keep the GPU's driver out of the fork server. A fork of a process that has initialized it cannot use a GPU.

``torch.cuda.is_initialized()`` does not show that. ``torch.cuda.is_available()`` calls ``cuInit`` without changing it,
and so can any compiled library. So ``driver_in_use`` asks the driver and the kernel, whoever has made the call.

Many packages only ask, while they are imported, whether there is a GPU. ``DeviceCounts`` gets that answer from a
short-lived child, so these packages can still be imported in advance. A package that needs more, such as the compute
capability, is imported by each worker.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
import warnings
from collections.abc import Callable

DEVICES = (
    *("/dev/nvidia", "/dev/dxg", "/dev/kfd", "/dev/dri"),
    *("/dev/accel", "/dev/davinci", "/dev/infiniband", "/dev/hl"),
)
_NO_DRIVER_STATE = (3, 34)  # CUDA_ERROR_NOT_INITIALIZED, CUDA_ERROR_STUB_LIBRARY
_COUNTERS = (("torch._C", "_cuda_getDeviceCount"), ("torch.cuda", "_device_count_nvml"))
"""What ``is_available`` and ``device_count`` call. Those two stay as they are, because packages keep references."""
_VISIBLE = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


def driver_in_use() -> str | None:
    """Return how this process uses an accelerator, as the rest of a sentence. None: it does not."""
    cuda = sys.modules.get("torch.cuda")
    if cuda is not None and cuda.is_initialized():
        return "initializes CUDA"
    with contextlib.suppress(OSError):  # the driver is not loaded
        driver = ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
        if driver.cuCtxGetCurrent(ctypes.byref(ctypes.c_void_p())) not in _NO_DRIVER_STATE:
            return "initializes the CUDA driver"
    for number in os.listdir("/proc/self/fd"):  # noqa: PTH208
        with contextlib.suppress(OSError):
            target = os.readlink(f"/proc/self/fd/{number}")  # noqa: PTH115
            if target.startswith(DEVICES):
                return f"opens {target}"
    return None


def torch_refuses_forks() -> bool:
    """Return whether torch would refuse to use CUDA in a fork of this process. Only a fork can tell."""
    is_bad = getattr(sys.modules.get("torch.cuda"), "_is_in_bad_fork", None)
    return is_bad is not None and in_child(is_bad) != 0


class DeviceCounts:
    """Let torch count the GPUs in a child process, between ``divert`` and ``end``."""

    def __init__(self) -> None:
        self._originals: dict[tuple[str, str], Callable[[], int]] = {}
        self._counts: dict[tuple[str | None, ...], int | None] = {}

    def divert(self) -> None:
        """Replace those of torch's functions that exist by now."""
        for module, name in _COUNTERS:
            original = getattr(sys.modules.get(module), "__dict__", {}).get(name)
            if original is not None and (module, name) not in self._originals:
                self._originals[module, name] = original
                setattr(sys.modules[module], name, self._diverted(module, name, original))

    def end(self) -> None:
        for (module, name), original in self._originals.items():
            if getattr(getattr(sys.modules.get(module), name, None), "counts", None) is self:
                setattr(sys.modules[module], name, original)
        self._originals = {}

    def _diverted(self, module: str, name: str, original: Callable[[], int]) -> Callable[[], int]:
        server = os.getpid()

        def count() -> int:
            if os.getpid() != server:
                return original()
            # The import now depends on these variables, so it must be seen to read them.
            key = (module, name, *map(os.environ.get, _VISIBLE))
            if key not in self._counts:
                self._counts[key] = in_child(original)
            # A wrong "no GPU" would stay in every warm worker, so it is not taken from the child.
            return self._counts[key] or original()

        vars(count)["counts"] = self
        return count


def in_child(function: Callable[[], int]) -> int | None:
    """Return what the function returns in a fork; None if it fails or returns a number outside of 0 to 254."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python warns of the idle threads of a BLAS library
        child = os.fork()
    if child == 0:
        code = 255
        try:
            code = number if 0 <= (number := int(function())) < code else code
        finally:
            os._exit(code)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    return code if 0 <= code < 255 else None

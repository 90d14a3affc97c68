"""The changes inside torch's C++ libraries, made with ctypes. No other module but ``tensors`` depends on their layout.

- The registry of device guards gets an entry for CUDA. Without one, no CUDA tensor can exist. Its virtual table gets
  the functions of ``guard``.
- The virtual table of the CUDA hooks says that there is a device, and names the allocator of pinned memory.

A wrong place would crash the process, so ``check`` comes first. To accept another version of torch, compare
``AcceleratorHooksInterface.h``, ``Allocator.h``, ``DeviceGuardImplInterface.h``, ``StorageImpl.h`` and
``DeviceType.h`` with the numbers here, and add it to ``builds``.
"""

from __future__ import annotations

import ctypes
import mmap
from collections.abc import Callable
from ctypes import CFUNCTYPE, c_bool, c_int64, c_size_t, c_void_p
from pathlib import Path
from typing import Any

import torch

from .builds import build_of, why_unknown

GUARDS, CUDA_GUARD, PRIVATE_GUARD = 21, 1, 20
IS_BUILT, IS_AVAILABLE, HAS_PRIMARY_CONTEXT, INIT, PINNED_ALLOCATOR = 2, 3, 4, 5, 12
"""Places in the virtual table of ``AcceleratorHooksInterface``. The destructor has the first two."""
GUARD_METHODS = (
    "type", "exchangeDevice", "getDevice", "setDevice", "uncheckedSetDevice", "getStream", "getDefaultStream",
    "getStreamFromGlobalPool", "getNewStream", "exchangeStream", "getStreamNativeHandle", "destroyEvent", "record",
    "block", "queryEvent", "deviceCount", "getDeviceCapability", "queryStream", "synchronizeStream",
    "isStreamCapturing", *(("getStreamCaptureId", "waitStream") if torch.__version__ >= "2.16" else ()),
    "synchronizeEvent", "synchronizeDevice", "recordDataPtrOnStream", "elapsedTime",
)  # fmt: skip
"""The virtual table of ``DeviceGuardImplInterface``."""
ALLOCATE = 2
"""A place in that of ``c10::Allocator``."""
STORAGE_ADDRESS, STORAGE_SIZE = 16, 48
"""Offsets in ``c10::StorageImpl``."""
_HEADER, _COPIED = 2, 97
"""A virtual table has two words before its functions. None of these tables is longer than the copy."""


def check(version: str = torch.__version__) -> None:
    if why := why_unknown(version, build=build_of(vars(torch.version))):
        raise ImportError(why)
    probe = torch.UntypedStorage(123)
    words = [c_int64.from_address(probe._cdata + offset).value for offset in (STORAGE_ADDRESS, STORAGE_SIZE)]
    if words != [probe.data_ptr(), 123]:
        raise ImportError(f"fakecuda does not know the layout of storages in torch {version}. Extend {__file__}.")


def install() -> None:
    check()
    _add_guard()
    yes = CFUNCTYPE(c_bool)(lambda: True)
    _override(
        _hooks(), {IS_BUILT: yes, IS_AVAILABLE: yes, HAS_PRIMARY_CONTEXT: yes, INIT: CFUNCTYPE(None)(lambda: None)}
    )


def set_pinned_allocator(allocate: Callable[[int], tuple[int, int, int]]) -> None:
    """``allocate`` takes a size. It returns an address, the C function that frees it, and that function's argument."""

    def fill(result: int, _this: int, nbytes: int) -> int:
        device = 0xFF00  # type CPU, index -1
        (c_void_p * 4).from_address(result)[:] = [*allocate(nbytes), device]  # a c10::DataPtr
        return result

    of_cpu = _function("libc10.so", "_ZN3c1022GetDefaultCPUAllocatorEv")()
    allocator = _forever(c_void_p(c_void_p.from_address(of_cpu).value))  # an object is the address of its table
    address = ctypes.addressof(allocator)
    _override(address, {ALLOCATE: CFUNCTYPE(c_void_p, c_void_p, c_void_p, c_size_t)(fill)})
    _override(_hooks(), {PINNED_ALLOCATOR: CFUNCTYPE(c_void_p)(lambda: address)})


def remove_ddp_timer() -> None:
    """Let DDP's reducer find no timer for CUDA, as in the CPU wheel. The registry begins with a ``std::unordered_map``.
    Each of its nodes has the address of the next one, and then the key, a ``DeviceType``."""
    word = ctypes.sizeof(c_void_p)
    registry = _function("libtorch_cpu.so", "_ZN4c10d13TimerRegistryEv")()
    node = c_void_p.from_address(registry + 2 * word).value
    while node:
        key = ctypes.c_int8.from_address(node + word)
        if key.value == CUDA_GUARD:
            key.value = -1
        node = c_void_p.from_address(node).value


def override_guard(**methods: Any) -> None:
    _override(_guards()[CUDA_GUARD], {GUARD_METHODS.index(name): method for name, method in methods.items()})


def returning_stream(function: Any) -> int:
    """Wrap a C function that returns the id of a stream into one that returns a ``c10::Stream``. That is two registers,
    which a callback of ctypes cannot fill.

    The wrapper also preserves a pending Python exception, which ctypes would discard. Autograd's stream guard restores
    its stream while such an exception unwinds the C++ stack.
    """
    python = ctypes.pythonapi
    return _machine_code(
        "48 83 ec 48",  # sub rsp, 72: the exception (0), the arguments (24), the GIL state (48), the result (56)
        "48 89 7c 24 18  48 89 74 24 20  48 89 54 24 28",  # store rdi, rsi, rdx as the arguments
        _call(python.PyGILState_Ensure),
        "48 89 44 24 30",  # store rax as the GIL state
        "48 89 e7  48 8d 74 24 08  48 8d 54 24 10",  # point rdi, rsi, rdx to the three words of the exception
        _call(python.PyErr_Fetch),
        "48 8b 7c 24 18  48 8b 74 24 20  48 8b 54 24 28",  # load the arguments
        _call(_forever(function)),
        "48 89 44 24 38",  # store rax as the result
        "48 8b 3c 24  48 8b 74 24 08  48 8b 54 24 10",  # load the exception
        _call(python.PyErr_Restore),
        "48 8b 7c 24 30",  # load the GIL state
        _call(python.PyGILState_Release),
        "48 8b 54 24 38",  # load the result into rdx: the id
        "b8 01 00 00 00",  # mov eax, 1: the device, cuda:0
        "48 83 c4 48",  # add rsp, 72
        "c3",  # ret
    )


def _call(function: Any) -> str:
    """Return the instructions ``mov rax, function`` and ``call rax``."""
    address = ctypes.cast(function, c_void_p).value
    return f"48 b8 {address.to_bytes(8, 'little').hex()} ff d0"


def _machine_code(*instructions: str) -> int:
    page = _forever(mmap.mmap(-1, mmap.PAGESIZE, mmap.MAP_PRIVATE, mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC))
    page.write(bytes.fromhex(" ".join(instructions)))
    return ctypes.addressof(ctypes.c_char.from_buffer(page))


def _guards() -> Any:
    return (c_void_p * GUARDS).in_dll(_library("libc10.so"), "_ZN3c104impl26device_guard_impl_registryE")


def _add_guard() -> None:
    """torch takes a guard from Python only for the device type PrivateUse1. Move it from there."""

    class Guard(torch._C._acc.DeviceGuard):
        def type_(self, cuda: Any = torch._C._autograd.DeviceType.CUDA) -> Any:
            return cuda  # C++ asks also while the interpreter ends, when this module has no globals any more

    torch._C._acc.register_python_privateuseone_device_guard(_forever(Guard()))
    guards = _guards()
    guards[CUDA_GUARD], guards[PRIVATE_GUARD] = guards[PRIVATE_GUARD], None
    override_guard(type=_machine_code("b8 01 00 00 00", "c3"))  # return CUDA; each operator asks, and Python is slow


def _override(instance: int, functions: dict[int, Any]) -> None:
    """Give the C++ object at this address a copy of its virtual table, with other functions in some places."""
    pointer, word = c_void_p.from_address(instance), ctypes.sizeof(c_void_p)
    original = ctypes.string_at(pointer.value - _HEADER * word, (_HEADER + _COPIED) * word)
    table = _forever((c_void_p * (_HEADER + _COPIED)).from_buffer_copy(original))
    for place, function in functions.items():
        table[_HEADER + place] = ctypes.cast(_forever(function), c_void_p)
    pointer.value = ctypes.addressof(table) + _HEADER * word


def _hooks() -> int:
    return _function("libtorch_cpu.so", "_ZN2at6detail12getCUDAHooksEv")()


def _function(library: str, symbol: str) -> Callable[[], int]:
    return CFUNCTYPE(c_void_p)((symbol, _library(library)))


def _library(name: str) -> ctypes.CDLL:
    return ctypes.CDLL(str(Path(torch.__path__[0], "lib", name)))


def _forever(value: Any) -> Any:
    """Keep an object that C++ points to, also while the interpreter ends."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))
    return value

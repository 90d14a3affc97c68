"""Random generators of the device. As with CUDA, the state is a seed and an offset, and it advances at the launch.

A captured kernel draws at an offset from the start of its graph. Each replay starts at the generator's state of that
time, and advances it. During a capture, ``get_state`` and ``set_state`` see the offset in the graph, and the seed is
fixed.
"""

from __future__ import annotations

import hashlib
import secrets
import struct
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import torch

from . import context, streams
from .stream_capture import Capture

HostGenerator = torch._C.Generator
_STATE = struct.Struct("<Qq")
_DEFAULT_SEED = 67280421310721
_REGISTERS_LAZILY = torch.__version__ >= "2.14"
_by_address: WeakValueDictionary[int, DeviceGenerator] = WeakValueDictionary()
"""A kernel gets another Python object for the same generator."""


@dataclass(eq=False)
class _Philox:
    """The state of a generator. ``graphsafe_set_state`` lets several generators share one."""

    seed: int = _DEFAULT_SEED
    offset: int = 0


@dataclass(eq=False)
class _InGraph:
    """The use of one state by one graph. ``offset`` counts from the start of the graph. ``start``: the seed and the
    offset of the replay that the device is running."""

    state: _Philox
    offset: int = 0
    start: tuple[int, int] = (0, 0)

    def __call__(self, stream: streams.Stream) -> None:
        """Prepare a replay on this stream, and advance the state by all that the graph draws."""
        if self.offset:
            stream.launch(partial(setattr, self, "start", (self.state.seed, self.state.offset)))
            self.state.offset += self.offset


class DeviceGenerator(HostGenerator):
    device = context.DEVICE

    def __init__(self) -> None:
        self._state = _Philox()
        _by_address[self._cdata] = self

    def manual_seed(self, seed: int) -> DeviceGenerator:
        seed %= 1 << 64
        if not streams.current_stream().is_capturing():
            self._state.seed, self._state.offset = seed, 0
        elif seed != self._state.seed:
            raise RuntimeError(
                "CUDAGeneratorImpl::set_current_seed can be called during stream capture only if new seed is the same "
                "as the original seed."
            )
        return self

    def seed(self) -> int:
        _check_not_capturing("call CUDAGeneratorImpl::seed")
        return self.manual_seed(secrets.randbits(53)).initial_seed()

    def initial_seed(self) -> int:
        return self._state.seed

    def get_offset(self) -> int:
        _check_not_capturing("call CUDAGeneratorImpl::get_offset")
        return self._state.offset

    def set_offset(self, offset: int) -> DeviceGenerator:
        _check_not_capturing("call CUDAGeneratorImpl::set_offset")
        self._state.offset = offset
        return self

    def get_state(self) -> torch.Tensor:
        packed = _STATE.pack(self._state.seed, self._position().offset)
        return torch.tensor(list(packed), dtype=torch.uint8, device="cpu")

    def set_state(self, state: torch.Tensor) -> DeviceGenerator:
        if state.dtype != torch.uint8 or state.is_cuda:
            raise TypeError("RNG state must be a torch.ByteTensor")
        if state.numel() != _STATE.size:
            raise RuntimeError("RNG state is wrong size")
        seed, offset = _STATE.unpack(bytes(torch._C.TensorBase.tolist(state)))
        self.manual_seed(seed)._position().offset = offset
        return self

    def graphsafe_get_state(self) -> DeviceGenerator:
        return DeviceGenerator().graphsafe_set_state(self)

    def graphsafe_set_state(self, other: DeviceGenerator) -> DeviceGenerator:
        self._state = other._state
        return self

    def clone_state(self) -> DeviceGenerator:
        _check_not_capturing("call CUDAGeneratorImpl::clone_impl")
        return DeviceGenerator().set_state(self.get_state())

    def _position(self) -> _Philox | _InGraph:
        """Return the owner of the offset at which the next kernel of the current stream draws."""
        capture = streams.current_stream().capture
        if capture is None:
            return self._state
        if self._state not in capture.before_replay and _REGISTERS_LAZILY:
            register(self, capture)
        elif self._state not in capture.before_replay:
            raise RuntimeError(
                "RNG op during graph capture but generator is not registered with the capturing graph. Call "
                "graph.register_generator_state(generator) before capture_begin()."
            )
        return capture.before_replay[self._state]

    def __reduce__(self) -> tuple[Any, ...]:
        return DeviceGenerator, (), self.get_state()

    __setstate__ = set_state


default = DeviceGenerator()


def register(generator: DeviceGenerator, capture: Capture) -> None:
    """Let the kernels of a capture draw from a generator."""
    capture.before_replay[generator._state] = _InGraph(generator._state)


def for_kernel(generator: HostGenerator | None) -> Callable[[], HostGenerator]:
    """Advance a generator of the device. Return the function that gives each run of one kernel its generator."""
    generator = default if generator is None else _by_address.get(generator._cdata)
    if generator is None:
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
    position = generator._position()
    offset = position.offset
    position.offset += 4
    if isinstance(position, _InGraph):
        return lambda: _host_generator(position.start[0], position.start[1] + offset)
    return partial(_host_generator, position.seed, offset)


def _host_generator(seed: int, offset: int) -> HostGenerator:
    digest = hashlib.blake2b(_STATE.pack(seed, offset), digest_size=7).digest()
    return HostGenerator().manual_seed(int.from_bytes(digest, "little"))


def _check_not_capturing(action: str) -> None:
    if streams.current_stream().is_capturing():
        raise RuntimeError(
            f"Cannot {action} during CUDA graph capture. If you need this call to be captured, please file an issue. "
            "Current cudaStreamCaptureStatus: cudaStreamCaptureStatusActive"
        )


class _AnyGenerator(type):
    def __instancecheck__(cls, value: object) -> bool:
        return isinstance(value, HostGenerator)

    def __subclasscheck__(cls, kind: type) -> bool:
        return issubclass(kind, HostGenerator)

    def __call__(cls, device: Any = "cpu") -> HostGenerator:
        if torch.device(device).type != "cuda":
            return HostGenerator(device)
        _check_not_capturing("construct a new CUDAGeneratorImpl")
        return DeviceGenerator()


class Generator(metaclass=_AnyGenerator):
    """Takes the place of ``torch.Generator``."""

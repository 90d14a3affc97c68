"""Random generators of the device. As with CUDA, the state is a seed and an offset, and it advances at the launch."""

from __future__ import annotations

import hashlib
import secrets
import struct
from typing import Any
from weakref import WeakValueDictionary

import torch

from . import context

HostGenerator = torch._C.Generator
_STATE = struct.Struct("<Qq")
_DEFAULT_SEED = 67280421310721
_by_address: WeakValueDictionary[int, DeviceGenerator] = WeakValueDictionary()
"""A kernel gets another Python object for the same generator."""


class DeviceGenerator(HostGenerator):
    device = context.DEVICE
    _seed, _offset = _DEFAULT_SEED, 0

    def __init__(self) -> None:
        _by_address[self._cdata] = self

    def manual_seed(self, seed: int) -> DeviceGenerator:
        self._seed, self._offset = seed % (1 << 64), 0
        return self

    def seed(self) -> int:
        return self.manual_seed(secrets.randbits(53))._seed

    def initial_seed(self) -> int:
        return self._seed

    def get_offset(self) -> int:
        return self._offset

    def set_offset(self, offset: int) -> DeviceGenerator:
        self._offset = offset
        return self

    def get_state(self) -> torch.Tensor:
        return torch.tensor(list(_STATE.pack(self._seed, self._offset)), dtype=torch.uint8, device="cpu")

    def set_state(self, state: torch.Tensor) -> DeviceGenerator:
        if state.dtype != torch.uint8 or state.is_cuda:
            raise TypeError("RNG state must be a torch.ByteTensor")
        if state.numel() != _STATE.size:
            raise RuntimeError("RNG state is wrong size")
        self._seed, self._offset = _STATE.unpack(bytes(torch._C.TensorBase.tolist(state)))
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return DeviceGenerator, (), self.get_state()

    __setstate__ = set_state


default = DeviceGenerator()


def for_kernel(generator: HostGenerator | None) -> HostGenerator:
    """Advance a generator of the device, and return one that draws the numbers of one kernel."""
    generator = default if generator is None else _by_address.get(generator._cdata)
    if generator is None:
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
    digest = hashlib.blake2b(_STATE.pack(generator._seed, generator._offset), digest_size=7).digest()
    generator._offset += 4
    return HostGenerator().manual_seed(int.from_bytes(digest, "little"))


class _AnyGenerator(type):
    def __instancecheck__(cls, value: object) -> bool:
        return isinstance(value, HostGenerator)

    def __subclasscheck__(cls, kind: type) -> bool:
        return issubclass(kind, HostGenerator)

    def __call__(cls, device: Any = "cpu") -> HostGenerator:
        return DeviceGenerator() if torch.device(device).type == "cuda" else HostGenerator(device)


class Generator(metaclass=_AnyGenerator):
    """Takes the place of ``torch.Generator``."""

"""Get, set and serialize the RNG states of torch, of Python's ``random``, and of NumPy if it is imported.

Reading a state does not advance the generator.
"""

import contextlib
import random
import sys
from array import array
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import msgspec
import torch

from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.capture.values import decode, encode

RngState = tuple[torch.Tensor, tuple[Any, ...], Any]
"""The global RNG states of torch (CPU), Python and NumPy. The last is None if NumPy is not imported."""


def get_rng() -> RngState:
    numpy = sys.modules.get("numpy")
    numpy_state = numpy.random.get_state() if numpy is not None else None
    return torch.default_generator.get_state(), random.getstate(), numpy_state


def set_rng(state: RngState) -> None:
    torch_state, python_state, numpy_state = state
    torch.default_generator.set_state(torch_state)
    random.setstate(python_state)
    if numpy_state is not None:
        sys.modules["numpy"].random.set_state(numpy_state)


def devices_in_use(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Return the CUDA devices whose RNG states are captured: those of the tensors, and the current device."""
    devices = {tensor.device.index for tensor in tensors if tensor.is_cuda}
    if torch.cuda.is_initialized():
        devices.add(torch.cuda.current_device())
    return sorted(devices)


@contextlib.contextmanager
def preserve_rng() -> Iterator[None]:
    """Restore the global CPU and CUDA RNG states when the ``with`` block exits."""
    host_state = get_rng()
    if torch.cuda.is_initialized():
        cuda_states = torch.cuda.get_rng_state_all()
    else:
        cuda_states = None
    try:
        yield
    finally:
        set_rng(host_state)
        if cuda_states is not None:
            torch.cuda.set_rng_state_all(cuda_states)


def pack(state: RngState) -> bytes:
    """Serialize the global RNG states as MessagePack."""
    torch_state, (version, words, gauss), numpy_state = state
    packed = None
    if isinstance(numpy_state, tuple):  # not a tuple if the program chose another bit generator
        _, key, *scalars = numpy_state
        packed = key.tobytes(), *scalars
    return msgspec.msgpack.encode((as_bytes(torch_state), version, array("I", words).tobytes(), gauss, packed))


def unpack(data: bytes) -> RngState:
    """Deserialize RNG states that ``pack`` wrote. Raises MsgspecError if the data is damaged."""
    torch_bytes, version, words, gauss, packed = msgspec.msgpack.decode(
        data, type=tuple[bytes, int, bytes, float | None, Any]
    )
    numpy_state = None
    if packed is not None:
        import numpy

        key, *scalars = packed
        numpy_state = ("MT19937", numpy.frombuffer(key, dtype=numpy.uint32), *scalars)

    torch_state = torch.frombuffer(bytearray(torch_bytes), dtype=torch.uint8)
    return torch_state, (version, tuple(array("I", words)), gauss), numpy_state


def is_generator(value: Any) -> bool:
    """Return whether this is a random generator of torch, of ``random`` or of NumPy."""
    numpy = sys.modules.get("numpy")
    numpy_classes = (numpy.random.Generator, numpy.random.RandomState) if numpy is not None else ()
    return isinstance(value, (torch.Generator, random.Random, *numpy_classes))


def seed_generator(generator: Any, seed: int) -> None:
    """Seed a random generator of torch, of ``random`` or of NumPy in place, with a number of up to 64 bits."""
    if isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    elif hasattr(generator, "bit_generator"):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    else:
        generator.seed(seed if isinstance(generator, random.Random) else divmod(seed, 1 << 32))


def get_generator_state(generator: Any) -> Any:
    """Return the state of a ``random`` or NumPy generator object as JSON."""
    if isinstance(generator, random.Random):
        state: Any = generator.getstate()
    elif hasattr(generator, "bit_generator"):
        state = generator.bit_generator.state
    else:
        state = generator.get_state(legacy=False)
    return encode(state, ("a random generator",))


def set_generator_state(generator: Any, captured: Any) -> None:
    """Restore the state that ``get_generator_state`` has returned."""
    state = decode(captured)
    if isinstance(generator, random.Random):
        generator.setstate(state)
    elif hasattr(generator, "bit_generator"):
        generator.bit_generator.state = state
    else:
        generator.set_state(state)


@dataclass(frozen=True, slots=True, eq=False)
class GeneratorState:
    """Gives a random generator of torch, of ``random`` or of NumPy the interface of an added state."""

    generator: Any

    def state_dict(self) -> object:
        if isinstance(self.generator, torch.Generator):
            return {"state": self.generator.get_state()}
        return {"state": get_generator_state(self.generator)}

    def load_state_dict(self, state: Any) -> None:
        if isinstance(self.generator, torch.Generator):
            self.generator.set_state(state["state"].cpu())
        else:
            set_generator_state(self.generator, state["state"])

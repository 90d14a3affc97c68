"""Give the program the same permutations during fast-forward as before the restart.

Skipped forwards draw no random numbers (dropout), so the process's generator is in another state when the program draws
the order of an epoch. In ``for rows in torch.randperm(n).split(8)`` no variable holds this order, so it could not be
restored at the end. The states of the generators are therefore logged before each permutation, as far as there is room.
A permutation on a CUDA device is drawn from the generator of that device.
"""

from __future__ import annotations

import weakref
from typing import Any

import torch
from torch.compiler import is_compiling

from lmres.adapters.capture.rng import Noted, set_rng, unpack
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.resume.findings import Findings
from lmres.adapters.resume.interfaces import LogEngine
from lmres.adapters.resume.patches.wrap import layer
from lmres.adapters.runtime import graphs

STATES_BYTES = 12 << 10
"""A little more than the packed states."""
_DEVICE_SITE = 0xFFFF
"""Under this site the log has the states of devices' generators."""


def install(engine: LogEngine, findings: Findings) -> None:
    original = torch.randperm
    unlogged: weakref.WeakValueDictionary[int, torch.Tensor] = weakref.WeakValueDictionary()
    """Permutations of steps that the first release has logged. It did not log the generators."""

    def check() -> None:
        if any(not order._version for order in unlogged.values()):  # the restore has not written into it
            findings.differences.append("the data order may differ: the state of an older lmres lacks a torch.randperm")

    def randperm(*args: Any, **kwargs: Any) -> Any:
        if is_compiling() or not engine.logging or not engine.outside() or kwargs.get("generator") is not None:
            return original(*args, **kwargs)
        if engine.has_room(STATES_BYTES):
            noted = engine.logged_generators()
            if noted is not None:
                set_rng(unpack(noted))
            else:
                engine.log_generators(Noted().packed())
            _repeat_device_generator(engine, kwargs.get("device") or getattr(kwargs.get("out"), "device", None))
        order = original(*args, **kwargs)
        if engine.skipping and engine.reader is not None and engine.reader.lacks_arrays and not order.is_inference():
            unlogged[id(order)] = order
        return order

    engine.hooks.restored.append(check)
    torch.randperm = layer(original, randperm)


def _repeat_device_generator(engine: LogEngine, where: Any) -> None:
    """Log the state of this device's generator, or set it to the logged one."""
    if not torch.cuda.is_initialized() or graphs.is_recording():
        return
    device = torch.get_default_device() if where is None else torch.device(where)
    if device.type != "cuda" or (engine.reader is not None and engine.reader.is_in_order):
        return
    generator = torch.cuda.default_generators[torch.cuda.current_device() if device.index is None else device.index]
    present = as_bytes(generator.get_state())
    logged = engine.read(bytes, (present,), _DEVICE_SITE)
    if isinstance(logged, bytes) and logged != present:
        generator.set_state(torch.frombuffer(bytearray(logged), dtype=torch.uint8))

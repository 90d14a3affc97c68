"""The parts that the wrappers of forwards, backward passes and optimizer steps share with ``adapters.detectors.watch``.

Each of these calls has one wrapper. The engine provides it if the worker takes snapshots. The wrapper makes the call
through ``run_phase``, which records it on the progress page once the watch is installed.

A model has thousands of submodules, and nothing happens in their calls. During a model's forward or backward pass, the
engine may therefore hide them. ``call_module`` then does the work of torch's own ``Module.__call__``, so that a
submodule needs no more Python calls than without lmres. Removing the patch instead would invalidate the interpreter's
caches for every subclass.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.compiler import is_compiling, is_dynamo_compiling

from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime import peer_errors
from lmres.scout.hangs.report import PHASES

START, USER, FORWARD, BACKWARD, OPTIMIZER, COLLECTIVE, LOADER, CHECKPOINT_IO, END = range(9)
assert PHASES == ("start", "user", "forward", "backward", "optimizer", "collective", "loader", "checkpoint_io", "end")
PhaseRunner = Callable[[int, Callable[..., Any], Sequence[object], Mapping[str, object]], Any]
"""Called with a phase, a function, and its positional and keyword arguments. Returns the function's result."""


@dataclass(slots=True)
class HookCost:
    """The time that the hooks have taken from the training thread in this process, in nanoseconds.

    Attributes:
        steps_ns: The time in the engine's wrappers.
        collectives_ns: The time for recording single collectives.
    """

    steps_ns: int = 0
    collectives_ns: int = 0


@dataclass(slots=True)
class SubmoduleCalls:
    """Whether ``call_module`` currently ignores its calls, and whether it could (see ``review_submodules``)."""

    are_hidden: bool = False
    can_hide: bool = False


def _run_unrecorded(
    phase: int, function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
) -> object:
    try:
        return function(*args, **kwargs)
    except RuntimeError as error:
        peer_errors.withhold(error)
        raise


cost = HookCost()
submodules = SubmoduleCalls()
run_phase: PhaseRunner = _run_unrecorded
phase_stack = [START]
"""The main thread's active phases, innermost last. The first entry is the base phase, and is never popped."""
count_step: Callable[[object], None] | None = None
"""Counts an optimizer's step on the progress page while the engine is disabled."""
count_users: list[Callable[[], bool]] = []
"""Each returns whether some code needs the watch to count the collectives of every step."""
_torch_call: Callable[..., object] = torch.nn.Module.__call__
_handle_forward: Callable[..., object] = _torch_call


def call_module(self: torch.nn.Module, *args: object, **kwargs: object) -> object:
    # When it records stacks, torch.profiler assumes without checking that this function's ``self`` is the module.
    if submodules.are_hidden and self._compiled_call_impl is None:
        return self._call_impl(*args, **kwargs)
    if is_dynamo_compiling():
        return _torch_call(self, *args, **kwargs)
    if phase_stack[-1] in (FORWARD, BACKWARD) or is_compiling():
        return _handle_forward(self, *args, **kwargs)
    return run_phase(FORWARD, _handle_forward, (self, *args), kwargs)


def wrap_module_calls(
    make_handler: Callable[[Callable[..., object]], Callable[..., object]] | None = None,
) -> None:
    """Install ``call_module`` unless it is installed, and let a handler make its calls of the original function."""
    global _torch_call, _handle_forward
    if not patches.is_installed(table.FORWARDS):
        _torch_call = torch.nn.Module.__call__
        _handle_forward = _torch_call
        patches.wrap(table.FORWARDS, torch.nn.Module, "__call__", lambda _: call_module)
    if make_handler is not None:
        _handle_forward = make_handler(_torch_call)
        patches.skip_compilation(_handle_forward.__code__)


def record_phases(runner: PhaseRunner, stack: list[int]) -> None:
    """Pass the wrapped calls to ``runner``, which keeps the active phases in ``stack``."""
    global run_phase, phase_stack
    run_phase = runner
    phase_stack = stack


def review_submodules() -> None:
    """Decide whether ``call_module`` may take the place of torch's function while no module call needs to be seen.

    It may not if another library has patched that function, or if this version of torch does anything else in it. Nor
    may it once Dynamo has compiled anything, because its guards read the flag, and a change would recompile the model.
    """
    has_compiled = getattr(sys.modules.get("torch._dynamo.convert_frame"), "FRAME_COUNTER", 0)
    is_torchs = _torch_call is torch.nn.Module._wrapped_call_impl
    submodules.can_hide = (
        is_torchs and not has_compiled and _torch_call.__code__.co_names == ("_compiled_call_impl", "_call_impl")
    )


patches.skip_compilation(_run_unrecorded.__code__)

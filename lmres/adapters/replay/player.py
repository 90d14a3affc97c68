"""Compute one part of the model again at a regular interval, and report a digest of the result.

The README has the rules. Nothing is left behind: random generators are restored, and gradients are returned by
``torch.autograd.grad``, so none accumulate. A part that fails is skipped and reported. The program sees no error.

A hook on the module records its inputs in the step before its turn. In the first step after a worker start, all modules
have such hooks. Compiled modules get none (``stand_ins.trace_inputs``).
"""

from __future__ import annotations

import contextlib
import functools
import math
import random
import sys
import warnings
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Literal, TypeVar

import torch
import xxhash
from torch.nn import Module
from torch.utils import _pytree as pytree

from lmres.adapters.capture.arriving import LateDigest
from lmres.adapters.capture.rng import kept_rng
from lmres.adapters.replay import kernels, machine
from lmres.adapters.replay.input_hooks import InputHooks
from lmres.adapters.replay.kernels import MemoryLimit, NoRoom, Room
from lmres.adapters.replay.parts import Leaf, Parts, ReplayPart, device_of, embedding_size
from lmres.adapters.replay.stand_ins import Arguments
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.spi.copies import ReplayGuard
from lmres.adapters.spi.forms import Like
from lmres.system.torch_names import describe

LARGEST_BATCH = 8
MAX_REASONS = 3
RUNS = 2
RUNS_IN_DOUBT = 4
"""On a device. A part is in doubt in its first turn, and after two of its results have differed."""
CHANGING = "repeated computations give different results"

_R = TypeVar("_R")


@dataclass(slots=True, kw_only=True)
class _Queued:
    """A replay whose results a device still computes. ``held``: of the tensors that the module holds. ``times``: events
    before and after. ``doubted``: the earlier replay whose results differed, if this one is to explain that."""

    step: int
    index: int
    description: str
    held: LateDigest
    results: list[LateDigest]
    times: list[torch.cuda.Event]
    doubted: _Queued | None = None

    @property
    def is_there(self) -> bool:
        _, end_event = self.times
        return all(digest.is_there for digest in (self.held, *self.results)) and bool(end_event.query())


@dataclass(eq=False)
class Player:
    """Replays the parts of the program's models in turn.

    Attributes:
        every: The steps between two replays. It may change, but on all ranks at the same step.
        tell: Gets each result, as the keywords of ``WorkerVault.replayed``.
        covered: Gets the number of covered modules, the number of all, and why the rest is not covered.
        learns: First compute each part once, one per step, to learn which ranks compute the same.
        learns_stand_ins: Do that if all parts are stand-ins, which are few.
    """

    every: int
    tell: Callable[..., None]
    covered: Callable[[int, int, str], None]
    learns: bool = True
    learns_stand_ins: bool = False

    def __post_init__(self) -> None:
        self.devices: set[torch.device] = set()
        """The CUDA devices that compute parts."""
        self.models = 0
        """The number of models whose parts it holds."""
        self._stage: Literal["new", "recording", "playing"] = "new"
        self._parts = Parts()
        self._turn: list[ReplayPart] = []
        self._learning = range(0)
        self._hooks = InputHooks()
        self._queued: deque[_Queued] = deque()
        self._room = Room()
        self._device_s = 0.0

    def forget(self) -> None:
        """Find the parts again, because the program has other models now."""
        self.end_looking()
        self._stage = "new"
        self._parts = Parts()
        self._turn = []
        self._queued.clear()

    def note_peak(self) -> None:
        """Note the peak of memory after an optimizer step, before the program logs it and resets it."""
        for device in self.devices:
            self._room.note_peak(device)

    def take_device_s(self) -> float:
        """Return the seconds that devices have spent on replays since the last call."""
        seconds = self._device_s
        self._device_s = 0.0
        return seconds

    @property
    def has_parts(self) -> bool:
        """Whether it has found parts to replay, also if they have failed since."""
        return bool(self._turn)

    @property
    def is_looking(self) -> bool:
        return bool(self._hooks)

    def is_due(self, step: int) -> bool:
        """Return whether there is anything to do at this boundary."""
        is_scheduled = self._index(step) is not None or self._index(step + 1) is not None
        return self._stage != "playing" or is_scheduled or bool(self._queued)

    def end_looking(self) -> None:
        """Remove the hooks after the step whose inputs they recorded."""
        self._hooks.clear()

    def at_boundary(self, step: int, roots: list[Module], arguments: Arguments) -> None:
        """Run the work of this boundary. ``arguments``: those of the forward that begins now."""
        if self._stage == "new":
            self._parts = Parts.of(roots)
            self._stage = "recording"
            self.models = len(roots)
            self._record_inputs(self._parts.all, arguments)
            self._parts.trace(roots, arguments)
            return
        if self._stage == "recording":
            self._finish_recording(step, roots)

        while self._queued and self._queued[0].is_there:
            self._arrived(self._queued.popleft(), roots)

        index = self._index(step)
        if index is not None:
            self._play(step, index, roots)
        next_index = self._index(step + 1)
        if next_index is not None:
            self._record_inputs([self._turn[next_index]], arguments)

    def _finish_recording(self, step: int, roots: list[Module]) -> None:
        """Schedule the parts whose inputs were recorded, and report the coverage."""
        self._stage = "playing"
        self._turn = self._parts.covered
        self._parts.weigh(roots)

        uncovered = [part for part in self._parts.all if part not in self._turn]
        reasons = [f"{part.name}: {self._parts.problem_of(part)}" for part in uncovered]
        summary = "; ".join(reasons[:MAX_REASONS])
        if len(reasons) > MAX_REASONS:
            summary += f"; and {len(reasons) - MAX_REASONS} more"
        self.covered(_count(self._turn), _count(self._parts.all), summary)

        if self.learns or (self.learns_stand_ins and all(part.stand_ins for part in self._turn)):
            self._learning = range(step, step + len(self._turn))
        else:
            self._learning = range(0)
        self.devices = {part.device for part in self._turn} - {None}

    def _index(self, step: int) -> int | None:
        """Return the index of the part that is computed at this boundary, or None."""
        if not self._turn:
            return None
        if step in self._learning:
            return self._learning.index(step)
        if step % self.every == 0:
            return step // self.every % len(self._turn)
        return None

    def _record_inputs(self, parts: list[ReplayPart], arguments: Arguments) -> None:
        """Record the inputs of these parts in the step that begins now."""
        batch_sizes = (len(leaf) for leaf in pytree.tree_leaves(arguments) if torch.is_tensor(leaf) and leaf.dim())
        self._parts.present_batch = next(batch_sizes, 0)
        self._parts.batch = max(self._parts.batch, self._parts.present_batch)

        for part in parts:
            if not part.problem and not part.is_compiled:
                modules = [part.module] if part.has_form else part.modules  # any twin may get the largest inputs
                for module in modules:
                    self._hooks.add(module, functools.partial(self._parts.record, part))

    def _play(self, step: int, index: int, roots: list[Module], doubted: _Queued | None = None) -> None:
        """Compute a part, and report or queue the result. If it fails, it is no longer covered."""
        part = self._turn[index]
        description = ""
        digest = ""
        steady = True
        previous_status = (part.problem, part.lack)
        try:
            part.problem = part.problem or part.problem_now()
            part.lack = ""
            if not part.problem and part.device is not None:
                queued = self._queue(part, step, index, roots)
                if queued is not None:
                    queued.doubted = doubted
                    self._queued.append(queued)
                    self._report_change(part, previous_status)
                    return
            elif not part.problem:
                module = part.to_compute()
                if module is not None:
                    with kept_rng(), ReplayGuard(module), warnings.catch_warnings(), kernels.deterministic():
                        warnings.simplefilter("ignore")
                        description, digest, steady = self._compute(part, module, step)
        except NoRoom as error:  # there may be more at its next turn
            part.lack = str(error)
        except torch.OutOfMemoryError:
            part.lack = "the device has no memory left for the replay"
        except kernels.NotComparable as error:
            part.problem = str(error)
        except Exception as error:  # the program's module failed on our inputs; the program must not see this
            pass_on(error)
            part.problem = f"the replay failed: {describe(error):.300}"

        self._report_change(part, previous_status)
        self._report(step, index, description, digest, steady)

    def _report(self, step: int, index: int, what: str = "", digest: str = "", steady: bool = True) -> None:
        part = self._turn[index]
        self.tell(
            step=step,
            part=index,
            what=what,
            digest=digest,
            steady=steady,
            parts=len(self._turn),
            share=part.share,
            is_generated=part.stand_ins is not None,
        )

    def _report_change(self, part: ReplayPart, before: tuple[str, str]) -> None:
        """Report the coverage if this part has left it or is back. ``before``: its ``problem`` and ``lack``."""
        previous_problem, previous_shortage = before
        if part.problem == previous_problem and bool(part.lack) == bool(previous_shortage):
            return

        uncovered = [entry for entry in self._turn if entry.problem or entry.lack]
        reported = [part] if part in uncovered else uncovered[:MAX_REASONS]
        reason = "; ".join(f"{entry.name}: {entry.problem or entry.lack}" for entry in reported)
        self.covered(_count(self._turn) - _count(uncovered), _count(self._parts.all), reason)

    # -- on a device ---------------------------------------------------------------------------------------------------

    def _queue(self, part: ReplayPart, step: int, index: int, roots: list[Module]) -> _Queued | None:
        """Let the device compute the part. Return None if this rank has nothing to compute."""
        memory_limit = MemoryLimit(self._room.on(part.device, roots))
        runs = RUNS if part.has_repeated else RUNS_IN_DOUBT
        start_event = torch.cuda.Event(enable_timing=True)
        end_event = torch.cuda.Event(enable_timing=True)
        with torch.cuda.device(part.device), kept_rng():
            start_event.record(torch.cuda.current_stream(part.device))
            with memory_limit, kernels.only_comparable():
                module = part.to_compute()
            if module is None:
                return None

            buffers_digest = _held(module)
            inputs, first = _first_run(
                part, part.batch, lambda leaves: self._run(part, module, leaves, step, memory_limit)
            )
            # The others need the same memory as the first.
            results = [first, *(self._run(part, module, inputs, step) for _ in range(runs - 1))]
            end_event.record(torch.cuda.current_stream(part.device))

        return _Queued(
            step=step,
            index=index,
            description=_description(part, module, inputs),
            held=buffers_digest,
            results=results,
            times=[start_event, end_event],
        )

    def _run(
        self, part: ReplayPart, module: Module, leaves: list[Leaf], step: int, within: MemoryLimit | None = None
    ) -> LateDigest:
        with within or contextlib.nullcontext(), kernels.only_comparable(), ReplayGuard(module):
            # A checksum needs a copy of a tensor with gaps. That is made here, while memory is counted.
            is_dense = torch.ops.aten.is_non_overlapping_and_dense
            results = [
                tensor if tensor is None or is_dense(tensor) else tensor.contiguous()
                for tensor in _results(part, module, leaves, step)
            ]
        return LateDigest(results)

    def _arrived(self, queued: _Queued, roots: list[Module]) -> None:
        """Report a replay. If its results differ, more runs first show whether the part repeats at all."""
        part = self._turn[queued.index]
        original = queued.doubted or queued
        start_event, end_event = queued.times
        self._device_s += start_event.elapsed_time(end_event) / 1000

        distinct_digests = set(map(str, queued.results))
        if len(distinct_digests) == 1:
            part.has_repeated = True
            description = f"{original.description}{original.held}"
            self._report(
                original.step, original.index, description, str(original.results[-1]), steady=queued is original
            )
        elif len(queued.results) == RUNS:
            part.has_repeated = False
            self._play(queued.step, queued.index, roots, doubted=queued)
        else:
            previous_status = (part.problem, part.lack)
            part.problem = CHANGING
            self._report_change(part, previous_status)
            self._report(original.step, original.index)

    # -- on the CPU ----------------------------------------------------------------------------------------------------

    def _compute(self, part: ReplayPart, module: Module, step: int) -> tuple[str, str, bool]:
        """Return what was computed, the digest of the result, and whether the first two results agreed."""
        batch_size = self._parts.batch if part.stand_ins is None else part.batch
        inputs, first = _first_run(part, batch_size, lambda leaves: self._once(part, module, leaves, step))
        digest = self._once(part, module, inputs, step)
        steady = first == digest
        if not steady:
            third = self._once(part, module, inputs, step)
            fourth = self._once(part, module, inputs, step)
            if third != fourth or third not in (first, digest):
                part.problem = CHANGING
                return "", "", True
            digest = fourth
        return f"{_description(part, module, inputs)}{_held(module)}", digest, steady

    def _once(self, part: ReplayPart, module: Module, leaves: list[Leaf], step: int) -> str:
        return str(LateDigest(_results(part, module, leaves, step)))


def _first_run(part: ReplayPart, batch: int, run: Callable[[list[Leaf]], _R]) -> tuple[list[Leaf], _R]:
    """Return the inputs that the part accepts and that fit, and the result. The few sizes that are tried are the same
    on all ranks."""
    assert part.seen is not None
    leaves = part.seen.leaves
    power_of_two = min(LARGEST_BATCH, 1 << max(0, batch.bit_length() - 1))
    small_batch = [_with_batch(leaf, batch, power_of_two) for leaf in leaves]
    single_sample = [_with_batch(leaf, batch, 1) for leaf in leaves]

    try:
        return small_batch, run(small_batch)
    except kernels.NotComparable:
        raise
    except Exception as error:
        pass_on(error)
        lacks_memory = isinstance(error, (NoRoom, torch.OutOfMemoryError))
        fallback = single_sample if lacks_memory else leaves
        if fallback == small_batch:
            raise

    try:
        return fallback, run(fallback)  # the error held the tensors of the first try
    except (kernels.NotComparable, NoRoom, torch.OutOfMemoryError):
        raise
    except Exception as error:
        pass_on(error)
        if lacks_memory:  # batch normalization, for example, needs at least two samples
            raise NoRoom("the device has no memory for a batch, and the module rejects a single sample") from error
        raise


def _with_batch(leaf: Leaf, batch: int, small: int) -> Leaf:
    if isinstance(leaf, Like) and leaf.shape and leaf.shape[0] == batch:
        return replace(leaf, shape=(small, *leaf.shape[1:]))
    return leaf


def _count(parts: list[ReplayPart]) -> int:
    return sum(len(part.modules) for part in parts)


def _seed_global_generators(seed: int) -> None:
    torch.default_generator.manual_seed(seed)  # ``torch.manual_seed`` would queue a call for each device not in use
    if torch.cuda.is_initialized():
        torch.cuda.manual_seed_all(seed)
    random.seed(seed)
    if (numpy := sys.modules.get("numpy")) is not None:
        numpy.random.seed(seed % (1 << 32))


def _results(part: ReplayPart, module: Module, leaves: list[Leaf], step: int) -> list[torch.Tensor | None]:
    """Compute the part once and return its outputs and all gradients."""
    seed = int.from_bytes(xxhash.xxh3_64_digest(f"{step} {part.name}".encode())[:6], "little")
    _seed_global_generators(seed)

    # Each run generates its own values, so that a wrong one among them is not taken for a fault that repeats.
    factory = _Generated(seed, embedding_size(module))
    device = next((leaf.device for leaf in leaves if isinstance(leaf, Like)), part.device or "cpu")
    with factory.parameters(module, device):
        inputs = [factory.like(leaf) if isinstance(leaf, Like) else leaf for leaf in leaves]
        assert part.seen is not None
        args, kwargs = pytree.tree_unflatten(inputs, part.seen.tree)

        enabled, dtype = part.cast
        autocast = torch.autocast(device_of(leaves), enabled=enabled, dtype=dtype, cache_enabled=False)
        # The program may be in a forward of ``torch.utils.checkpoint``, which counts the tensors that are saved.
        with torch.enable_grad(), autocast, torch.autograd.graph.saved_tensors_hooks(lambda t: t, lambda t: t):
            result = module(*args, **kwargs)
        outputs = [leaf for leaf in pytree.tree_leaves(result) if torch.is_tensor(leaf)]
        if part.device is not None:
            kernels.check_graph(outputs)

        differentiable = [leaf for leaf in outputs if leaf.requires_grad and leaf.is_floating_point()]
        grad_targets = [leaf for leaf in inputs if isinstance(leaf, torch.Tensor) and leaf.requires_grad]
        grad_targets += [parameter for parameter in module.parameters() if parameter.requires_grad]
        if not differentiable or not grad_targets:
            return outputs
        grad_outputs = [factory.floats(output, output.device) for output in differentiable]
        return [*outputs, *torch.autograd.grad(differentiable, grad_targets, grad_outputs, allow_unused=True)]


class _Generated:
    """Generates tensors from a seed, with one random generator per device. ``below``: the limit for integers."""

    def __init__(self, seed: int, below: int | None) -> None:
        self._below = below or 1
        self._generator = functools.cache(lambda device: torch.Generator(device).manual_seed(seed))

    def like(self, like: Like) -> torch.Tensor:
        if like.grad:
            return self.floats(like, like.device).requires_grad_()
        generator = self._generator(like.device)
        return torch.randint(self._below, like.shape, generator=generator, device=like.device, dtype=like.dtype)

    def floats(self, form: Like | torch.Tensor, device: torch.device) -> torch.Tensor:
        dtype = torch.float32 if form.dtype.itemsize == 1 else form.dtype
        return torch.randn(form.shape, generator=self._generator(device), device=device, dtype=dtype).to(form.dtype)

    @contextlib.contextmanager
    def parameters(self, module: Module, device: torch.device) -> Iterator[None]:
        """Give values to the parameters of a stand-in. They are so small that no sum overflows in half precision."""
        placeholders = [
            (submodule._parameters, name, placeholder)
            for submodule in module.modules()
            for name, placeholder in submodule._parameters.items()
            if placeholder is not None and placeholder.is_meta
        ]
        try:
            for table, name, placeholder in placeholders:
                fan_in = max(1, math.prod(placeholder.shape[1:]))
                values = self.floats(placeholder, device).mul_(fan_in**-0.5)
                table[name] = torch.nn.Parameter(values, placeholder.requires_grad)
            yield
        finally:
            for table, name, placeholder in placeholders:
                table[name] = placeholder


def _labels(module: Module) -> dict[str, str]:
    """Return the integers and texts that the modules hold. They may be ranks or sizes, which never change. So only
    those that have changed since the first turn, such as the length of a batch, keep ranks from being compared."""
    labels = {}
    for path, submodule in module.named_modules():
        for name, value in vars(submodule).items():
            leaves = [leaf for leaf in pytree.tree_leaves(value) if type(leaf) in (int, str)]
            if leaves:
                labels[f"{path}.{name}"] = repr(leaves)
    return labels


def _description(part: ReplayPart, module: Module, leaves: list[Leaf]) -> str:
    """Describe the computation. Only ranks with the same description, and the same ``_held``, are compared."""
    specs = [leaf for leaf in leaves if isinstance(leaf, Like)]
    shapes = ", ".join(f"{'x'.join(map(str, spec.shape))} {str(spec.dtype).removeprefix('torch.')}" for spec in specs)
    enabled, dtype = part.cast
    plain_arguments = [leaf for leaf in leaves if not isinstance(leaf, Like)]
    attributes = [(name, "" if torch.is_tensor(leaf) else repr(leaf)) for name, leaf in _own(module)]
    parameter_specs = [
        (tuple(param.shape), param.dtype, param.requires_grad) for param in module.parameters() if param.is_meta
    ]

    labels = _labels(module)
    if part.first_labels is None:
        part.first_labels = labels
    attributes += [(name, text) for name, text in labels.items() if part.first_labels.get(name) != text]

    autocast = str(dtype) if enabled else "False"
    config = repr((plain_arguments, module.training, autocast, attributes, parameter_specs))
    config_digest = xxhash.xxh3_64_hexdigest(f"{config} {machine.kind()}".encode())
    return f"{part.name} ({type(module).__name__}) of {shapes or 'nothing'}|{config_digest}"


def _held(module: Module) -> LateDigest:
    """Return the digest of the buffers and other tensors that affect the result. The running statistics of a
    normalization differ between ranks, but do not affect it in training."""
    tensors: list[torch.Tensor | None] = []
    for submodule in module.modules():
        is_training_norm = submodule.training and isinstance(submodule, torch.nn.modules.batchnorm._NormBase)
        if not is_training_norm:
            tensors += submodule._buffers.values()
    tensors += [leaf for _, leaf in _own(module) if torch.is_tensor(leaf)]
    return LateDigest(tensors)


def _own(module: Module) -> list[tuple[str, bool | float | torch.Tensor]]:
    """Return floating-point numbers, flags and tensors that the modules hold, also in lists and dictionaries. Ranks
    where these differ are not compared."""
    values = []
    for submodule in module.modules():
        for name, value in sorted(vars(submodule).items()):
            if name != "training" and (not name.startswith("_") or isinstance(value, float)):
                leaves = pytree.tree_leaves(value)
                values += [(name, leaf) for leaf in leaves if isinstance(leaf, (bool, float, torch.Tensor))]
    return values

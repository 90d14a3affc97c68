"""Replay one module of the model at a regular interval, and report a digest of its outputs and gradients.

The README explains which results are compared. A replay has no side effects: RNG states are restored, and gradients
come from ``torch.autograd.grad``, so they do not accumulate. A module whose replay fails is skipped and reported, and
the program never sees the error.

A hook records a module's input shapes in the step before its replay. In the first step after a worker starts, all
modules have such hooks. Compiled modules get no hooks, and are traced instead (``stand_ins.trace_inputs``).
"""

from __future__ import annotations

import contextlib
import functools
import math
import random
import statistics
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import InitVar, dataclass, replace
from typing import Literal, TypeVar

import torch
import xxhash
from torch.nn import Module
from torch.utils import _pytree as pytree

from lmres.adapters.capture.async_reads import AsyncDigest
from lmres.adapters.capture.rng import preserve_rng
from lmres.adapters.detectors.replay import kernels, machine
from lmres.adapters.detectors.replay.input_hooks import InputHooks
from lmres.adapters.detectors.replay.kernels import HeadroomExceeded, MemoryHeadroom, MemoryLimit
from lmres.adapters.detectors.replay.parts import InputSpec, ReplayCatalog, ReplayPart, device_type_of, embedding_size
from lmres.adapters.detectors.replay.stand_ins import Arguments
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.spi.forms import TensorSpec
from lmres.adapters.spi.replay_copy import ReplayGuard
from lmres.gemini.protocol.replay_pace import ReplayLoad, ReplayPace
from lmres.system.torch_support import explain_error
from lmres.system.warning_filters import ignore_warnings

MAX_BATCH_SIZE = 8
MAX_REASONS = 3
MIN_COST_SAMPLES = 8
"""The cost of a replay is averaged over whole passes that contain at least this many replays."""
RUNS = 2
CONFIRMATION_RUNS = 4
"""Number of runs on a GPU in a part's first replay, and after two of its results have differed."""
NONDETERMINISTIC = "repeated computations give different results"

_R = TypeVar("_R")


@dataclass(slots=True, kw_only=True)
class _PendingReplay:
    """A replay that is queued on a GPU, and whose results have not been read yet.

    Attributes:
        index: The part's position in the rotation.
        description: The result of ``_describe_computation``.
        tensors_digest: The result of ``_digest_tensors``.
        results: One digest of the outputs and gradients per run.
        timing_events: The CUDA events before and after the runs.
        retry_of: The earlier replay whose differing results caused this retry, if any.
    """

    step: int
    index: int
    description: str
    tensors_digest: AsyncDigest
    results: list[AsyncDigest]
    timing_events: list[torch.cuda.Event]
    retry_of: _PendingReplay | None = None

    @property
    def is_ready(self) -> bool:
        _, end_event = self.timing_events
        return all(digest.is_ready for digest in (self.tensors_digest, *self.results)) and bool(end_event.query())


@dataclass(eq=False)
class Replayer:
    """Replays the parts of the program's models in rotation, and reports the results.

    Args:
        interval_steps: The number of steps between two replays, until the caller sets ``pace``.
        on_result: Called for each result, with the keyword arguments of ``WorkerVault.report_replay``.
        on_coverage: Called with the number of covered modules, the total number, and the reasons for skipping the rest.
        calibrates_from: The earliest step for the calibration, or None to skip it. The calibration replays every part
            once, one per step, to learn which ranks compute equal results and to certify a first snapshot.
    """

    interval_steps: InitVar[int]
    on_result: Callable[..., None]
    on_coverage: Callable[[int, int, str], None]
    calibrates_from: int | None = 0

    def __post_init__(self, interval_steps: int) -> None:
        self.pace = ReplayPace(interval_steps)
        """The steps at which the parts are due. Only ranks with the same pace are compared."""
        self.devices: set[torch.device] = set()
        """The CUDA devices on which parts are replayed."""
        self.model_count = 0
        """The number of models from which the parts were collected."""
        self._stage: Literal["new", "listed", "recording", "playing"] = "new"
        self._catalog = ReplayCatalog()
        self._rotation: list[ReplayPart] = []
        self._calibration_steps = range(0)
        self._hooks = InputHooks()
        self._pending: deque[_PendingReplay] = deque()
        self._headroom = MemoryHeadroom()
        self._device_s = 0.0
        self._costs_s: deque[float] = deque()
        self._unassigned_s = 0.0  # the cost since the last entry of ``_costs_s``
        self._has_replayed = False

    def reset(self) -> None:
        """Discard the parts after the program's models have changed. The next step boundary finds the new parts."""
        self.stop_recording_inputs()
        self._stage = "new"
        self._catalog = ReplayCatalog()
        self._rotation = []
        self._pending.clear()

    def record_peak_memory(self) -> None:
        """Record each device's peak memory usage. Call after the optimizer step, before the program resets the peak."""
        for device in self.devices:
            self._headroom.record_peak(device)

    def take_device_s(self) -> float:
        """Return the seconds that devices have spent on replays since the last call."""
        seconds = self._device_s
        self._device_s = 0.0
        return seconds

    @property
    def load(self) -> ReplayLoad:
        """The number of parts, and the mean host and device time of the recent replays."""
        return ReplayLoad(len(self._rotation), statistics.fmean(self._costs_s or [0.0]))

    @property
    def has_parts(self) -> bool:
        """Whether any replayable part was found, even if its replay has failed since."""
        return bool(self._rotation)

    @property
    def is_recording_inputs(self) -> bool:
        return bool(self._hooks)

    def is_due(self, step: int) -> bool:
        """Return whether ``on_step_boundary`` has work to do at this step."""
        is_scheduled = self._scheduled_index(step) is not None or self._scheduled_index(step + 1) is not None
        return self._stage != "playing" or is_scheduled or bool(self._pending)

    def next_due_step(self, step: int) -> int:
        """Return a step from ``step`` on, before which the replayer has no work to do."""
        if self.is_recording_inputs or self.is_due(step):
            return step
        next_replay = self.pace.next_step(step)
        if step < self._calibration_steps.start:
            next_replay = min(next_replay, self._calibration_steps.start)
        return next_replay - 1

    def is_calibrating(self, step: int) -> bool:
        """Return whether the calibration has been scheduled, and is not over at this step."""
        return step < self._calibration_steps.stop

    def stop_recording_inputs(self) -> None:
        """Remove the hooks after the step whose inputs they recorded."""
        self._hooks.clear()

    def on_step_boundary(self, step: int, roots: list[Module], arguments: Arguments) -> None:
        """Report completed replays, run the replay that is due, and record the inputs for the next one.

        The first call only finds the parts and starts recording their inputs.

        Args:
            step: The current step.
            roots: The program's models.
            arguments: The arguments of the forward pass that is about to run.
        """
        if self._stage in ("new", "listed"):
            self._list_parts(roots)
            self._stage = "recording"
            self._record_inputs(self._catalog.all, arguments)
            self._catalog.trace_compiled_inputs(roots, arguments)
            return
        if self._stage == "recording":
            self._finish_recording(step, roots)

        start_s = time.perf_counter()
        start_cpu_s = time.process_time()
        while self._pending and self._pending[0].is_ready:
            self._on_replay_completed(self._pending.popleft(), roots)

        index = self._scheduled_index(step)
        if index is not None:
            self._replay(step, index, roots)
        next_index = self._scheduled_index(step + 1)
        if next_index is not None:
            self._record_inputs([self._rotation[next_index]], arguments)

        # The CPU time excludes a stall of the host, which would otherwise slow down a whole pass.
        self._unassigned_s += min(time.perf_counter() - start_s, time.process_time() - start_cpu_s)
        if index is not None:
            if self._has_replayed:  # the first replay also loads code
                self._costs_s.append(self._unassigned_s)
            self._has_replayed = True
            self._unassigned_s = 0.0

    def record_missing_inputs(self, roots: list[Module]) -> None:
        """Record inputs outside of a step boundary, because a CUDA graph's replays will call no module."""
        if self._stage != "playing":
            self._list_parts(roots)
            self._record_inputs(self._catalog.all, ((), {}))

    def _list_parts(self, roots: list[Module]) -> None:
        if self._stage == "new":
            self._catalog = ReplayCatalog.from_models(roots)
            self._stage = "listed"
            self.model_count = len(roots)

    def _finish_recording(self, step: int, roots: list[Module]) -> None:
        """Schedule the parts whose inputs were recorded, and report the coverage."""
        self._stage = "playing"
        self._catalog.merge_identical_parts()
        self._rotation = self._catalog.covered
        pass_length = max(1, len(self._rotation))
        self._costs_s = deque(maxlen=pass_length * math.ceil(MIN_COST_SAMPLES / pass_length))
        self._catalog.assign_parameter_fractions(roots)

        uncovered = [part for part in self._catalog.all if part not in self._rotation]
        reasons = [f"{part.name}: {self._catalog.skip_reason(part)}" for part in uncovered]
        summary = "; ".join(reasons[:MAX_REASONS])
        if len(reasons) > MAX_REASONS:
            summary += f"; and {len(reasons) - MAX_REASONS} more"
        self.on_coverage(_count_modules(self._rotation), _count_modules(self._catalog.all), summary)

        if self.calibrates_from is not None:
            first_step = max(step, self.calibrates_from)
            self._calibration_steps = range(first_step, first_step + len(self._rotation))
        self.devices = {part.device for part in self._rotation} - {None}

    def _scheduled_index(self, step: int) -> int | None:
        """Return the rotation index of the part to replay at this step, or None if no replay is due."""
        if not self._rotation:
            return None
        if step in self._calibration_steps:
            return self._calibration_steps.index(step)
        turn = self.pace.turn_at(step)
        return None if turn is None else turn % len(self._rotation)

    def _record_inputs(self, parts: list[ReplayPart], arguments: Arguments) -> None:
        """Install hooks that record the parts' inputs in the coming step, and take its batch size from
        ``arguments``.
        """
        batch_sizes = (len(leaf) for leaf in pytree.tree_leaves(arguments) if torch.is_tensor(leaf) and leaf.dim())
        self._catalog.current_batch_size = next(batch_sizes, 0)
        self._catalog.max_batch_size = max(self._catalog.max_batch_size, self._catalog.current_batch_size)

        for part in parts:
            if not part.skip_reason and not part.is_compiled:
                # Stand-ins are merged regardless of their inputs, so any of the modules may receive the largest ones.
                inputs_may_differ = part.stand_in_factory is not None and not part.has_inferred_input
                modules = part.modules if inputs_may_differ else [part.module]
                for module in modules:
                    self._hooks.add(module, functools.partial(self._catalog.record, part))

    def _replay(self, step: int, index: int, roots: list[Module], retry_of: _PendingReplay | None = None) -> None:
        """Replay one part. A CPU result is reported immediately, and a GPU result once it is ready.

        A part that fails is no longer covered. A part that only lacked memory is tried again when it is next due.

        Args:
            step: The step that seeds the inputs.
            index: The part's position in the rotation.
            roots: The program's models, for estimating the memory headroom.
            retry_of: The earlier replay whose differing results caused this retry, if any.
        """
        part = self._rotation[index]
        description = ""
        digest = ""
        steady = True
        previous_status = (part.skip_reason, part.memory_shortage)
        try:
            part.skip_reason = part.skip_reason or part.recheck()
            part.memory_shortage = ""
            if not part.skip_reason and part.device is not None:
                queued = self._enqueue_on_device(part, step, index, roots)
                if queued is not None:
                    queued.retry_of = retry_of
                    self._pending.append(queued)
                    self._report_coverage_change(part, previous_status)
                    return
            elif not part.skip_reason:
                module = part.copy_for_replay()
                if module is not None:
                    with preserve_rng(), ReplayGuard(module), ignore_warnings(), kernels.deterministic():
                        description, digest, steady = self._replay_on_cpu(part, module, step)
        except HeadroomExceeded as error:  # more memory may be free at the part's next replay
            part.memory_shortage = str(error)
        except torch.OutOfMemoryError:
            part.memory_shortage = "the device has no memory left for the replay"
        except kernels.NotComparable as error:
            part.skip_reason = str(error)
        except Exception as error:  # the module failed on the generated inputs; hide this from the program
            reraise_if_from_signal(error)
            part.skip_reason = f"the replay failed: {explain_error(error):.300}"

        self._report_coverage_change(part, previous_status)
        self._report(step, index, description, digest, steady)

    def _report(self, step: int, index: int, description: str = "", digest: str = "", steady: bool = True) -> None:
        """Pass the result of a replay to ``on_result``.

        Args:
            step: The step of the replay.
            index: The part's position in the rotation.
            description: Identifies the computation. Empty if this rank could not compute the part.
            digest: The digest of the outputs and gradients.
            steady: Whether the first two runs gave the same result.
        """
        part = self._rotation[index]
        self.on_result(
            step=step,
            part=index,
            what=description,
            digest=digest,
            steady=steady,
            parts=len(self._rotation),
            share=part.parameter_fraction,
            is_generated=part.stand_in_factory is not None,
        )

    def _report_coverage_change(self, part: ReplayPart, previous_status: tuple[str, str]) -> None:
        """Call ``on_coverage`` if a part has lost or regained its coverage.

        Args:
            part: The part that was just replayed.
            previous_status: The part's ``skip_reason`` and ``memory_shortage`` before the replay.
        """
        previous_problem, previous_shortage = previous_status
        if part.skip_reason == previous_problem and bool(part.memory_shortage) == bool(previous_shortage):
            return

        uncovered = [entry for entry in self._rotation if entry.skip_reason or entry.memory_shortage]
        reported = [part] if part in uncovered else uncovered[:MAX_REASONS]
        reason = "; ".join(f"{entry.name}: {entry.skip_reason or entry.memory_shortage}" for entry in reported)
        self.on_coverage(
            _count_modules(self._rotation) - _count_modules(uncovered), _count_modules(self._catalog.all), reason
        )

    # -- on a device ---------------------------------------------------------------------------------------------------

    def _enqueue_on_device(self, part: ReplayPart, step: int, index: int, roots: list[Module]) -> _PendingReplay | None:
        """Queue all runs of a part's replay on the current stream of its GPU.

        Args:
            part: The part to replay.
            step: The step that seeds the inputs.
            index: The part's position in the rotation.
            roots: The program's models, for estimating the memory headroom.

        Returns:
            The pending replay, or None if this rank has nothing to compute.
        """
        memory_limit = MemoryLimit(self._headroom.available_bytes(part.device, roots))
        runs = RUNS if part.is_reproducible else CONFIRMATION_RUNS
        start_event = torch.cuda.Event(enable_timing=True)
        end_event = torch.cuda.Event(enable_timing=True)
        with torch.cuda.device(part.device), preserve_rng():
            start_event.record(torch.cuda.current_stream(part.device))
            with memory_limit, kernels.require_comparable_kernels():
                module = part.copy_for_replay()
            if module is None:
                return None

            tensors_digest = _digest_tensors(module)
            inputs, first = _run_with_batch_fallback(
                part, part.batch_size, lambda leaves: self._run_on_device(part, module, leaves, step, memory_limit)
            )
            # The remaining runs use as much memory as the first, so they need no limit.
            results = [first, *(self._run_on_device(part, module, inputs, step) for _ in range(runs - 1))]
            end_event.record(torch.cuda.current_stream(part.device))

        return _PendingReplay(
            step=step,
            index=index,
            description=_describe_computation(part, module, inputs),
            tensors_digest=tensors_digest,
            results=results,
            timing_events=[start_event, end_event],
        )

    def _run_on_device(
        self,
        part: ReplayPart,
        module: Module,
        leaves: list[InputSpec],
        step: int,
        memory_limit: MemoryLimit | None = None,
    ) -> AsyncDigest:
        """Queue one forward and backward pass on the GPU, and return the pending digest of the results.

        Args:
            part: The part to replay.
            module: The copy of the part's module to run.
            leaves: The flattened specs of the arguments to generate.
            step: The step that seeds the inputs.
            memory_limit: Limits the run's device allocations, if given.
        """
        with memory_limit or contextlib.nullcontext(), kernels.require_comparable_kernels(), ReplayGuard(module):
            # The checksum would copy a non-dense tensor. Make that copy here, under the memory limit.
            is_dense = torch.ops.aten.is_non_overlapping_and_dense
            results = [
                tensor if tensor is None or is_dense(tensor) else tensor.contiguous()
                for tensor in _forward_backward(part, module, leaves, step)
            ]
        return AsyncDigest(results)

    def _on_replay_completed(self, queued: _PendingReplay, roots: list[Module]) -> None:
        """Report a completed GPU replay. If its two runs differ, first retry it to see whether it is deterministic."""
        part = self._rotation[queued.index]
        original = queued.retry_of or queued
        start_event, end_event = queued.timing_events
        device_s = start_event.elapsed_time(end_event) / 1000
        self._device_s += device_s
        self._unassigned_s += device_s

        distinct_digests = set(map(str, queued.results))
        if len(distinct_digests) == 1:
            part.is_reproducible = True
            description = f"{original.description}{original.tensors_digest}"
            self._report(
                original.step, original.index, description, str(original.results[-1]), steady=queued is original
            )
        elif len(queued.results) == RUNS:
            part.is_reproducible = False
            self._replay(queued.step, queued.index, roots, retry_of=queued)
        else:
            previous_status = (part.skip_reason, part.memory_shortage)
            part.skip_reason = NONDETERMINISTIC
            self._report_coverage_change(part, previous_status)
            self._report(original.step, original.index)

    # -- on the CPU ----------------------------------------------------------------------------------------------------

    def _replay_on_cpu(self, part: ReplayPart, module: Module, step: int) -> tuple[str, str, bool]:
        """Run a part twice on the CPU, and twice more if the results differ.

        Returns:
            The description of the computation, the digest of the result, and whether the first two runs agreed. For a
            nondeterministic part, which is then no longer covered, ``("", "", True)``.
        """
        batch_size = self._catalog.max_batch_size if part.stand_in_factory is None else part.batch_size
        inputs, first = _run_with_batch_fallback(
            part, batch_size, lambda leaves: self._run_on_cpu(part, module, leaves, step)
        )
        digest = self._run_on_cpu(part, module, inputs, step)
        steady = first == digest
        if not steady:
            third = self._run_on_cpu(part, module, inputs, step)
            fourth = self._run_on_cpu(part, module, inputs, step)
            if third != fourth or third not in (first, digest):
                part.skip_reason = NONDETERMINISTIC
                return "", "", True
            digest = fourth
        return f"{_describe_computation(part, module, inputs)}{_digest_tensors(module)}", digest, steady

    def _run_on_cpu(self, part: ReplayPart, module: Module, leaves: list[InputSpec], step: int) -> str:
        """Run one forward and backward pass on the CPU, and return the digest of the results.

        Args:
            part: The part to replay.
            module: The copy of the part's module to run.
            leaves: The flattened specs of the arguments to generate.
            step: The step that seeds the inputs.
        """
        return str(AsyncDigest(_forward_backward(part, module, leaves, step)))


def _run_with_batch_fallback(
    part: ReplayPart, batch_size: int, run: Callable[[list[InputSpec]], _R]
) -> tuple[list[InputSpec], _R]:
    """Call ``run`` with a reduced batch, and retry with another batch size if that fails.

    The retry uses a single sample after a memory error, and the recorded size after other errors. All ranks try the
    same few sizes.

    Returns:
        The input specs that worked, and the result of ``run``.
    """
    assert part.inputs is not None
    leaves = part.inputs.leaves
    power_of_two = min(MAX_BATCH_SIZE, 1 << max(0, batch_size.bit_length() - 1))
    small_batch = [_with_batch_size(leaf, batch_size, power_of_two) for leaf in leaves]
    single_sample = [_with_batch_size(leaf, batch_size, 1) for leaf in leaves]

    try:
        return small_batch, run(small_batch)
    except kernels.NotComparable:
        raise
    except Exception as error:
        reraise_if_from_signal(error)
        lacks_memory = isinstance(error, (HeadroomExceeded, torch.OutOfMemoryError))
        fallback = single_sample if lacks_memory else leaves
        if fallback == small_batch:
            raise

    try:
        return fallback, run(fallback)  # outside ``except``, where the error keeps the first run's tensors alive
    except (kernels.NotComparable, HeadroomExceeded, torch.OutOfMemoryError):
        raise
    except Exception as error:
        reraise_if_from_signal(error)
        if lacks_memory:  # batch normalization, for example, needs at least two samples
            raise HeadroomExceeded(
                "the device has no memory for a batch, and the module rejects a single sample"
            ) from error
        raise


def _with_batch_size(leaf: InputSpec, old_size: int, new_size: int) -> InputSpec:
    """Resize a tensor spec's first dimension if it equals ``old_size``. Return any other argument unchanged."""
    if isinstance(leaf, TensorSpec) and leaf.shape and leaf.shape[0] == old_size:
        return replace(leaf, shape=(new_size, *leaf.shape[1:]))
    return leaf


def _count_modules(parts: list[ReplayPart]) -> int:
    return sum(len(part.modules) for part in parts)


def _seed_global_generators(seed: int) -> None:
    torch.default_generator.manual_seed(seed)  # ``torch.manual_seed`` would queue a call for each unused device
    if torch.cuda.is_initialized():
        torch.cuda.manual_seed_all(seed)
    random.seed(seed)
    if (numpy := sys.modules.get("numpy")) is not None:
        numpy.random.seed(seed % (1 << 32))


def _forward_backward(
    part: ReplayPart, module: Module, leaves: list[InputSpec], step: int
) -> list[torch.Tensor | None]:
    """Run one forward and backward pass on generated inputs.

    Args:
        part: Provides the argument structure and the autocast state.
        module: The copy of the part's module to run.
        leaves: The flattened specs of the arguments to generate.
        step: Seeds all random values, together with the part's name.

    Returns:
        The outputs, followed by the gradients of the inputs and the parameters.
    """
    seed = int.from_bytes(xxhash.xxh3_64_digest(f"{step} {part.name}".encode())[:6], "little")
    _seed_global_generators(seed)

    # Regenerate the values in each run, so that one corrupted input is not mistaken for a persistent fault.
    factory = _RandomTensorFactory(seed, embedding_size(module))
    device = next((leaf.device for leaf in leaves if isinstance(leaf, TensorSpec)), part.device or "cpu")
    with factory.materialize_parameters(module, device):
        inputs = [factory.make_input(leaf) if isinstance(leaf, TensorSpec) else leaf for leaf in leaves]
        assert part.inputs is not None
        args, kwargs = pytree.tree_unflatten(inputs, part.inputs.tree)

        enabled, dtype = part.autocast
        autocast = torch.autocast(device_type_of(leaves), enabled=enabled, dtype=dtype, cache_enabled=False)
        # Override the saved tensor hooks: the program may be inside ``torch.utils.checkpoint``, which counts saved
        # tensors.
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
        grad_outputs = [factory.randn(output, output.device) for output in differentiable]
        return [*outputs, *torch.autograd.grad(differentiable, grad_targets, grad_outputs, allow_unused=True)]


class _RandomTensorFactory:
    """Generates reproducible random tensors, with one generator per device.

    Args:
        seed: The seed of each generator.
        index_limit: The exclusive upper bound for integer inputs.
    """

    def __init__(self, seed: int, index_limit: int | None) -> None:
        self._index_limit = index_limit or 1
        self._generator = functools.cache(lambda device: torch.Generator(device).manual_seed(seed))

    def make_input(self, spec: TensorSpec) -> torch.Tensor:
        if spec.grad:
            return self.randn(spec, spec.device).requires_grad_()
        generator = self._generator(spec.device)
        return torch.randint(self._index_limit, spec.shape, generator=generator, device=spec.device, dtype=spec.dtype)

    def randn(self, template: TensorSpec | torch.Tensor, device: torch.device) -> torch.Tensor:
        dtype = torch.float32 if template.dtype.itemsize == 1 else template.dtype
        return torch.randn(template.shape, generator=self._generator(device), device=device, dtype=dtype).to(
            template.dtype
        )

    @contextlib.contextmanager
    def materialize_parameters(self, module: Module, device: torch.device) -> Iterator[None]:
        """Replace a stand-in's meta parameters with random values for the duration of the block.

        The values are scaled by fan-in, so that no sum overflows in half precision.
        """
        placeholders = [
            (submodule._parameters, name, placeholder)
            for submodule in module.modules()
            for name, placeholder in submodule._parameters.items()
            if placeholder is not None and placeholder.is_meta
        ]
        try:
            for table, name, placeholder in placeholders:
                fan_in = max(1, math.prod(placeholder.shape[1:]))
                values = self.randn(placeholder, device).mul_(fan_in**-0.5)
                table[name] = torch.nn.Parameter(values, placeholder.requires_grad)
            yield
        finally:
            for table, name, placeholder in placeholders:
                table[name] = placeholder


def _label_attributes(module: Module) -> dict[str, str]:
    """Return the integer and string attributes of a module and its descendants, by path.

    Constant attributes, such as a rank or a size, may legitimately differ between ranks. Only those that have changed
    since the first replay, such as the length of a batch, must match for ranks to be compared.
    """
    labels = {}
    for path, submodule in module.named_modules():
        for name, value in vars(submodule).items():
            leaves = [leaf for leaf in pytree.tree_leaves(value) if type(leaf) in (int, str)]
            if leaves:
                labels[f"{path}.{name}"] = repr(leaves)
    return labels


def _describe_computation(part: ReplayPart, module: Module, leaves: list[InputSpec]) -> str:
    """Return a string that identifies the module, its input shapes, its configuration and the machine.

    Ranks are compared only if both this string and the result of ``_digest_tensors`` match.
    """
    specs = [leaf for leaf in leaves if isinstance(leaf, TensorSpec)]
    shapes = ", ".join(f"{'x'.join(map(str, spec.shape))} {str(spec.dtype).removeprefix('torch.')}" for spec in specs)
    enabled, dtype = part.autocast
    plain_arguments = [leaf for leaf in leaves if not isinstance(leaf, TensorSpec)]
    attributes = [(name, "" if torch.is_tensor(leaf) else repr(leaf)) for name, leaf in _numeric_attributes(module)]
    parameter_specs = [(tuple(param.shape), param.dtype, param.requires_grad) for param in module.parameters()]
    modes = [submodule.training for submodule in module.modules()]

    labels = _label_attributes(module)
    if part.initial_labels is None:
        part.initial_labels = labels
    attributes += [(name, text) for name, text in labels.items() if part.initial_labels.get(name) != text]

    autocast = str(dtype) if enabled else "False"
    config = repr((plain_arguments, modes, autocast, attributes, parameter_specs))
    config_digest = xxhash.xxh3_64_hexdigest(f"{config} {machine.signature()}".encode())
    return f"{part.name} ({type(module).__name__}) of {shapes or 'nothing'}|{config_digest}"


def _digest_tensors(module: Module) -> AsyncDigest:
    """Return the digest of the parameters, buffers and tensor attributes that affect a module's result.

    Replicas need not be equal between two snapshots, so each result must identify the parameters that produced it.

    The running statistics of normalization layers in training mode are excluded. They differ between ranks, but do not
    affect the result.
    """
    tensors: list[torch.Tensor | None] = [parameter for parameter in module.parameters() if not parameter.is_meta]
    for submodule in module.modules():
        is_training_norm = submodule.training and isinstance(submodule, torch.nn.modules.batchnorm._NormBase)
        if not is_training_norm:
            tensors += submodule._buffers.values()
    tensors += [leaf for _, leaf in _numeric_attributes(module) if torch.is_tensor(leaf)]
    return AsyncDigest(tensors)


def _numeric_attributes(module: Module) -> list[tuple[str, bool | float | torch.Tensor]]:
    """Return the float, bool and tensor attributes of a module and its descendants, including those in containers.

    Ranks on which these values differ are not compared.
    """
    values = []
    for submodule in module.modules():
        for name, value in sorted(vars(submodule).items()):
            if name != "training" and (not name.startswith("_") or isinstance(value, float)):
                leaves = pytree.tree_leaves(value)
                values += [(name, leaf) for leaf in leaves if isinstance(leaf, (bool, float, torch.Tensor))]
    return values

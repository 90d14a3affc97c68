"""Detect programs whose replicas differ by design, so that a mismatch is not reported as silent data corruption.

Replicas stay identical only if they all run the same steps, and if their parameters are modified only by an optimizer
with averaged gradients. A program can violate this and still keep its replicas equal for a long time. Without advance
evidence, its first mismatch would make a healthy run look corrupted.

``DivergenceDetector`` finds permanent causes, which disable the comparison of replicas. ``ChangeCounter`` counts
occasional causes, such as an evaluation with averaged weights. Replicas are still compared after such an event, but a
mismatch that appears with it is attributed to the program (``lmres.scout.corruption.program_changes``).
"""

import operator
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

import torch

from lmres.adapters.capture.program import walk_modules
from lmres.adapters.detectors.rewrites import RewriteCounter
from lmres.adapters.runtime import agent_link
from lmres.adapters.spi.registry import managed_modules
from lmres.scout.corruption.program_changes import RATES_MODULUS, ProgramChanges

OBSERVED_STEPS = 3
"""The number of initial steps whose forward passes are observed. Some modules initialize lazily in the first step."""
MAX_WATCHED_PARAMETERS = 1024
"""The maximum number of parameters whose version counters are read, which happens twice per step."""
_version = operator.attrgetter("_version")
_learning_rate = operator.methodcaller("get", "lr")


class ChangeCounter:
    """Counts writes to trained parameters outside of optimizer steps, and keeps a running hash of the learning rates.

    A write that also occurred in the previous step, such as clamping a temperature, is not counted again.

    Args:
        roots: A live view of the program's top-level modules. It is iterated again on each use.
    """

    def __init__(self, roots: Iterable[torch.nn.Module]) -> None:
        self._roots = roots
        self._totals = ProgramChanges()
        self._learning_rate_hash = 0
        self._updates = 0
        self.watched: list[torch.Tensor] | None = None
        """The parameters whose writes are counted, or None until ``watch`` is called for the current model."""
        self._versions: list[int] | None = None
        self._previously_written: set[int] = set()
        self._reductions = 0
        self._was_reduced = False
        self._rewrites = RewriteCounter()
        self._session = agent_link.current()

    def totals(self) -> ProgramChanges:
        """Return the counts so far, including writes since the last optimizer step. This may block on the GPU."""
        return self.deferred_totals()()

    def deferred_totals(self) -> Callable[[], ProgramChanges]:
        """Record the current counts without blocking, and return a function that retrieves them.

        The returned function waits for the GPU work that was queued up to this call.
        """
        totals = replace(
            self._totals_including(self._written_indices()), rates=self._learning_rate_hash, updates=self._updates
        )
        count_rewrites = self._rewrites.deferred_count()
        return lambda: replace(totals, rewrites=count_rewrites())

    def after_update(self, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool = False) -> None:
        """Record the parameter versions and learning rates. Call it after every optimizer step.

        If gradient reduction has stopped in a new step, that counts as a large write. When gradients are no longer
        averaged, for example because the program bypasses DDP, each rank updates its whole model independently.
        """
        with torch._C.DisableTorchFunction():
            self._versions = list(map(_version, self.watched or ()))
        self._rewrites.begin_gap()
        if isinstance(optimizer, torch.optim.Optimizer):
            # Rates that are tensors are left out, because reading them may wait for the GPU.
            rates = tuple(filter(float.__instancecheck__, map(_learning_rate, optimizer.param_groups)))
            self._learning_rate_hash = (self._learning_rate_hash + hash(rates)) % RATES_MODULUS
            self._updates += 1

        watch = self._session.watch if self._session is not None else None
        if is_new_step and watch is not None:
            is_reduced = watch.reductions != self._reductions
            if self._was_reduced and not is_reduced:
                totals = self._totals
                self._totals = replace(totals, writes=totals.writes + 1, large_writes=totals.large_writes + 1)
            self._reductions = watch.reductions
            self._was_reduced = is_reduced

    def compare_samples(self) -> None:
        """Count the writes that the samples from ``before_update`` show, so that samples do not pile up."""
        self._rewrites.compare_arrived()

    def before_update(self) -> None:
        """Count the parameter writes since the previous optimizer step. Call it before every optimizer step."""
        self._rewrites.end_gap()
        if self._versions is not None:
            with torch._C.DisableTorchFunction():
                is_unchanged = list(map(_version, self.watched or ())) == self._versions
            written = set() if is_unchanged else self._written_indices()
            if written:
                self._totals = self._totals_including(written)
            self._previously_written = written
            self._versions = None

    def drop_references(self) -> None:
        """Release the watched parameters after the program has created or dropped a model."""
        self._totals = self._totals_including(self._written_indices())
        self.watched = None
        self._rewrites.watch(())
        self._versions = None
        self._previously_written = set()

    def _written_indices(self) -> set[int]:
        """Return the indices of the watched parameters that have changed since the last update."""
        before = self._versions
        if before is None:
            return set()
        current = _version_counters(self.watched or ())
        if current == before:
            return set()
        return {index for index, (old, new) in enumerate(zip(before, current, strict=False)) if old != new}

    def _totals_including(self, written: set[int]) -> ProgramChanges:
        """Return the totals with the ``written`` parameters counted, except those also written in the previous step."""
        totals = self._totals
        newly_written = written - self._previously_written
        if newly_written:
            totals = replace(totals, writes=totals.writes + 1)
        if len(newly_written) > 1:
            totals = replace(totals, large_writes=totals.large_writes + 1)
        return totals

    def watch(self, optimizer: torch.optim.Optimizer) -> None:
        """Start watching the model parameters that ``optimizer`` updates directly.

        Other parameters are ignored, because a framework that optimizes copies writes the originals after every step.
        """
        optimized_ids = {id(tensor) for group in optimizer.param_groups for tensor in group["params"]}
        modules = (module for root in self._roots for _, module in walk_modules(root))
        parameters = (parameter for module in modules for parameter in module._parameters.values())
        optimized = {id(parameter): parameter for parameter in parameters if id(parameter) in optimized_ids}
        plain = [
            parameter
            for parameter in optimized.values()
            if type(parameter) is torch.nn.Parameter and not parameter.is_inference()
        ]

        stride = len(plain) // MAX_WATCHED_PARAMETERS + 1
        self.watched = plain[::stride]
        self._rewrites.watch(plain)


class DivergenceDetector:
    """Observes the program's models for permanent reasons why its replicas may differ.

    Args:
        roots: A live view of the program's top-level modules. It is iterated again on each use.
        on_detected: Called once, with the first reason found.

    Attributes:
        reason: Why replicas may differ. Empty while no reason is known.
        changes: Counts the program's occasional writes to its parameters.
    """

    def __init__(self, roots: Iterable[torch.nn.Module], on_detected: Callable[[str], None]) -> None:
        self.reason = ""
        self.changes = ChangeCounter(roots)
        self._roots = roots
        self._on_detected = on_detected
        self._steps_left = OBSERVED_STEPS
        self._versions: dict[str, int] | None = None
        self._always_written: set[str] | None = None

    @property
    def is_observing(self) -> bool:
        return self._steps_left > 0 and not self.reason

    def on_new_model(self) -> None:
        self.changes.drop_references()
        self._steps_left = OBSERVED_STEPS
        self._versions = None
        self._always_written = None

    def before_forward(self) -> None:
        """Record the parameter versions before a step's first forward pass. Call it only while ``is_observing``."""
        if self._versions is not None:  # the last step had no backward
            self._steps_left -= 1
        self._versions = self._read_versions()

    def before_backward(self, *, is_repeated: bool = False) -> None:
        """Check which parameters the forward pass modified. Call it only while ``is_observing``.

        A parameter that is modified in every observed step is a reason for replicas to differ.

        Args:
            is_repeated: Whether a CUDA graph repeats this forward pass in all later steps, unobserved.
        """
        before = self._versions
        if before is None:
            return

        self._versions = None
        self._steps_left = 0 if is_repeated else self._steps_left - 1
        written = {name for name, version in self._read_versions().items() if version != before.get(name, version)}
        if self._always_written is None:
            self._always_written = written
        else:
            self._always_written = self._always_written & written

        if self._steps_left == 0 and self._always_written:
            self._record_reason(f"its forward pass modifies the parameter {min(self._always_written)}")

    def check_frameworks(self) -> None:
        """Ask each model's frameworks whether they let replicas differ. Call it before replicas are compared."""
        for root in self._roots:
            for framework, module in managed_modules(root):
                self._record_reason(framework.why_replicas_differ(module))

    def _record_reason(self, reason: str) -> None:
        if reason and not self.reason:
            self.reason = reason
            self._on_detected(reason)

    def _read_versions(self) -> dict[str, int]:
        """Return the version counters of the plain parameters, by name.

        Sharded parameters are excluded, because gathering them also increments their counters.
        """
        parameters = {}
        for root in self._roots:
            for prefix, module in walk_modules(root):
                for name, parameter in module._parameters.items():
                    if type(parameter) is torch.nn.Parameter and not parameter.is_inference():
                        parameters[f"{prefix}{name}"] = parameter
        return dict(zip(parameters, _version_counters(list(parameters.values())), strict=True))


def _version_counters(tensors: Sequence[torch.Tensor]) -> list[int]:
    with torch._C.DisableTorchFunction():  # hide these reads from the program's TorchFunctionMode
        return list(map(_version, tensors))

"""Find evidence that the program itself lets its replicas differ, so that a difference is no sign of corruption.

Replicas are equal after each step only if all of them make the same steps, and if only the optimizer, whose gradients
are averaged, changes their parameters. A program that breaks this may keep its replicas equal for a long time, so
waiting for the first difference would take a healthy run for a corrupt one.

``DivergenceDetector`` finds lasting reasons, with which replicas are not compared at all. ``ChangeCounter`` counts occasions,
such as an evaluation with averaged weights. The replicas are still compared after those, but a difference that appears
then is the program's (``lmres.gemini.protocol.program_changes``).
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

import torch

from lmres.adapters.capture.program import walk_modules
from lmres.adapters.runtime import agent_link
from lmres.adapters.snapshots.rewrites import RewriteCounter
from lmres.adapters.spi.registry import managed_modules
from lmres.gemini.protocol.program_changes import RATES_MODULUS, ProgramChanges

OBSERVED_STEPS = 3
"""The forwards of a process's first steps are observed. Some modules initialize themselves in the very first one."""
MAX_WATCHED_PARAMETERS = 1024
"""The version counters of at most this many parameters are read twice in each step."""


class ChangeCounter:
    """Counts the program's writes to trained parameters outside of its optimizers, and sums up its learning rates.

    A write that the previous step has made too, such as clamping a temperature, is a habit and is not counted again.

    Args:
        roots: The program's outermost modules. It is read again each time, and follows the program.
    """

    def __init__(self, roots: Iterable[torch.nn.Module]) -> None:
        self._roots = roots
        self._totals = ProgramChanges()
        self._learning_rate_hash = 0
        self._updates = 0
        self._watched: list[torch.Tensor] | None = None
        self._versions: list[int] | None = None
        self._previously_written: set[int] = set()
        self._reductions = 0
        self._was_reduced = False
        self._rewrites = RewriteCounter()

    @property
    def has_parameters(self) -> bool:
        """Whether ``watch`` was called for the present model."""
        return self._watched is not None

    def totals(self) -> ProgramChanges:
        """Return the totals so far, including a write since the last update. This may wait for a GPU."""
        return self.deferred_totals()()

    def deferred_totals(self) -> Callable[[], ProgramChanges]:
        """Return a function that gives the totals as of now. It waits for the work that a GPU has queued by now."""
        totals = replace(
            self._totals_including(self._written_indices()), rates=self._learning_rate_hash, updates=self._updates
        )
        count_rewrites = self._rewrites.deferred_count()
        return lambda: replace(totals, rewrites=count_rewrites())

    def after_update(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Call this after each step of an optimizer."""
        self._versions = _version_counters(self._watched or ())
        self._rewrites.after_update()
        if isinstance(optimizer, torch.optim.Optimizer):
            rates = (group.get("lr") for group in optimizer.param_groups)
            plain_rates = tuple(rate for rate in rates if isinstance(rate, float))  # a tensor may be on a device
            self._learning_rate_hash = (self._learning_rate_hash + hash(plain_rates)) % RATES_MODULUS
            self._updates += 1

    def after_step(self) -> None:
        """Call this after each training step.

        If gradients are no longer averaged, as when the program bypasses DDP, each rank rewrites its whole model.
        """
        session = agent_link.current()
        if session is None or session.watch is None:  # collectives are not recorded
            return

        reductions = session.watch.reductions
        is_reduced = reductions != self._reductions
        if self._was_reduced and not is_reduced:
            totals = self._totals
            self._totals = replace(totals, writes=totals.writes + 1, large_writes=totals.large_writes + 1)
        self._reductions = reductions
        self._was_reduced = is_reduced

    def before_update(self) -> None:
        """Call this before each step of an optimizer."""
        self._rewrites.before_update()
        if self._versions is not None:
            written = self._written_indices()
            self._totals = self._totals_including(written)
            self._previously_written = written
            self._versions = None

    def drop_references(self) -> None:
        """Release the parameters, because the program has a new model or has dropped one."""
        self._totals = self._totals_including(self._written_indices())
        self._watched = None
        self._rewrites.watch(())
        self._versions = None
        self._previously_written = set()

    def _written_indices(self) -> set[int]:
        """Return the indices of the watched parameters that have changed since the last update."""
        before = self._versions
        if before is None:
            return set()
        current = _version_counters(self._watched or ())
        if current == before:
            return set()
        return {index for index, (old, new) in enumerate(zip(before, current, strict=False)) if old != new}

    def _totals_including(self, written: set[int]) -> ProgramChanges:
        totals = self._totals
        newly_written = written - self._previously_written
        if newly_written:
            totals = replace(totals, writes=totals.writes + 1)
        if len(newly_written) > 1:
            totals = replace(totals, large_writes=totals.large_writes + 1)
        return totals

    def watch(self, optimizer: torch.optim.Optimizer) -> None:
        """Choose the model's parameters that the optimizer updates itself. A framework whose optimizer has
        copies of them writes the originals after each step."""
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
        self._watched = plain[::stride]
        self._rewrites.watch(plain)


class DivergenceDetector:
    """Observes the program's models for reasons why its replicas may differ.

    Args:
        roots: The program's outermost modules. It is read again each time, and follows the program.
        on_found: Called once, with the reason.

    Attributes:
        reason: Why replicas may differ. Empty while no reason is known.
        changes: Counts what else the program does to its parameters.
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
        """Call this before the first forward of a step, while ``is_observing``."""
        if self._versions is not None:  # the last step had no backward
            self._steps_left -= 1
        self._versions = self._read_versions()

    def before_backward(self) -> None:
        """Call this before a backward, while ``is_observing``."""
        before = self._versions
        if before is None:
            return

        self._versions = None
        self._steps_left -= 1
        written = {name for name, version in self._read_versions().items() if version != before.get(name, version)}
        if self._always_written is None:
            self._always_written = written
        else:
            self._always_written = self._always_written & written

        if self._steps_left == 0 and self._always_written:
            self._record_reason(f"its forward pass modifies the parameter {min(self._always_written)}")

    def check_frameworks(self) -> None:
        """Ask the frameworks that wrap the models. Call this before a comparison."""
        for root in self._roots:
            for framework, module in managed_modules(root):
                self._record_reason(framework.why_replicas_differ(module))

    def _record_reason(self, reason: str) -> None:
        if reason and not self.reason:
            self.reason = reason
            self._on_detected(reason)

    def _read_versions(self) -> dict[str, int]:
        """Return the version counters of the parameters. Those of sharded ones also change when they are gathered."""
        parameters = {}
        for root in self._roots:
            for prefix, module in walk_modules(root):
                for name, parameter in module._parameters.items():
                    if type(parameter) is torch.nn.Parameter and not parameter.is_inference():
                        parameters[f"{prefix}{name}"] = parameter
        return dict(zip(parameters, _version_counters(list(parameters.values())), strict=True))


def _version_counters(tensors: Sequence[torch.Tensor]) -> list[int]:
    with torch._C.DisableTorchFunction():  # a function mode of the program must not see this
        return [tensor._version for tensor in tensors]

"""Find evidence that the program itself lets its replicas differ, so that a difference is no sign of corruption.

Replicas are equal after each step only if all of them make the same steps, and if only the optimizer, whose gradients
are averaged, changes their parameters. A program that breaks this may keep its replicas equal for a long time, so
waiting for the first difference would take a healthy run for a corrupt one.

``Divergence`` finds lasting reasons, with which replicas are not compared at all. ``ProgramWrites`` counts occasions on
which the program rewrites its model, such as an evaluation with averaged weights. The replicas are still compared then,
but a difference that first appears after such a write is the program's.
"""

import operator
from collections.abc import Callable, Iterable, Sequence

import torch

from lmres.adapters.capture.program import walk
from lmres.adapters.spi.registry import managed

OBSERVED_STEPS = 3
"""The forwards of a process's first steps are observed. Some modules initialize themselves in the very first one."""
MAX_WATCHED = 64
LEAST_WRITTEN = 2
"""Only a write to this many parameters counts. It is typical of a fault that a single tensor differs."""


class ProgramWrites:
    """Counts the steps before which the program has changed several trained parameters outside of its optimizers.

    It reads the version counters of some parameters, which torch raises with each in-place operation.

    Args:
        roots: The program's outermost modules. It is read again each time, and follows the program.
    """

    def __init__(self, roots: Iterable[torch.nn.Module]) -> None:
        self._roots = roots
        self._count = 0
        self._watched: list[torch.Tensor] | None = None
        self._versions: list[int] | None = None

    def forget(self) -> None:
        """Release the parameters, because the program has a new model or has dropped one."""
        self._count = self.count()
        self._watched = None
        self._versions = None

    @property
    def has_parameters(self) -> bool:
        """Whether ``watch`` was called for the present model."""
        return self._watched is not None

    def after_update(self) -> None:
        """Call this after each step of an optimizer."""
        self._versions = _versions(self._watched or ())

    def before_update(self) -> None:
        """Call this before each step of an optimizer."""
        self._count = self.count()
        self._versions = None

    def count(self) -> int:
        """Return the number of writes so far, including one since the last update."""
        before = self._versions
        if before is None:
            return self._count
        written = sum(map(operator.ne, before, _versions(self._watched or ())))
        return self._count + 1 if written >= LEAST_WRITTEN else self._count

    def watch(self, optimizer: torch.optim.Optimizer) -> None:
        """Choose some of the model's parameters that the optimizer updates itself. A framework whose optimizer has
        copies of them writes the originals after each step."""
        held = {id(tensor) for group in optimizer.param_groups for tensor in group["params"]}
        modules = (module for root in self._roots for _, module in walk(root))
        found = {id(each): each for module in modules for each in module._parameters.values() if id(each) in held}
        plain = [each for each in found.values() if type(each) is torch.nn.Parameter and not each.is_inference()]
        self._watched = plain[:: len(plain) // MAX_WATCHED + 1]


class Divergence:
    """Observes the program's models for reasons why its replicas may differ.

    Args:
        roots: The program's outermost modules. It is read again each time, and follows the program.
        on_found: Called once, with the reason.

    Attributes:
        reason: Why replicas may differ. Empty while no reason is known.
        writes: The program's writes to its parameters.
    """

    def __init__(self, roots: Iterable[torch.nn.Module], on_found: Callable[[str], None]) -> None:
        self.reason = ""
        self.writes = ProgramWrites(roots)
        self._roots = roots
        self._on_found = on_found
        self._steps_left = OBSERVED_STEPS
        self._versions: dict[str, int] | None = None
        self._always_written: set[str] | None = None

    @property
    def is_observing(self) -> bool:
        return self._steps_left > 0 and not self.reason

    def note_new_model(self) -> None:
        self.writes.forget()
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
        self._always_written = written if self._always_written is None else self._always_written & written
        if self._steps_left == 0 and self._always_written:
            self._found(f"its forward changes the parameter {min(self._always_written)}")

    def check_frameworks(self) -> None:
        """Ask the frameworks that wrap the models. Call this before a comparison."""
        for root in self._roots:
            for framework, module in managed(root):
                self._found(framework.why_replicas_differ(module))

    def _found(self, reason: str) -> None:
        if reason and not self.reason:
            self.reason = reason
            self._on_found(reason)

    def _read_versions(self) -> dict[str, int]:
        """Return the version counters of the parameters. Those of sharded ones also change when they are gathered."""
        parameters = {}
        for root in self._roots:
            for prefix, module in walk(root):
                for name, parameter in module._parameters.items():
                    if type(parameter) is torch.nn.Parameter and not parameter.is_inference():
                        parameters[f"{prefix}{name}"] = parameter
        return dict(zip(parameters, _versions(list(parameters.values())), strict=True))


def _versions(tensors: Sequence[torch.Tensor]) -> list[int]:
    with torch._C.DisableTorchFunction():  # a function mode of the program must not see this
        return [tensor._version for tensor in tensors]

"""Find evidence that the program itself lets its replicas differ, so that a difference is no sign of corruption.

Replicas are equal after each step only if all of them make the same steps, and if only the optimizer, whose gradients
are averaged, changes their parameters. A program that breaks this may keep its replicas equal for a long time, so
waiting for the first difference would take a healthy run for a corrupt one.
"""

from collections.abc import Callable, Sequence

import torch

from lmres.adapters.capture.program import walk
from lmres.adapters.spi.registry import managed

OBSERVED_STEPS = 3
"""The forwards of a process's first steps are observed. Some modules initialize themselves in the very first one."""


class Divergence:
    """Observes the program's models for reasons why its replicas may differ.

    Args:
        roots: The program's outermost modules. The sequence changes with them.
        on_found: Called once, with the reason.

    Attributes:
        reason: Why replicas may differ. Empty while no reason is known.
    """

    def __init__(self, roots: Sequence[torch.nn.Module], on_found: Callable[[str], None]) -> None:
        self.reason = ""
        self._roots = roots
        self._on_found = on_found
        self._steps_left = OBSERVED_STEPS
        self._versions: dict[str, int] | None = None
        self._always_written: set[str] | None = None

    @property
    def is_observing(self) -> bool:
        return self._steps_left > 0 and not self.reason

    def note_new_model(self) -> None:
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
        versions = {}
        for root in self._roots:
            for prefix, module in walk(root):
                for name, parameter in module._parameters.items():
                    if type(parameter) is torch.nn.Parameter and not parameter.is_inference():
                        versions[f"{prefix}{name}"] = parameter._version
        return versions

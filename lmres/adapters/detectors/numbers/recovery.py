"""Give a program that causes NaN time to recover by itself (``recovery.on_nonfinite: auto``).

If NaN recurs when the steps are repeated, the program or its data is the cause. From then on, damage is reported and
training continues. The worker exits only if the model is still damaged after ``recovery.nonfinite_timeout_s``, or when
the program ends without having handled the NaN. The planner then ends the run, or repeats the steps if they have not
been repeated yet.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch.utils import _pytree as pytree

from lmres.adapters.detectors.numbers.inspection import count_nonfinite
from lmres.adapters.runtime.reporter import Reporter
from lmres.link.messages import NotFinite, NumericalFault, NumericalFaultDetected
from lmres.link.settings import ResumeSettings


@dataclass(slots=True)
class _Episode:
    """A period in which the program continues to train with a damaged model.

    Attributes:
        damage: The fault that started the period.
        parameter: The local values of one damaged parameter. They show whether the program has recovered, even if it
            has dropped its model by the time the interpreter exits.
        nonfinite_count: The initial number of non-finite elements in ``parameter``.
        has_saved_nan: Whether the program has saved tensors with NaN in this period.
        has_saved_finite: Whether it has saved tensors without NaN.
    """

    damage: NumericalFaultDetected
    parameter: torch.Tensor | None
    nonfinite_count: int
    start_s: float = field(default_factory=time.monotonic)
    has_saved_nan: bool = False
    has_saved_finite: bool = False


class SelfRecovery:
    """Tracks the period in which the program is allowed to repair a damaged model itself."""

    def __init__(self, settings: ResumeSettings, reporter: Reporter) -> None:
        self._settings = settings
        self._reporter = reporter
        self._program_causes_nan = settings.program_causes_nonfinite
        self._episode: _Episode | None = None

    @property
    def is_pending(self) -> bool:
        """Whether the model is damaged and lmres is waiting for the program to repair it."""
        return self._episode is not None

    @property
    def has_timed_out(self) -> bool:
        episode = self._episode
        return episode is not None and time.monotonic() - episode.start_s > self._settings.nonfinite_timeout_s

    @property
    def has_saved_nan(self) -> bool:
        return self._episode is not None and self._episode.has_saved_nan

    @property
    def is_still_damaged(self) -> bool:
        """Whether the tracked parameter has at least as many non-finite elements as when the damage was found."""
        episode = self._episode
        if episode is None or episode.parameter is None:
            return False
        return count_nonfinite(episode.parameter) >= episode.nonfinite_count

    def record_save(self, contents: Sequence[object]) -> None:
        """Record whether the arguments of a call that saves a checkpoint contain NaN. Scalars are not weights."""
        episode = self._episode
        if episode is None:
            return
        leaves = pytree.tree_leaves(list(contents))
        leaves += [each for leaf in leaves if isinstance(leaf, torch.nn.Module) for each in leaf.parameters()]
        tensors = [getattr(leaf, "_local_tensor", leaf) for leaf in leaves if isinstance(leaf, torch.Tensor)]
        weights = [each for each in tensors if each.dim() and each.is_floating_point() and not each.is_meta]
        if any(bool(each.isnan().any()) for each in weights):
            episode.has_saved_nan = True
        elif weights:
            episode.has_saved_finite = True

    def is_handled(self, *, has_stopped_early: bool) -> bool:
        """Return whether a program that exits has dealt with the NaN: it has stopped or saved other weights instead."""
        episode = self._episode
        return episode is not None and not episode.has_saved_nan and (has_stopped_early or episode.has_saved_finite)

    def should_defer_to_program(self, fault: NumericalFault) -> bool:
        """Return whether training should continue despite ``fault``, instead of rolling back to repeat the steps."""
        is_proved = self._has_recurred(fault) and not self._settings.retries_nonfinite
        return self._settings.on_nonfinite == "auto" and (self._program_causes_nan or is_proved)

    def expect_nan(self) -> None:
        """Record that the program is known to cause NaN, although no steps were repeated to show it."""
        self._program_causes_nan = True

    def begin(self, damage: NumericalFaultDetected, parameter: torch.Tensor | None, nonfinite_count: int) -> None:
        """Report the damage to the agent and start the recovery timeout.

        Args:
            damage: The detected fault.
            parameter: The local values of a damaged parameter, or None if the damaged tensor is not a parameter.
            nonfinite_count: The number of non-finite elements in the damaged tensor.
        """
        if self._has_recurred(damage.trouble):
            diagnosis = "It recurred when the steps were repeated, so the data or the program is the likely cause"
        else:
            diagnosis = "The data or the program caused non-finite values before"
        self._program_causes_nan = True
        self._episode = _Episode(damage, parameter, nonfinite_count)

        consequence = (
            "Training continues, because the program may recover by itself. It must do so before it ends and within"
            f" {self._settings.nonfinite_timeout_s:g} s (recovery.nonfinite_timeout_s)"
        )
        self._reporter.send(_program_fault(damage, f". {diagnosis}. {consequence}", waits=False))
        self._reporter.send(NotFinite(damage.trouble.step, may_recover=True))

    def end(self) -> None:
        """End the recovery period because the model is intact again."""
        self._episode = None

    def release_parameter(self) -> None:
        """Release the damaged parameter after the program has created a new model."""
        if self._episode is not None:
            self._episode.parameter = None

    def give_up(self, when: str) -> NumericalFaultDetected:
        """End the recovery period and return the fault with which the worker exits.

        Args:
            when: A phrase that completes the message "the model is still not finite".
        """
        assert self._episode is not None
        damage = self._episode.damage
        self._episode = None
        return _program_fault(damage, f", and the model is still not finite {when}", waits=True)

    def _has_recurred(self, fault: NumericalFault) -> bool:
        """Return whether ``fault`` overlaps the earlier fault whose steps this process repeats."""
        settings = self._settings
        return settings.reruns_numerical_fault and fault.overlaps(settings.careful_since, settings.careful_until)


def _program_fault(damage: NumericalFaultDetected, detail_suffix: str, *, waits: bool) -> NumericalFaultDetected:
    """Return a copy of a fault report that is attributed to the program and has an extended message."""
    fault = NumericalFault(
        kind="nonfinite", since=damage.trouble.since, step=damage.trouble.step, is_left_to_program=True
    )
    return NumericalFaultDetected(fault, damage.detail + detail_suffix, damage.ranks, waits)

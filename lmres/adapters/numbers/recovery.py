"""Give a program that causes NaN the time to recover by itself (``recovery.on_nonfinite: auto``).

The program is known to cause NaN once a repeat of the steps has given it again. From then on, damage is reported and
training goes on. The worker stops only if the model is still damaged after ``recovery.nonfinite_timeout_s``, or when
the program ends. The planner then ends the run, or repeats the steps if they have not been repeated yet.
"""

import time
from dataclasses import dataclass, field

import torch

from lmres.adapters.numbers.inspection import count_nonfinite
from lmres.adapters.runtime.reporter import Reporter
from lmres.link.messages import NotFinite, NumericalFault, NumericalFaultDetected
from lmres.link.settings import ResumeSettings


@dataclass(slots=True)
class _Episode:
    """Damage with which the program trains on.

    ``parameter`` has the values of one damaged parameter, of which ``count`` were not finite. They show whether the
    program has recovered, even if it has dropped its model by the time the interpreter exits.
    """

    damage: NumericalFaultDetected
    parameter: torch.Tensor | None
    nonfinite_count: int
    start_s: float = field(default_factory=time.monotonic)


class SelfRecovery:
    """Tracks the time in which the program trains on with a damaged model."""

    def __init__(self, settings: ResumeSettings, reporter: Reporter) -> None:
        self._settings = settings
        self._reporter = reporter
        self._program_causes_nan = settings.program_causes_nonfinite
        self._episode: _Episode | None = None

    @property
    def is_pending(self) -> bool:
        """Whether the model is damaged, and the program has been left to repair it."""
        return self._episode is not None

    @property
    def has_timed_out(self) -> bool:
        episode = self._episode
        return episode is not None and time.monotonic() - episode.start_s > self._settings.nonfinite_timeout_s

    @property
    def is_still_damaged(self) -> bool:
        """Whether the parameter that showed the damage is still as it was."""
        episode = self._episode
        if episode is None or episode.parameter is None:
            return False
        return count_nonfinite(episode.parameter) >= episode.nonfinite_count

    def should_defer_to_program(self, fault: NumericalFault) -> bool:
        """Return whether training goes on with this damage, without a repeat of the steps."""
        return self._settings.on_nonfinite == "auto" and (self._program_causes_nan or self._has_recurred(fault))

    def expect_nan(self) -> None:
        """Note other evidence that the program causes NaN."""
        self._program_causes_nan = True

    def begin(self, damage: NumericalFaultDetected, parameter: torch.Tensor | None, nonfinite_count: int) -> None:
        """Report the damage, and start the timeout. For ``parameter`` and ``count``, see ``_Episode``."""
        if self._has_recurred(damage.trouble):
            diagnosis = "It recurred when the steps were repeated, so the data or the program is the cause"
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
        """Note that the model is sound again."""
        self._episode = None

    def release_parameter(self) -> None:
        """Release the damaged parameter, because the program has made a new model."""
        if self._episode is not None:
            self._episode.parameter = None

    def give_up(self, when: str) -> NumericalFaultDetected:
        """End the wait, and return the report with which the worker stops. ``when`` completes its sentence."""
        assert self._episode is not None
        damage = self._episode.damage
        self._episode = None
        return _program_fault(damage, f", and the model is still not finite {when}", waits=True)

    def _has_recurred(self, fault: NumericalFault) -> bool:
        settings = self._settings
        return settings.reruns_numerical_fault and fault.overlaps(settings.careful_since, settings.careful_until)


def _program_fault(damage: NumericalFaultDetected, detail_suffix: str, *, waits: bool) -> NumericalFaultDetected:
    trouble = NumericalFault(
        kind="nonfinite", since=damage.trouble.since, step=damage.trouble.step, is_left_to_program=True
    )
    return NumericalFaultDetected(trouble, damage.detail + detail_suffix, damage.ranks, waits)

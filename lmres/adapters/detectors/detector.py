"""The base class of a detector that runs in a worker. See "Add a detector in the worker" in ``CONTRIBUTING.md``."""

import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from lmres.adapters.detectors.divergence import DivergenceDetector
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Guard
from lmres.adapters.steps.listeners import StepListener
from lmres.link.messages import FaultDetected
from lmres.link.settings import ResumeSettings
from lmres.scout.failures import FailureClass

if TYPE_CHECKING:
    from lmres.policy.schema import Detection


@dataclass(frozen=True, kw_only=True)
class DetectorContext:
    """What the detectors of a worker share.

    Attributes:
        engine: Has the number of completed steps, and the program's models and optimizers.
        guard: Runs work so that its errors do not reach the program.
        reporter: Sends messages to the agent.
        settings: The worker's settings.
        divergence: Knows whether this rank's state can be compared with its replicas.
    """

    engine: StepEngine
    guard: Guard
    reporter: Reporter
    settings: ResumeSettings
    divergence: DivergenceDetector

    @functools.cached_property
    def policy(self) -> "Detection":
        """The policy's section ``detection``. Its module is imported here, because most workers never need it."""
        from lmres.policy.schema import Detection

        return msgspec.convert(self.settings.detection, Detection)


class Detector(StepListener):
    """A listener of the program's steps that looks for a fault."""

    def __init__(self, context: DetectorContext) -> None:
        self.context = context

    def is_enabled(self) -> bool:
        """Return whether the detector runs in this worker. It is asked once, before the program starts."""
        return self.context.settings.detection_enabled

    def report_fault(self, failure_class: FailureClass, detail: str, *, wants_replacement: bool = False) -> None:
        """Report a fault of this rank after the current step. The worker continues until a plan stops it.

        Args:
            failure_class: The class of the fault, as events and ``lmres status`` name it.
            detail: What was found, for the user.
            wants_replacement: Whether a standby should take over this node, unless ``detection.action`` is ``report``.
        """
        self.context.reporter.send(FaultDetected(failure_class, detail, self.context.engine.steps, wants_replacement))

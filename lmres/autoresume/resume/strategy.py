"""Choose how an attempt resumes, and remember a choice that has worked.

The choice is stored in ``learned``, so it reaches a standby and the next job with the snapshots. It is tried first as
long as the command line is the same. If it fails there, the next attempt does without it.
"""

from dataclasses import asdict, dataclass
from typing import Any

from lmres.adapters.verification.step_hashes import RetryHints
from lmres.autoresume.program.outputs.places import command_digest
from lmres.link.settings import ResumeSettings

STRATEGY_KEY = "the resume strategy that has worked"


@dataclass(frozen=True, kw_only=True)
class Strategy:
    """The choices of one attempt. The defaults are those of a first attempt.

    Attributes:
        is_cautious: Whether loops match regardless of their callers, and a user checkpoint is read at once.
        writes_objects_early: Whether objects are also written at outer loop heads.
        hides_checkpoints: Whether the setup runs without seeing the checkpoints that the loop has saved.
        refused_folder: A digest of another folder that is hidden, because the setup has refused to find it. Or 0.
    """

    is_cautious: bool = False
    writes_objects_early: bool = True
    hides_checkpoints: bool = False
    refused_folder: int = 0

    def remember(self, learned: dict[str, Any]) -> None:
        if self != Strategy():
            learned[STRATEGY_KEY] = [command_digest(), asdict(self)]


def choose_strategy(settings: ResumeSettings, hints: RetryHints, learned: dict[str, Any]) -> Strategy:
    """Return the strategy for this attempt, and record in ``hints`` what the next attempt must know about it."""
    digest, fields = learned.pop(STRATEGY_KEY, (None, {}))
    known = Strategy(**fields) if digest == command_digest() and not settings.is_update else Strategy()

    # After a failed setup, the checkpoints stay hidden until a resume succeeds, or until the setup fails that way too.
    hides = hints.previous.get("hides", known.hides_checkpoints or None)
    if settings.has_set_up_failed and not settings.follows_rejected_update:
        hides = hides is None
        hints.record(hides=hides)
    refused_folder = (known.refused_folder or hints.previous.get("refused", 0)) if hides else 0

    is_cautious = known.is_cautious
    writes_objects_early = known.writes_objects_early
    if settings.failures:
        is_cautious = settings.failures > 1 or not known.is_cautious or settings.hides_own_checkpoints
        writes_objects_early = not is_cautious or settings.hides_own_checkpoints
    return Strategy(
        is_cautious=is_cautious,
        writes_objects_early=writes_objects_early,
        hides_checkpoints=bool(hides) or settings.hides_own_checkpoints,
        refused_folder=refused_folder,
    )

"""Choose how an attempt resumes, and remember a choice that has worked.

The choice is stored in ``learned``, so it reaches a standby and the next job with the snapshots. It is tried first as
long as the command line is the same. If it fails there, the next attempt does without it.
"""

from dataclasses import asdict, dataclass
from typing import Any

from lmres.adapters.verification.step_hashes import RetryHints
from lmres.autoresume.program.outputs.places import command_digest, is_same_command
from lmres.autoresume.program.outputs.setup_paths import RECORD_KEY
from lmres.link.settings import ResumeSettings

STRATEGY_KEY = "the resume strategy that has worked"


@dataclass(frozen=True, kw_only=True)
class Strategy:
    """The choices of one attempt. The defaults are those of a first attempt.

    Attributes:
        is_cautious: Whether loops match regardless of their callers, and a user checkpoint is read at once.
        writes_objects_early: Whether objects are also written at outer loop heads.
        hides_leftovers: Whether the setup finds the disk as the first setup did.
        hides_checkpoints: Whether the setup runs without seeing the checkpoints that the loop has saved.
        refused_folder: The key of another folder that is hidden with them, because the setup may have refused it.
    """

    is_cautious: bool = False
    writes_objects_early: bool = True
    hides_leftovers: bool = False
    hides_checkpoints: bool = False
    refused_folder: str = ""

    @property
    def sees_leftovers(self) -> bool:
        return not (self.hides_leftovers or self.hides_checkpoints)

    def remember(self, learned: dict[str, Any]) -> None:
        if self != Strategy():
            learned[STRATEGY_KEY] = [command_digest(), asdict(self)]


def choose_strategy(settings: ResumeSettings, hints: RetryHints, learned: dict[str, Any]) -> Strategy:
    """Return the strategy for this attempt, and record in ``hints`` what the next attempt must know about it."""
    digest, fields = learned.pop(STRATEGY_KEY, (None, {}))
    known = Strategy(**fields) if digest == command_digest() and not settings.is_update else Strategy()

    hidden = _choose_hidden(settings, hints, learned, known)
    refused_folder = hints.previous.get("refused") or known.refused_folder

    is_cautious = known.is_cautious
    writes_objects_early = known.writes_objects_early
    if settings.failures > 1 or (settings.failures and hidden != "leftovers"):  # else only the setup has failed
        is_cautious = settings.failures > 1 or not known.is_cautious or settings.hides_own_checkpoints
        writes_objects_early = not is_cautious or settings.hides_own_checkpoints
    return Strategy(
        is_cautious=is_cautious,
        writes_objects_early=writes_objects_early,
        hides_leftovers=hidden == "leftovers",
        hides_checkpoints=hidden == "checkpoints" or (not hidden and settings.hides_own_checkpoints),
        refused_folder=refused_folder if hidden == "checkpoints" else "",
    )


def _choose_hidden(settings: ResumeSettings, hints: RetryHints, learned: dict[str, Any], known: Strategy) -> str:
    """Return what the setup does not see. Each failed setup moves on: nothing, all leftovers, only the checkpoints."""
    choices = ["", "checkpoints"]
    if learned.get(RECORD_KEY) and continues_run(settings, learned):
        choices.insert(1, "leftovers")

    remembered = "checkpoints" if known.hides_checkpoints else ""
    hidden = hints.previous.get("hides", "leftovers" if known.hides_leftovers else remembered)
    index = choices.index(hidden) if hidden in choices else 0
    has_failed = settings.has_set_up_failed or (settings.failures and hints.previous.get("in_setup"))
    if has_failed and not settings.follows_rejected_update:
        index = (index + 1) % len(choices)
    hints.record(hides=choices[index], in_setup=True)
    return choices[index]


def continues_run(settings: ResumeSettings, learned: dict[str, Any]) -> bool:
    """Return whether the output on the disk is this job's own. Any other job must be able to refuse it."""
    return not settings.is_new_job or (is_same_command(learned) and not settings.is_finished)

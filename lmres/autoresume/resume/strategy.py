"""Choose how an attempt resumes, and remember a choice that has worked.

The choice is stored in the notes, so it reaches a standby and the next job with the snapshots. It is tried first as
long as the command line is the same. If it fails there, the next attempt does without it.
"""

from lmres.adapters.schema.notes import KnownStrategy, Notes, Strategy
from lmres.adapters.verification.step_hashes import RetryHints
from lmres.autoresume.program.outputs.places import command_digest, is_same_command
from lmres.link.settings import ResumeSettings


def remember_strategy(strategy: Strategy, notes: Notes) -> None:
    if strategy != Strategy():
        notes.known_strategy = KnownStrategy(command_digest(), strategy)


def choose_strategy(settings: ResumeSettings, hints: RetryHints, notes: Notes) -> Strategy:
    """Return the strategy for this attempt, and record in ``hints`` what the next attempt must know about it."""
    digest, known = notes.known_strategy or (None, Strategy())
    notes.known_strategy = None
    if digest != command_digest() or settings.is_update:
        known = Strategy()

    hidden = _choose_hidden(settings, hints, notes, known)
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


def _choose_hidden(settings: ResumeSettings, hints: RetryHints, notes: Notes, known: Strategy) -> str:
    """Return what the setup does not see. Each failed setup moves on: nothing, all leftovers, only the checkpoints."""
    choices = ["", "checkpoints"]
    if notes.setup_record and continues_run(settings, notes):
        choices.insert(1, "leftovers")

    remembered = "checkpoints" if known.hides_checkpoints else ""
    hidden = hints.previous.get("hides", "leftovers" if known.hides_leftovers else remembered)
    index = choices.index(hidden) if hidden in choices else 0
    has_failed = settings.has_set_up_failed or (settings.failures and hints.previous.get("in_setup"))
    if has_failed and not settings.follows_rejected_update:
        index = (index + 1) % len(choices)
    hints.record(hides=choices[index], in_setup=True)
    return choices[index]


def continues_run(settings: ResumeSettings, notes: Notes) -> bool:
    """Return whether the output on the disk is this job's own. Any other job must be able to refuse it."""
    return not settings.is_new_job or (is_same_command(notes) and not settings.is_finished)

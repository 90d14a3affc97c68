"""The attempts of a resume, and which one follows each kind of failure.

``ATTEMPTS`` declares them for failures of the setup and of the resume alike. A worker finds its attempt in three steps:

1. It begins with the attempt that worked last time, if the command line is the same, and otherwise with ``plain``. That
   name is stored in the notes, so it reaches a standby and the next job.
2. It follows ``after.setup`` for each setup that has failed on this host. The retry hints record the result.
3. If a resume has failed too, it follows one more entry of ``after``. The agent reports these failures, so all ranks
   and a standby that takes over know of them.

The planner limits the number of attempts, and decides whether the last one seeks (``planner.fallback``).
"""

from collections.abc import Mapping
from typing import Literal, NamedTuple

from lmres.adapters.schema.notes import AttemptName, KnownStrategy, Notes
from lmres.adapters.snapshots.outputs import command_digest
from lmres.adapters.verification.retry_hints import RetryHints
from lmres.autoresume.program.outputs.places import is_same_command
from lmres.link.settings import ResumeSettings


class Fallbacks(NamedTuple):
    """The attempts that follow one attempt.

    Attributes:
        setup: After its setup has failed.
        resume: After the first failed resume.
        last: After the second one.
        checkpoint: After a failed resume that blames the user checkpoint that the setup has loaded.
    """

    setup: AttemptName
    resume: AttemptName
    last: AttemptName
    checkpoint: AttemptName


class Strategy(NamedTuple):
    """How one attempt proceeds, and which attempt follows it.

    Attributes:
        hides: What the setup does not find: all that the run has left on the disk, or the loop's checkpoints.
        seeking: ``strict`` matches a loop by the calls that lead to it, and defers the reading of a user checkpoint.
            ``loose`` does neither. ``cautious`` also writes no objects before the restore point.
        after: The next attempt, by the kind of failure.
    """

    hides: Literal["nothing", "leftovers", "checkpoints"]
    seeking: Literal["strict", "loose", "cautious"]
    after: Fallbacks

    @property
    def writes_objects_early(self) -> bool:
        """Whether objects are also written at outer loop heads."""
        return self.seeking != "cautious"


ATTEMPTS: Mapping[AttemptName, Strategy] = {
    "plain": Strategy("nothing", "strict", Fallbacks("clean", "cautious", "cautious", "unsaved_loose")),
    "loose": Strategy("nothing", "loose", Fallbacks("clean_loose", "plain", "cautious", "unsaved_loose")),
    "cautious": Strategy("nothing", "cautious", Fallbacks("clean_cautious", "plain", "cautious", "unsaved_loose")),
    "clean": Strategy("leftovers", "strict", Fallbacks("unsaved", "clean", "clean_cautious", "clean_loose")),
    "clean_loose": Strategy(
        "leftovers", "loose", Fallbacks("unsaved_loose", "clean_loose", "clean_cautious", "clean_loose")
    ),
    "clean_cautious": Strategy(
        "leftovers", "cautious", Fallbacks("unsaved_cautious", "clean_cautious", "clean_cautious", "clean_loose")
    ),
    "unsaved": Strategy(
        "checkpoints", "strict", Fallbacks("plain", "unsaved_cautious", "unsaved_cautious", "unsaved_loose")
    ),
    "unsaved_loose": Strategy(
        "checkpoints", "loose", Fallbacks("loose", "unsaved", "unsaved_cautious", "unsaved_loose")
    ),
    "unsaved_cautious": Strategy(
        "checkpoints", "cautious", Fallbacks("cautious", "unsaved", "unsaved_cautious", "unsaved_loose")
    ),
}
"""A ``clean`` setup finds the disk as the first one did, and an ``unsaved`` one as if the loop had saved nothing."""


class Choice(NamedTuple):
    """The attempt that this worker makes.

    Attributes:
        name: Its row in ``ATTEMPTS``.
        refused_folder: The key of a folder that is hidden with the checkpoints, because a setup may have refused it.
    """

    name: AttemptName
    refused_folder: str = ""

    @property
    def strategy(self) -> Strategy:
        return ATTEMPTS[self.name]

    def remember(self, notes: Notes) -> None:
        """Make the next recovery begin with this attempt, which has worked."""
        notes.known_strategy = KnownStrategy(command_digest(), self.name, self.refused_folder)


def choose_attempt(settings: ResumeSettings, hints: RetryHints, notes: Notes) -> Choice:
    """Return this worker's attempt, and record in ``hints`` that its setup begins."""
    record = hints.previous
    first = _first_choice(settings, notes)
    name = record.after_failed_setups or first.name
    knows_leftovers = bool(notes.setup_record) and continues_run(settings, notes)
    if ATTEMPTS[name].hides == "leftovers" and not knows_leftovers:
        name = _after_setup(_after_setup(name))  # the same attempt, but with nothing hidden

    has_setup_failed = settings.has_set_up_failed or (settings.failures and record.in_setup)
    if has_setup_failed and not settings.follows_rejected_update:
        name = _after_setup(name)
        if ATTEMPTS[name].hides == "leftovers" and not knows_leftovers:
            name = _after_setup(name)
        hints.record(after_failed_setups=name)
    hints.record(in_setup=True)

    refused_folder = ""
    if ATTEMPTS[name].hides == "checkpoints":
        refused_folder = record.refused_folder or first.refused_folder
    return Choice(_after_failed_resumes(name, settings), refused_folder)


def continues_run(settings: ResumeSettings, notes: Notes) -> bool:
    """Return whether the output on the disk is this job's own. Any other job must be able to refuse it."""
    return not settings.is_new_job or (is_same_command(notes) and not settings.is_finished)


def _first_choice(settings: ResumeSettings, notes: Notes) -> Choice:
    known = notes.known_strategy
    if known is None or known.command_digest != command_digest() or settings.is_update:
        return Choice("plain")
    return Choice(known.attempt, known.refused_folder)


def _after_setup(name: AttemptName) -> AttemptName:
    return ATTEMPTS[name].after.setup


def _after_failed_resumes(name: AttemptName, settings: ResumeSettings) -> AttemptName:
    strategy = ATTEMPTS[name]
    # A setup that refuses its leftovers and exits with 0 counts as a failed resume, so one failure says nothing.
    is_setup_suspect = strategy.hides == "leftovers" and not settings.is_last_attempt
    if settings.hides_own_checkpoints and not is_setup_suspect:
        return strategy.after.checkpoint
    if settings.is_last_attempt:
        return strategy.after.last
    return strategy.after.resume if settings.failures else name

"""Which attempt a worker makes after each sequence of failures."""

from typing import get_args

import msgspec
import pytest

from lmres.adapters.schema.notes import AttemptName, KnownStrategy, Notes
from lmres.adapters.verification.retry_hints import RetryHints
from lmres.adapters.verification.step_hashes import RETRY_HINTS_BYTES
from lmres.autoresume.program.outputs.places import command_digest
from lmres.autoresume.resume.strategy import ATTEMPTS, Choice, choose_attempt
from lmres.link.settings import ResumeSettings
from lmres.migrations.notes import upgrade_notes


class Host:
    """Starts workers that all restore one snapshot, and share the memory of one vault."""

    def __init__(self, known=None, setup_record="missing out\n"):
        self.notes = Notes(known_strategy=known, setup_record=setup_record)
        self.memory = memoryview(bytearray(RETRY_HINTS_BYTES))
        self.hints = None

    def start(self, **settings):
        required = {"vault": "", "run_id": "run", "generation": 1, "resume": "auto", "resume_step": 5}
        required |= {"interval_steps": 1, "overhead_budget": 0.01, "topology": ""}
        self.hints = RetryHints(self.memory)
        return choose_attempt(ResumeSettings(**required, **settings), self.hints, self.notes)

    def attempts(self, failures):
        """Return the names of the first attempt, and of those after each failure."""
        names = [self.start().name]
        count = 0
        for failure in failures.split():
            if failure not in ("setup_raises", "setup_exits"):
                self.hints.record(in_setup=False)
            if failure not in ("setup_raises", "kill"):
                count += 1
            choice = self.start(
                failures=count,
                has_set_up_failed=failure == "setup_raises",
                hides_own_checkpoints=failure == "checkpoint",
            )
            names.append(choice.name)
        return " ".join(names)


def known(name, refused_folder=""):
    return KnownStrategy(command_digest(), name, refused_folder)


def test_the_table_has_every_attempt_that_can_be_stored():
    assert set(ATTEMPTS) == set(get_args(AttemptName))


@pytest.mark.parametrize(
    ("failures", "attempts"),
    [
        ("resume resume", "plain cautious cautious"),
        ("resume kill", "plain cautious cautious"),
        ("checkpoint resume", "plain unsaved_loose cautious"),
        ("setup_raises setup_raises setup_raises", "plain clean unsaved plain"),
        ("setup_exits setup_exits", "plain clean unsaved_cautious"),
        ("setup_raises kill", "plain clean clean"),
        ("setup_raises resume resume", "plain clean clean clean_cautious"),
    ],
)
def test_each_failure_leads_to_its_attempt(failures, attempts):
    assert Host().attempts(failures) == attempts


def test_leftovers_are_not_hidden_without_a_record_of_the_first_setup():
    assert Host(setup_record="").attempts("setup_raises") == "plain unsaved"
    assert Host(known("clean_cautious"), setup_record="").attempts("") == "cautious"


def test_an_attempt_that_has_worked_comes_first_and_is_dropped_if_it_fails():
    host = Host()
    Choice("cautious").remember(host.notes)
    assert host.attempts("resume resume") == "cautious plain cautious"


def test_another_command_and_an_update_begin_with_the_plain_attempt():
    assert Host(KnownStrategy(command_digest() + 1, "cautious")).start().name == "plain"
    assert Host(known("cautious")).start(trial_until_step=9).name == "plain"


def test_a_standby_knows_of_the_failed_resumes():
    assert Host().start(failures=1).name == "cautious"


def test_the_refused_folder_is_hidden_only_with_the_checkpoints():
    host = Host()
    host.start()
    host.hints.record(refused_folder="out")
    assert host.start(has_set_up_failed=True) == Choice("clean")
    assert host.start(has_set_up_failed=True) == Choice("unsaved", "out")
    assert Host(known("unsaved", "out")).start() == Choice("unsaved", "out")


@pytest.mark.parametrize("name", ATTEMPTS)
def test_a_strategy_that_was_stored_as_flags_becomes_the_attempt_with_these_options(name):
    strategy = ATTEMPTS[name]
    flags = {
        "is_cautious": strategy.seeking != "strict",
        "writes_objects_early": strategy.seeking != "cautious",
        "hides_leftovers": strategy.hides == "leftovers",
        "hides_checkpoints": strategy.hides == "checkpoints",
        "refused_folder": "out",
    }
    metadata = {"learned": {"the resume strategy that has worked": [7, flags]}}
    upgrade_notes(metadata, 15)
    notes = msgspec.convert(metadata["notes"], Notes)
    assert notes.known_strategy == KnownStrategy(7, name, "out")

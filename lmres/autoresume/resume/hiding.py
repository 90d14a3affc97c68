"""Hide from a restarted setup what the attempt's strategy says, and record what that setup finds on the disk."""

import contextlib
import os
import posix
import stat
from collections.abc import Callable
from pathlib import Path

from lmres.adapters.interpose import patches, table
from lmres.adapters.schema.notes import Notes
from lmres.adapters.snapshots.outputs import OutputKeeper
from lmres.adapters.spi.engine import Memory
from lmres.adapters.verification import ranks
from lmres.adapters.verification.retry_hints import RetryHints
from lmres.autoresume.program.outputs import path_calls, places, setup_paths
from lmres.autoresume.program.outputs.hidden_checkpoints import LoopCheckpoints
from lmres.autoresume.program.outputs.hider import hide
from lmres.autoresume.program.outputs.leftovers import Leftovers
from lmres.autoresume.program.outputs.setup_paths import SetupRecord, SetupRecorder
from lmres.autoresume.resume.attempt import ResumeAttempt
from lmres.autoresume.resume.strategy import Choice, continues_run
from lmres.link.settings import ResumeSettings
from lmres.system.file_clock import times_of
from lmres.system.log_output import write_log_line

MAX_UNTRAINED_S = 600
"""A run that has lasted longer may have trained, although lmres has seen no step of it."""
_FIRST_SETUP = "with the files and the shared memory that its first start found"


def prepare_start(recorder: SetupRecorder, settings: ResumeSettings) -> None:
    """Prepare a setup that restores no snapshot.

    Leftovers are hidden only if the run has no step to lose. Otherwise they may be the user checkpoints that it needs.
    """
    journal = setup_paths.journal_path(settings.job_began_s)
    record = SetupRecord(setup_paths.read_journal(journal))
    has_trained = settings.steps_made or settings.reached_step or settings.run_s > MAX_UNTRAINED_S
    if settings.has_set_up_failed and record.text and not has_trained:
        hide(Leftovers(record, settings.job_began_s - places.START_MARGIN_S))
        recorder.on_stop.append(lambda: patches.remove(table.HIDDEN_OUTPUTS))
        _log_retry(settings, _FIRST_SETUP)
    recorder.start(record, journal)


def prepare_declared(
    engine: Memory, settings: ResumeSettings, outputs: OutputKeeper, recorder: SetupRecorder, hints: RetryHints
) -> None:
    """Prepare a setup that leads to ``Session.restore``.

    Args:
        engine: Has the notes of the snapshot.
        settings: Say whether the last setup has failed.
        outputs: Knows the run's files.
        recorder: Records what this setup finds.
        hints: Carry a fact to the next attempt.
    """
    notes = engine.notes
    record = _restore_record(notes, settings, recorder, hints)
    if settings.has_set_up_failed and notes.run_start and record.text:
        hide(Leftovers(record, notes.run_start.began_s, outputs.is_of_run))
        recorder.on_stop.append(lambda: patches.remove(table.HIDDEN_OUTPUTS))
        _log_retry(settings, _FIRST_SETUP)
    recorder.start(record)


def _restore_record(notes: Notes, settings: ResumeSettings, recorder: SetupRecorder, hints: RetryHints) -> SetupRecord:
    """Return what the run's setups have found, including a failed one's new folder."""
    record = SetupRecord(notes.setup_record if continues_run(settings, notes) else "")
    if record.text and hints.previous.series:
        record.add(f"{hints.previous.series}\n")
    recorder.on_series = lambda fact: hints.record(series=fact)
    return record


def prepare_resume(attempt: ResumeAttempt, choice: Choice, outputs: OutputKeeper) -> None:
    """Prepare a setup that leads to a restore."""
    hides = choice.strategy.hides
    engine = attempt.engine
    settings = attempt.settings
    is_same_run = continues_run(settings, engine.notes)
    hints = attempt.hashes.retry_hints
    record = _restore_record(engine.notes, settings, attempt.contents.paths, hints)
    run_start = engine.notes.run_start
    began_s = run_start.began_s if run_start else settings.job_began_s

    def is_in_setup() -> bool:
        return attempt.sandbox.is_in_setup

    def is_refused(path: Path) -> bool:
        is_suspect = record.key(str(path)) == choice.refused_folder
        return is_suspect or places.is_unfinished_save(engine, attempt.captured.step, path)

    def is_loop_output(path: Path) -> bool:  # the journal lacks what lost steps have begun
        is_written = outputs.is_output(str(path)) or places.is_loop_output(engine, path)
        return is_written and record.series_key(str(path)) not in record.series

    if hides == "leftovers":
        hide(Leftovers(record, began_s, outputs.is_of_run), is_in_setup)
        _log_retry(settings, _FIRST_SETUP)
    elif hides == "checkpoints":
        hide(LoopCheckpoints(is_loop_output, is_refused), is_in_setup)
        _log_retry(settings, "without the checkpoints that the program saved")
    if is_same_run and hides != "checkpoints" and (settings.has_set_up_failed or not record.text):
        suspects = _SuspectFolders(began_s, lambda path: hints.record(refused_folder=record.key(path)))
        path_calls.intercept(table.HIDDEN_OUTPUTS, suspects)
    attempt.contents.paths.start(record)


class _SuspectFolders(path_calls.PathListener):
    """Reports each folder that the setup finds, and that has changed during the run.

    If the setup then fails, it may have refused the last one. This covers a lookup that the record does not have.
    """

    def __init__(self, run_began_s: float, report: Callable[[str], None]) -> None:
        self._run_began_s = run_began_s
        self._report = report

    def answer(self, call: path_calls.PathCall) -> object:
        with contextlib.suppress(OSError, ValueError):  # the path is missing
            status = posix.stat(call.path)
            is_changed_folder = stat.S_ISDIR(status.st_mode) and times_of(call.path).modified_s >= self._run_began_s
            is_above_program = f"{os.getcwd()}/".startswith(f"{call.path.rstrip('/')}/")  # noqa: PTH109
            if is_changed_folder and not is_above_program and path_calls.is_program_call():
                self._report(call.path)
        return path_calls.PROCEED


def _log_retry(settings: ResumeSettings, how: str) -> None:
    if settings.has_set_up_failed and ranks.env_rank() == 0:
        write_log_line(f"lmres: the program's setup failed; retrying it {how}")

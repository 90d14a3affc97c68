"""What each stage of a resume does for the files that the program wrote before the restart.

``lmres.link.outputs`` describes the stash, from which files come back after the setup.
"""

import functools

from lmres.adapters.snapshots.outputs import OutputKeeper
from lmres.autoresume.program.outputs import clearing, places, repeated_file_ops, reused_names
from lmres.autoresume.resume import stateful_files
from lmres.autoresume.resume.attempt import ResumeAttempt, VariableWriter
from lmres.autoresume.resume.setup_changes import SetupChanges


def protect_from_setup(attempt: ResumeAttempt, outputs: OutputKeeper) -> None:
    """Stash the outputs, and guard those that the stash could not bring back. Needs the restored metadata."""
    sandbox = attempt.sandbox
    clearing.protect_outputs(attempt.engine, outputs, lambda: sandbox.is_in_setup)
    if not attempt.is_snapshot_shared:
        is_loop_output = functools.partial(places.is_loop_output, attempt.engine)
        stateful_files.back_up_before_setup(attempt.captured.metadata.set_up.files, is_loop_output)


def restore_open_files(attempt: ResumeAttempt, outputs: OutputKeeper) -> None:
    """Undo what the setup has done to the outputs that it has opened."""
    has_left_loop = attempt.settings.is_new_job and bool(attempt.captured.call_path.exit)
    has_stopped_itself = has_left_loop and attempt.stop.cause != "clock"  # no file was the cause then
    stateful_files.restore_open_files(outputs, has_stopped_itself=has_stopped_itself)


def copy_to_new_paths(attempt: ResumeAttempt, writer: VariableWriter, changes: SetupChanges) -> None:
    """Bring the earlier outputs to the paths that the new setup has chosen."""
    old_files = attempt.captured.metadata.set_up.files
    new_files = attempt.contents.setup_metadata.files
    with attempt.sandbox.seek_to_end_after():
        places.copy_previous_outputs(
            attempt.engine, writer.renames, old_files, new_files, may_link=changes.new_inputs is None
        )


def prepare_training(attempt: ResumeAttempt) -> None:
    """Let the restored program work with a disk that has not returned to the snapshot's step with it."""
    engine = attempt.engine
    places.record_loop_start(engine)
    repeated_file_ops.install(engine, is_on_new_host=bool(attempt.verifier.findings.host_change))
    if attempt.resize_rules is not None:
        attempt.resize_rules.record_lowered_counters(engine)
    reused_names.install(engine)

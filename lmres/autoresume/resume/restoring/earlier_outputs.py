"""What each stage of a resume does for the files that the program wrote before the restart.

``lmres.outputs`` has the overview.
"""

from lmres.adapters.snapshots.outputs import OutputKeeper
from lmres.autoresume.program.outputs import places, repeated_file_ops, reused_names
from lmres.autoresume.resume.attempt import ResumeAttempt, VariableWriter
from lmres.autoresume.resume.comparing.setup_changes import SetupChanges
from lmres.autoresume.resume.side_effects import stateful_files


def protect_from_setup(attempt: ResumeAttempt, outputs: OutputKeeper) -> None:
    """Guard the outputs while the setup runs again. Needs the restored metadata."""
    outputs.guard_setup()
    if not attempt.is_snapshot_shared:
        stateful_files.back_up_before_setup(attempt.captured.metadata.set_up.files, outputs.is_output)


def put_back(attempt: ResumeAttempt, outputs: OutputKeeper, changes: SetupChanges) -> None:
    """Undo what the setup has done to the outputs."""
    has_left_loop = attempt.settings.is_new_job and bool(attempt.captured.call_path.exit)
    has_stopped_itself = has_left_loop and attempt.stop.cause != "clock"  # no file was the cause then
    stateful_files.end_setup(
        outputs, has_new_settings=changes.new_inputs is not None, has_stopped_itself=has_stopped_itself
    )


def copy_to_new_paths(
    attempt: ResumeAttempt, outputs: OutputKeeper, writer: VariableWriter, changes: SetupChanges
) -> None:
    """Bring the earlier outputs to the paths that the new setup has chosen.

    Args:
        attempt: Knows the files that each setup has left open.
        outputs: Has the journal.
        writer: Knows the strings that have changed.
        changes: Says whether the user has asked for another path.
    """
    old_files = attempt.captured.metadata.set_up.files
    new_files = attempt.contents.setup_metadata.files
    with attempt.sandbox.seek_to_end_after():
        places.copy_previous_outputs(
            attempt.engine, outputs, writer.renames, old_files, new_files, may_link=changes.new_inputs is None
        )


def prepare_training(attempt: ResumeAttempt, outputs: OutputKeeper) -> None:
    """Let the restored program work with a disk that has not returned to the snapshot's step with it."""
    engine = attempt.engine
    outputs.release_mapped_files()
    places.record_loop_start(engine)
    repeated_file_ops.install(engine, is_on_new_host=bool(attempt.verifier.findings.host_change))
    if attempt.resize_rules is not None:
        attempt.resize_rules.record_lowered_counters(engine)
    reused_names.install(engine)

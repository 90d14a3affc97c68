"""Build the result and the message for a run that cannot start."""

from lmres.errors import ExitCode
from lmres.rendezvous.protocol.planner.decisions import PlannerContext
from lmres.rendezvous.protocol.records import Finished


def startup_failure(reason: str, code: ExitCode) -> Finished:
    return Finished(outcome="failed", exit_code=int(code), reason=reason, generation=0)


def files_location(rules: PlannerContext) -> str:
    """Name the place from which a new job reads the state of an earlier one, for a message."""
    return rules.checkpointing.directory or "lmres-set-aside"


def fresh_start_advice(rules: PlannerContext) -> str:
    directory = files_location(rules)
    names = rules.config.option_names
    remedies = f"use another {names.run_id} or {names.checkpoints}, or move the run's directory out of {directory}"
    return f"to start from scratch or from the program's own checkpoint, {remedies}"


def cannot_resume_message(rules: PlannerContext, cause: str) -> str:
    """Build the error message for a new job that cannot resume from the checkpoints stored under its run id."""
    return (
        "the job cannot resume from the checkpoint files under its id, and left them unchanged; "
        f"{fresh_start_advice(rules)}. Cause: {cause}"
    )


def refuse_to_resume(rules: PlannerContext, cause: str) -> Finished:
    """End a new job before its first plan, because it cannot resume from the checkpoints under its run id."""
    return startup_failure(cannot_resume_message(rules, cause), ExitCode.BAD_CONFIGURATION)

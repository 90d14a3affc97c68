"""Add this process's steps to the history of code versions that each snapshot contains."""

from lmres.adapters.code.session import version_digest
from lmres.adapters.steps.engine import StepEngine
from lmres.link.version_history import VersionSpan, extend_history


def record_code_version(engine: StepEngine, version: int) -> None:
    """Attribute all steps since this process started training to its code version. Call it before each capture."""
    if engine.started_at is None:
        return
    newest = VersionSpan(
        version=version, digest=version_digest(), first_step=engine.started_at + 1, last_step=engine.steps
    )
    engine.notes.code_versions = extend_history(engine.notes.code_versions, newest)

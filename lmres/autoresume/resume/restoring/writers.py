"""Choose the ``VariableWriter`` for a snapshot, which hides from all other code how the variables are stored."""

from lmres.adapters.schema.metadata import GRAPH
from lmres.autoresume.resume.attempt import VariableWriter
from lmres.autoresume.resume.restoring.program_writer import ProgramWriter
from lmres.autoresume.snapshots.captured import SnapshotReader


def choose_writer(captured: SnapshotReader) -> type[VariableWriter]:
    """Return the class that can write the variables of this snapshot."""
    if GRAPH in captured.item_names:
        return ProgramWriter

    from lmres.migrations.legacy.writer import LegacyWriter  # few workers need it, so the others do not load it

    return LegacyWriter

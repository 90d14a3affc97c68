"""Keep the checkpoint from before a loss spike, to which the log advises a rollback, in this job and in later ones.

Such a step gets the markers ``set-aside``, which exempts it from pruning, and ``before-spike``, which limits how many
are kept.
"""

from lmres.errors import DurableError
from lmres.gemini.files import layout
from lmres.gemini.files.storage import open_storage
from lmres.gemini.files.write import write_marker
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.retention import Retention

NEWEST_KEPT = 3
"""The number of spikes whose checkpoints are kept beside that of the first, which may have caused the later ones."""


def keep_before_spike(directory: str, run_id: str, key: SnapshotKey, lineage: int, retention: Retention) -> None:
    """Mark a checkpoint as the one before a spike, and delete those of earlier spikes beyond the limit.

    Args:
        directory: The checkpoint directory.
        run_id: The id of the run.
        key: The checkpoint to keep.
        lineage: The lineage whose checkpoints may be deleted.
        retention: Protects checkpoints from deletion.

    Raises:
        DurableError: If a marker cannot be read, created or deleted.
    """
    run = layout.run_folder(directory, run_id)
    storage = open_storage(run)

    def has_marker(step: SnapshotKey, name: str) -> bool:
        try:
            storage.look(layout.step_folder(run, step) / name)
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    try:
        if has_marker(key, layout.SET_ASIDE):  # by another host, or for a reason that has no limit
            return
        write_marker(directory, run_id, key, layout.BEFORE_SPIKE)
        write_marker(directory, run_id, key, layout.SET_ASIDE)

        steps = filter(None, map(layout.parse_step_folder, storage.list(run)))
        marked = [step for step in steps if has_marker(step, layout.BEFORE_SPIKE)]
        surplus = sorted(marked, key=lambda step: (step.origin, step.step))[1:-NEWEST_KEPT]
        for step in surplus:
            for name in (layout.SET_ASIDE, layout.BEFORE_SPIKE):
                storage.remove(layout.step_folder(run, step) / name)
    except OSError as error:
        raise DurableError(f"failed to keep the checkpoint of step {key.step} from before a spike: {error}") from error
    layout.prune(directory, run_id, (), history=lineage, also=surplus, retention=retention, failed=())

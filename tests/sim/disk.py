"""Which files the shipped pruning removes: the simulated ones are written to a real folder for it, and it is asked."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from tempfile import TemporaryDirectory

from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey

RUN = "sim"


def removed_by(
    remove: Callable[[str], layout.Pruned], files: Iterable[SnapshotInfo], aside: Collection[SnapshotKey]
) -> tuple[SnapshotKey, ...]:
    """``remove`` gets a directory with these snapshots, of which the steps in ``aside`` are set aside."""
    with TemporaryDirectory() as directory:
        for copy in files:
            folder = layout.step_folder(layout.run_folder(directory, RUN), copy.key)
            folder.mkdir(parents=True, exist_ok=True)
            layout.data_file(folder, copy).write_bytes(bytes(layout.data_bytes(copy)))
            Path(folder, layout.manifest_name(copy.rank)).write_bytes(layout.encode_manifest(RUN, copy))
            if copy.key in aside:
                Path(folder, layout.SET_ASIDE).touch()
        pruned = remove(directory)
    assert not pruned.problems, pruned.problems
    return pruned.removed

"""Upgrade the manifest of a checkpoint from an older version to the current one while it is read.

======= ================================================================================================================
version differences from the next row
======= ================================================================================================================
1       the rank's files contain all parts
2       no ``has``: the shared part is in another rank's file. No ``history``, so the lineage is unknown, and only a run
        that resumes from a step of the same origin deletes the step
3       no ``shared_by``, so a reader searches the other ranks for the shared part
4       a third part, ``log``, which may have the file ``rank-000001.log``
5
======= ================================================================================================================
"""

from typing import Any

_LOG_PART = "log"
UNUSED_EXTENSIONS = (_LOG_PART,)
"""The extensions of a rank's files that nothing reads. They belong to the step, and are deleted with it."""


def upgrade_manifest(fields: dict[str, Any]) -> None:
    """Upgrade the decoded JSON of a manifest in place. Raises KeyError or TypeError if it is malformed."""
    version = fields["version"]
    if version < 3:
        fields["has"] = ["shared", "own"] if version == 1 else ["own"]
    if version < 5:
        fields["has"] = [name for name in fields["has"] if name != _LOG_PART]

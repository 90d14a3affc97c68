"""Upgrade a snapshot from an older format to the current one while it is read. Its files are not modified.

The *notes* of a snapshot are the data that it stores for a resume, in ``extra`` and in named extra tensors.

====== =========== ===================================================================================================
format release     differences from the next row
====== =========== ===================================================================================================
1      ``f634b89`` another encoding of RNG states and plain values; fewer notes, and fewer of the program's tensors
1      ``c543680`` no notes about the setup
2      0.2.0       a different log
3      0.4.0       no description of the models' ``state_dict`` (``StateDictInfo``)
4                  values and tensors stored by path, captured at a forward pass; no object graph and no call path
5                  no extra state of modules, and no tensor subclasses (``subclasses``)
6                  stores the components of Grain's iterators instead of their states
7                  no state at the exit of a loop (``program.loop_end``)
8                  no learning rates with the state of a ``Manager``; fewer process identifiers in ``life``
9                  with ``lmres.enable``, each rank's files hold all parts, and gradients are in the rank-local part
10                 no structure changes, no source counts, and no completed futures
11     0.7.0       no training identity or code versions; no setup loops, late objects and hooks, or DDP hook states
12     0.8.0       stores the strings of the setup instead of their digests (``variables.withheld``)
13     0.9.0       no snapshots without variables (``adapters.declared``)
14     0.10.0      no next batch, orders of lists, record of outputs or globals of packages; no large containers;
                   snapshots without variables are from the next forward pass (``declared.metadata``); no history of
                   the variables in quorum mode (``replica.variable_history``)
15                 an untyped dict ``learned`` instead of ``Notes``; findings as sentences
16     0.11.0
====== =========== ===================================================================================================

Two releases wrote format 1, so the snapshot's contents distinguish them. This module spells out the names of the notes,
because they must match the stored files.

An object graph and a call path cannot be derived from formats 1 to 4, so ``legacy`` restores these formats. Their
log is not read, and their pickled notes are dropped without being unpickled.
"""

from typing import Any

from lmres.adapters.capture.program import Tensors
from lmres.adapters.capture.state import FORMAT
from lmres.errors import CaptureError
from lmres.migrations.notes import upgrade_notes


def upgrade_header(meta: dict[str, Any]) -> None:
    """Add the model metadata that an older header lacks, in place. Raises CaptureError for an unsupported format."""
    if meta["format"] not in range(1, FORMAT + 1):
        raise CaptureError(
            f"the saved state has format {meta['format']!r:.40}, and this lmres reads formats 1 to {FORMAT}: use the"
            " lmres that wrote it, or a newer one"
        )

    meta.setdefault("extra_states", [])
    if meta["format"] < 4:
        from lmres.migrations.legacy import conversion

        conversion.add_state_dicts(meta)


def upgrade(meta: dict[str, Any], tensors: Tensors) -> None:
    """Upgrade the ``meta`` and ``tensors`` dicts in place to the current format. The snapshot's memory is only read."""
    if meta["format"] < 5:
        from lmres.migrations.legacy import conversion

        conversion.upgrade_to_format_5(meta, tensors)
    upgrade_notes(meta)
    meta["format"] = FORMAT

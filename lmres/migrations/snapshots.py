"""Upgrade a snapshot from an older format to the current one while it is read. Its files are not modified.

README.md has the table of the formats. Each step converts a format to the next one, and states explicitly what is
unknown. The steps spell out the names that they read and write, because those must not change with the current format.
"""

import json
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from lmres.adapters.capture.program import Tensors
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.schema.header import FORMAT
from lmres.errors import CaptureError
from lmres.migrations.blobs import bytes_to_tensor, set_blob
from lmres.migrations.notes import upgrade_notes

_EARLY_RNG = "generators before the batch"
_EARLY_SUFFIX = " (before the batch)"


def upgrade_header(meta: dict[str, Any]) -> None:
    """Add what an older header lacks about the models, in place. Raises CaptureError for an unsupported format.

    An export and a resize read only this much of the other ranks' snapshots.
    """
    stored_format = meta["format"]
    if stored_format not in range(1, FORMAT + 1):
        raise CaptureError(
            f"the saved state has format {stored_format!r:.40}, and this lmres reads formats 1 to {FORMAT}: use the"
            " lmres that wrote it, or a newer one"
        )

    meta["omits_constant_tensors"] = stored_format < 5
    if stored_format < 4:
        from lmres.migrations.legacy import conversion

        conversion.add_state_dicts(meta)
    if stored_format < 6:
        meta["extra_states"] = []
    if stored_format < 13:
        for description in meta["state_dicts"]:
            description.setdefault("slices", None)


def upgrade(meta: dict[str, Any], tensors: Tensors) -> None:
    """Upgrade the ``meta`` and ``tensors`` dicts in place, after ``upgrade_header``. The snapshot is only read."""
    stored_format = meta["format"]
    if stored_format < 5:
        from lmres.migrations.legacy import conversion

        conversion.upgrade_to_format_5(meta, tensors)

    steps = [step for from_format, step in _STEPS.items() if from_format >= stored_format]
    if steps and isinstance(meta["extra"], str):  # ``lmres.enable`` and a ``Manager`` store no metadata
        snapshot = _Snapshot(meta, tensors, json.loads(meta["extra"]))
        for step in steps:
            step(snapshot)
        meta["extra"] = json.dumps(snapshot.metadata)
    meta["format"] = FORMAT


class _Snapshot(NamedTuple):
    """The parts of a snapshot that a step changes in place.

    Attributes:
        meta: The header, which describes the tensors.
        tensors: The tensors by item name.
        metadata: The decoded JSON of ``meta["extra"]``.
    """

    meta: dict[str, Any]
    tensors: Tensors
    metadata: dict[str, Any]


def _from_format_7(snapshot: _Snapshot) -> None:
    """No snapshot was taken at the exit of a loop."""
    running, ended, *_ = snapshot.metadata["route"]
    snapshot.metadata["route"] = [running, ended, None]


def _from_format_10(snapshot: _Snapshot) -> None:
    """The structure changes, the counts of data sources, the source code and the machine are unknown."""
    _add_missing(snapshot.metadata, changes=None, taken=None, updated=[])
    _add_missing(snapshot.metadata["set_up"], source=None, machine=None)


def _from_format_11(snapshot: _Snapshot) -> None:
    """The hashes of the single source files are unknown."""
    _add_missing(snapshot.metadata["set_up"], sources=None)


def _from_format_12(snapshot: _Snapshot) -> None:
    """The setup's inputs are unknown. No CUDA graph and no load of a user checkpoint was recorded."""
    _add_missing(snapshot.metadata, graphs=[], static=[])
    _add_missing(snapshot.metadata["set_up"], inputs=None, has_loaded=False)


def _from_format_13(snapshot: _Snapshot) -> None:
    """No dataset's passes were counted."""
    _add_missing(snapshot.metadata, pass_counts=[])


def _from_format_14(snapshot: _Snapshot) -> None:
    """The next batch and the orders of the setup's lists are unknown. A declared state is from after a fetch."""
    meta, tensors, metadata = snapshot
    set_blob(meta, tensors, "hash of the next batch", bytes(8))
    if metadata.get("is_declared"):
        _undo_fetch(meta, tensors)
    else:
        set_blob(meta, tensors, "orders of the lists of the setup", msgspec.msgpack.encode(None))


def _from_format_16(snapshot: _Snapshot) -> None:
    """The digests of a declared setup's data were computed in another way."""
    snapshot.metadata.pop("data", None)


def _from_format_17(snapshot: _Snapshot) -> None:
    """The notes had another form. This step converts those of all earlier formats."""
    upgrade_notes(snapshot.metadata, snapshot.meta["format"])


_STEPS: dict[int, Callable[[_Snapshot], None]] = {
    7: _from_format_7,
    10: _from_format_10,
    11: _from_format_11,
    12: _from_format_12,
    13: _from_format_13,
    14: _from_format_14,
    16: _from_format_16,
    17: _from_format_17,
}
"""The steps in their order, by the format that they read."""


def _add_missing(record: dict[str, Any], **values: object) -> None:
    for name, value in values.items():
        record.setdefault(name, value)


def _undo_fetch(meta: dict[str, Any], tensors: Tensors) -> None:
    """Move a declared state of format 14 from the next forward pass back to the end of its step.

    Such a snapshot has a copy of each added state and of the global generators from before the fetch of the batch.
    """
    states = dict(meta["states"])
    meta["states"] = [
        [name, states.get(name + _EARLY_SUFFIX, value)]
        for name, value in states.items()
        if not name.endswith(_EARLY_SUFFIX)
    ]

    early_rng_item = dict(meta["extra_tensors"]).get(_EARLY_RNG)
    if early_rng_item is None:
        return
    on_host, on_device = msgspec.msgpack.decode(as_bytes(tensors[early_rng_item]))
    tensors[meta["rng"]["cpu"]] = bytes_to_tensor(on_host)
    if on_device is not None and meta["rng"]["cuda"]:
        # The copy is of the current device, whose index was not stored. Of several devices, that is usually the first.
        _, item = meta["rng"]["cuda"][0]
        tensors[item] = bytes_to_tensor(on_device)

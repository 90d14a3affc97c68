"""Read from a saved step which code versions made its steps, without importing torch or reading any tensor."""

import json

import msgspec

from lmres.adapters.schema.notes import Notes
from lmres.errors import StateError
from lmres.gemini.reading import StepSource
from lmres.link.version_history import MAX_SPANS, VersionSpan
from lmres.migrations.notes import upgrade_notes

_LENGTH_BYTES = 8
_MAX_HEADER_BYTES = 256 << 20


class _Metadata(msgspec.Struct):
    """The part of ``StateMetadata`` that can be read without the snapshot's tensors."""

    notes: Notes = msgspec.field(default_factory=Notes)


def read_code_history(source: StepSource) -> list[VersionSpan]:
    """Return the history in the snapshot header of rank 0 (see ``adapters.capture.layout``). No digest is checked.

    The history is empty if it is unknown, as in the states of ``lmres.enable`` and of a ``Manager``.

    Raises:
        VaultError: If the header cannot be read or is invalid.
    """
    prefix = bytearray(_LENGTH_BYTES)
    source.read(0, "own", 0, memoryview(prefix))
    length = int.from_bytes(prefix, "little")
    limit = min(_MAX_HEADER_BYTES, source.snapshot_info(0).own.length - _LENGTH_BYTES)
    if length > limit:
        raise StateError(f"the header of rank 0 claims {length} bytes, but can have at most {limit}")

    header = bytearray(length)
    source.read(0, "own", _LENGTH_BYTES, memoryview(header))
    try:
        meta = json.loads(json.loads(header)["__metadata__"]["lmres"])
        if not isinstance(meta["extra"], str):
            return []
        metadata = json.loads(meta["extra"])
        upgrade_notes(metadata, meta["format"])
        return msgspec.convert(metadata, _Metadata).notes.code_versions[-MAX_SPANS:]
    except (msgspec.ValidationError, AttributeError, LookupError, TypeError, ValueError, RecursionError) as error:
        raise StateError(f"the header of rank 0 is not valid: {error!s:.200}") from error

"""Read every byte of a kept step, and compare it with the digests from its capture."""

from __future__ import annotations

import xxhash

from lmres.errors import TransferError, VaultError
from lmres.export.steps import Checkpoints, KeptStep
from lmres.gemini.files.bucket import is_outage
from lmres.gemini.files.damage import Damage
from lmres.gemini.protocol.inventory import Copy
from lmres.gemini.reading import StepSource

_READ_BYTES = 16 << 20


def verify(checkpoints: Checkpoints, step: KeptStep) -> list[Damage]:
    """Return all that is damaged, each file once. A step that is not complete is read as far as it is there.

    Raises VaultError if a bucket or a vault fails, since that is no damage.
    """
    found = {damage.file: damage for damage in step.damaged}
    with checkpoints.source(step) as source:
        for copy in step.copies:
            for part in copy.has:
                name = checkpoints.name_of(step, copy, part)
                if name not in found and (damage := _damage(source, copy, part, name)):
                    found[name] = damage
    return sorted(found.values(), key=lambda damage: damage.file)


def _damage(source: StepSource, copy: Copy, part: str, name: str) -> Damage | None:
    wanted, state = copy.part(part), xxhash.xxh3_128()
    buffer = memoryview(bytearray(min(wanted.length, _READ_BYTES)))
    try:
        for offset in range(0, wanted.length, _READ_BYTES):
            piece = buffer[: wanted.length - offset]
            source.read(copy.rank, part, offset, piece)
            state.update(piece)
    except VaultError as error:
        if is_outage(error) or isinstance(error, TransferError):
            raise
        return Damage.of(name, error.__cause__ or error, copy.step)
    if state.hexdigest() != wanted.digest:
        problem = f"has changed: its {part} part has the digest {state.hexdigest()}, but should have {wanted.digest}"
        return Damage(file=name, problem=problem, step=copy.step)
    return None

"""A vault whose limit does not depend on the host's free memory, which other tests change."""

from __future__ import annotations

from lmres.gemini.protocol.limits import VaultHeadroom
from lmres.gemini.vault import main as vault

HOST_BYTES = 1 << 30


def room(held: int, fraction: float, below_peaks: object) -> VaultHeadroom:
    return VaultHeadroom(available=HOST_BYTES - held, held=held, fraction=fraction)


def main(argv: list[str]) -> None:
    vault.measure_headroom = room
    vault.main(argv)

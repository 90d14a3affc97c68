"""Local ranks that store their shared part once.

Of the local replicas one rank, the *keeper*, writes the shared part. The others write only their own part. All of them
send a checksum of the shared part. Rules:

1. A snapshot without a shared part is sealed only when a local rank has sealed the same key with the same checksum. So
   no rank is ever restored from bytes that it did not have itself.
2. Which ranks are replicas is a guess: those with the same layout and size, or with the same digest at the restored
   key. A wrong guess costs a capture or two.
3. If no stored part matches, the key cannot become safe. The coordinator gets the checksums and compares them like
   digests. If it finds no corruption, the ranks that differ get buffers of their own.
"""

from __future__ import annotations

from collections.abc import Collection

from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.vault.ranks import LocalRank


def pair(ranks: Collection[LocalRank]) -> None:
    """Seal the snapshots whose shared part another rank has sealed by now."""
    for rank in ranks:
        for key, checksum in rank.unmatched().items():
            stored = {other: found for other in ranks if (found := other.stored(key)) is not None}
            part = next((part for part, its in stored.values() if its == checksum), None)
            if part is not None:
                rank.match(key, part)
            elif any(not its and other.memory.content == rank.memory.content for other, (_, its) in stored.items()):
                rank.drop(key)  # the keeper had its grant before the ranks began to share


def separate(ranks: Collection[LocalRank], verdict: GroupVerdict) -> bool:
    """Drop the snapshots that will never match. Return whether ranks have turned out not to be replicas."""
    found = False
    for rank in ranks:
        for key, checksum in rank.unmatched().items():
            if key == verdict.unlike:
                rank.memory.learn(checksum)
                found = True
            if verdict.reusable(key):
                rank.drop(key)
    return found

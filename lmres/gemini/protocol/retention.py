"""The rules for which checkpoints are kept.

``files.layout.prune`` consults ``Retention.should_keep`` before it deletes a step, for every kind of writer and also
when it frees space on a full disk. ``files.layout`` lists the steps that are never deleted, regardless of these rules.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from lmres.gemini.protocol.inventory import SnapshotKey

_MAX_INCOMPLETE = 16


def is_permanent_step(step: int, keep_every: int) -> bool:
    """Return whether this step is a multiple of ``keep_every``. Such a step is always written, and never removed."""
    return keep_every > 0 and step > 0 and step % keep_every == 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Retention:
    """The checkpoint retention settings. ``lmres.enable`` has no policy, and uses the defaults.

    Attributes:
        newest: The number of newest complete checkpoints to keep (``checkpoint.durable.keep``).
        every: Multiples of this step number are kept permanently (``checkpoint.durable.keep_every``). 0 disables that.
    """

    newest: int = 2
    every: int = 0

    def __post_init__(self) -> None:
        if self.newest < 1:
            raise ValueError(f"retention: at least one checkpoint must be kept, found {self.newest}")

    def recent(self, complete: Iterable[SnapshotKey], started: Iterable[SnapshotKey] = ()) -> list[SnapshotKey]:
        """Return the checkpoints to keep because they are recent, newest first. Older ones need ``should_keep``.

        Args:
            complete: The keys that all ranks have written.
            started: The keys that some ranks have written. The newest few are kept, because they may still complete.
        """
        newest = sorted(complete, reverse=True)[: self.newest]
        incomplete = sorted({key for key in started if not newest or key > newest[0]}, reverse=True)
        return incomplete[:_MAX_INCOMPLETE] + newest

    def should_keep(self, key: SnapshotKey, steps: Collection[SnapshotKey]) -> bool:
        """Return whether to keep a checkpoint that is no longer recent. These rules never trigger a write.

        Args:
            key: The checkpoint that is about to be deleted.
            steps: All keys that currently have a folder, for rules that compare checkpoints. Some may be incomplete.
        """
        return is_permanent_step(key.step, self.every)

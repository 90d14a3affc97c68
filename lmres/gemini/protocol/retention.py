"""Which checkpoints stay in files. Pure.

``files.layout.prune`` asks ``Retention.should_keep`` about each step, for every writer and also to make room on a full disk.
The steps that stay in any case are listed in that module.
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
    """The rules for which checkpoints stay. ``lmres.enable`` has no policy, and uses the defaults.

    - ``newest``: how many of the newest complete steps stay (``checkpoint.durable.keep``).
    - ``every``: its multiples stay (``checkpoint.durable.keep_every``); 0 for none.
    """

    newest: int = 2
    every: int = 0

    def __post_init__(self) -> None:
        if self.newest < 1:
            raise ValueError(f"retention: at least one checkpoint must be kept, found {self.newest}")

    def recent(self, complete: Iterable[SnapshotKey], started: Iterable[SnapshotKey] = ()) -> list[SnapshotKey]:
        """Return the steps that stay because they are new, the newest first. Older ones stay only if ``stays`` says so.

        Args:
            complete: The steps that all ranks have written.
            begun: Steps that some ranks have written. The newest few stay, since they may still become complete.
        """
        newest = sorted(complete, reverse=True)[: self.newest]
        incomplete = sorted({key for key in started if not newest or key > newest[0]}, reverse=True)
        return incomplete[:_MAX_INCOMPLETE] + newest

    def should_keep(self, key: SnapshotKey, steps: Collection[SnapshotKey]) -> bool:
        """Return whether an old step stays. A rule here keeps what was written; it causes no write.

        Args:
            key: The step that would be removed.
            steps: All steps that have a folder now, for a rule that compares them. Some may be incomplete.
        """
        return is_permanent_step(key.step, self.every)

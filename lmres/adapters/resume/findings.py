"""What the way back finds to be other than before the restart. The verdict and the program's outputs depend on it."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class Findings:
    differences: list[str] = field(default_factory=list)
    """Why the run will differ from the one before the restart."""
    other_names: dict[str, str] = field(default_factory=dict)
    """Texts that the program's variables had before the restart, each with the present one. Set at the restore."""
    shortcut: str = ""
    """What has left out steps and may be the cause of a difference. Then the way back fails, and is made without."""
    had_stand_ins: bool = False
    """A data loader has gone to its bookmark without fetching, so the program has seen other batches."""

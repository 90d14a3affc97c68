"""Files of a run that cannot be used, and the words for them: the path, what is wrong, which step is used instead, and
what to do. Agents, ``lmres.enable`` and ``lmres checkpoints`` all use these.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal

from lmres.errors import DurableError, RecordError

DamageKind = Literal["damaged", "foreign", "newer", "forbidden", "missing"]
REMEDIES: dict[DamageKind, str] = {
    "damaged": "Check the storage for faults, and that no other program writes there",
    "foreign": "Move it out of the run's folder",
    "newer": "Use the release of lmres that wrote it",
    "forbidden": "Make it readable for this user",
    "missing": "Unless a job ended while it wrote this step, check that all hosts share the directory",
}
_MAX_LINES = 3


class UnknownFormat(RecordError):
    """Another version of lmres may be able to read it."""


class Misplaced(RecordError):
    """A valid manifest of another run, step or rank."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Damage:
    """A file, or a part in a vault, that cannot be used. ``step``: 0 if it belongs to none, or that is not known."""

    file: str
    problem: str
    kind: DamageKind = "damaged"
    step: int = 0

    @staticmethod
    def from_error(file: object, error: BaseException, step: int = 0) -> Damage:
        """Return what an error of reading says about a file."""
        if isinstance(error, FileNotFoundError):
            return Damage(file=str(file), problem="is missing", kind="missing", step=step)
        kinds: dict[type, DamageKind] = {UnknownFormat: "newer", Misplaced: "foreign", PermissionError: "forbidden"}
        kind: DamageKind = next(
            (kind for error_type, kind in kinds.items() if isinstance(error, error_type)), "damaged"
        )
        return Damage(file=str(file), problem=f"cannot be read: {error}", kind=kind, step=step)

    @property
    def remedy(self) -> str:
        return REMEDIES[self.kind]

    def __str__(self) -> str:
        return f"{self.file} {self.problem}"


class DamagedFile(DurableError):
    """The bytes of a file could not be read, or are not those that were written."""

    def __init__(self, damage: Damage) -> None:
        super().__init__(damage)
        self.damage = damage


def describe_damage(damaged_files: Sequence[Damage], outcome: str) -> str:
    """Return one message for the files of a step. ``instead``: a sentence that says what is used."""
    first = damaged_files[0]
    more = f" (and {len(damaged_files) - 1} more)" if len(damaged_files) > 1 else ""
    return f"{first}{more}. {outcome}. {first.remedy}"


def describe_skipped_steps(damaged_files: Iterable[Damage], restored_step: int) -> list[str]:
    """Return a message for each of the newest steps with such files. ``restored``: the step that is used, 0 for none.

    A missing file counts only in a newer step, because older ones may just be written or removed.
    """
    damage_by_step: dict[int, list[Damage]] = {}
    for damage in sorted(dict.fromkeys(damaged_files), key=lambda damage: (-damage.step, damage.kind == "missing")):
        if damage.kind != "missing" or damage.step > restored_step:
            damage_by_step.setdefault(damage.step, []).append(damage)

    lines = []
    for step, files in list(damage_by_step.items())[:_MAX_LINES]:
        if not restored_step:
            outcome = "No saved step is used"
        elif step > restored_step:
            outcome = f"Step {restored_step} is used instead of step {step}"
        else:
            outcome = f"Step {restored_step} is used, which does not need this file"
        lines.append(describe_damage(files, outcome))
    if len(damage_by_step) > _MAX_LINES:
        lines[-1] += ". More steps are affected; run 'lmres checkpoints verify' to list their files"
    return lines

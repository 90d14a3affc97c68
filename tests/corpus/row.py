"""A row of the corpus, and what came of it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

PROGRAMS = Path(__file__).parent / "programs"
LOST = 2
"""The steps between a capture and the failure."""
WITH_HOST_BACKEND = {"FAKECUDA_BACKEND": "cpu:gloo,cuda:nccl"}
"""For programs whose libraries pass host tensors to collectives. The others get only NCCL on the simulated GPU."""

Expected = Literal["exact", "bitwise", "equivalent", "falls_back", "refused", "unprotected"]
"""From the best to the worst; README.md explains them."""
REJECTIONS = ("Incomplete", "NotExact", "Unproved")
"""The errors after which a run uses the program's own checkpoint, or ends with its state in files."""
Way = Literal["recorded", "killed", "agents"]


@dataclass(frozen=True, kw_only=True)
class Row:
    """One program with its arguments.

    ``steps``: those to resume from. ``first``: the steps that a sample takes before others. ``kills``: for each run
    under an agent, the steps after which a worker dies. ``interval``: steps between captures. ``again``: variables that
    differ after the restart. ``needs_files``: the program reads what it wrote, so it cannot continue in an empty
    folder. ``varies``: patterns of the files, or of ``FILE:ITEM``, that differ between two clean runs. ``is_seeded``:
    two clean runs end alike.
    ``imports``: the modules that its nursery imports. ``server``: the other side of its requests.
    ``settings``: those of the worker that differ from the usual ones. ``device_seed``: run on the simulated GPU, with
    this seed for its timing and noise. ``true_alarms``: parts of the messages that the program really deserves.
    ``hangs_on_device``: why the program never ends on the simulated GPU, even without lmres.
    ``offloads``: on the simulated GPU, it keeps parameters on the host by design.
    ``refuses_leftovers``: its restarted setup fails once, on what the killed worker has left.
    ``needs_more_repeats``: under an agent only one step is repeated, which is too few to prove the level ``exact``.
    ``reason``: why its difference cannot bias the training, or why no warning can precede its fallback.
    """

    group: str
    command: str
    way: Way = "recorded"
    ranks: int = 1
    expected: Expected = "exact"
    steps: Sequence[int] = range(1, 25)
    first: Sequence[int] = ()
    kills: Sequence[Sequence[int]] = ()
    interval: int = 1
    env: Mapping[str, str] = field(default_factory=dict)
    again: Mapping[str, str] = field(default_factory=dict)
    settings: Mapping[str, object] = field(default_factory=dict)
    needs_files: bool = False
    varies: Sequence[str] = ()
    is_seeded: bool = True
    python: Literal["", "frameworks", "libraries", "trainers"] = ""
    imports: tuple[str, ...] = ()
    server: Literal["", "http", "s3"] = ""
    device_seed: str = ""
    true_alarms: Sequence[str] = ()
    hangs_on_device: str = ""
    offloads: bool = False
    refuses_leftovers: bool = False
    needs_more_repeats: bool = False
    reason: str = ""

    @property
    def name(self) -> str:
        ranks = f" x{self.ranks}" if self.ranks > 1 else ""
        return f"{'agents/' * (self.way == 'agents')}{self.group}/{self.command.replace('.py', '')}{ranks}"


@dataclass(frozen=True, kw_only=True)
class Attempt:
    """One run with a failure, compared with a clean run.

    ``where``: its step and its folder, for the reader. ``level``: the reported one, or ``failed``, ``refused`` or
    ``unprotected``. ``is_newer``: the program continued from its own checkpoint, which is newer than the state.
    ``effects``: one sentence for each file, table or server that got something wrong or twice.
    ``warning``: why lmres has said, before the failure, that a resume would not be exact. None if that is not known.
    ``alarms``: the false alarms. ``tolerance``: on the simulated GPU, the median relative tolerance of a tensor.
    """

    where: str
    level: str
    reason: str = ""
    words: Sequence[str] = ()
    clean_words: Sequence[str] = ()
    steps: int = 0
    clean_steps: int = 0
    is_newer: bool = False
    effects: Sequence[str] = ()
    alarms: Sequence[str] = ()
    tolerance: float = 0
    warning: str | None = None
    stderr: str = ""

    @property
    def is_bitwise(self) -> bool:
        return self.level not in ("failed", "refused") and self.words == self.clean_words

    def is_right(self, expected: Expected) -> bool:
        if self.level == "refused":
            return expected == "refused" or (expected == "falls_back" and self.reason.startswith(REJECTIONS))
        if self.level == "unprotected":
            return expected == "unprotected" and self.is_bitwise
        if self.alarms:
            return False
        if self.level == "own_checkpoint":
            return self.is_newer
        if self.level not in ("exact", "state"):
            return False
        if expected != "equivalent":
            is_clean = self.is_bitwise and self.steps == self.clean_steps and not self.effects
            return is_clean and expected in (self.level, "bitwise", "falls_back")
        return self.is_bitwise or self.level == "state"

    @property
    def is_surprise(self) -> bool:
        """Whether lmres has refused the snapshot without an earlier warning."""
        return self.level == "refused" and self.warning == ""

    def details(self) -> str:
        lines = [f"{self.where}: {self.level} {self.reason}".rstrip()]
        if self.words != self.clean_words:
            lines += [f"  found    {list(self.words)}", f"  expected {list(self.clean_words)}"]
        if self.steps != self.clean_steps:
            lines.append(f"  {self.steps} steps instead of {self.clean_steps}")
        if self.is_surprise:
            lines.append("  no warning came before the failure")
        lines += [f"  false alarm: {alarm}" for alarm in self.alarms]
        return "\n".join([*lines, *(f"  {effect}" for effect in self.effects)])


HEADER = f"{'':6}{'level':16}{'bitwise':9}{'steps':8}{'effects':9}{'right':8}{'s':>4}  program"


@dataclass(frozen=True, kw_only=True)
class Result:
    """All attempts of a row. ``skipped``: why there are none."""

    row: Row
    attempts: Sequence[Attempt] = ()
    skipped: str = ""
    seconds: float = 0

    @property
    def wrong(self) -> list[Attempt]:
        must_warn = self.row.expected == "falls_back" and not self.row.reason
        return [
            each for each in self.attempts if not each.is_right(self.row.expected) or (must_warn and each.is_surprise)
        ]

    @property
    def is_bitwise(self) -> bool:
        return bool(self.attempts) and all(each.is_bitwise or each.is_newer for each in self.attempts)

    def line(self) -> str:
        """Return the line of the table. Its steps are those of the attempt that is furthest from the clean run."""
        if self.skipped:
            return f"{'skip':6}{'':54}  {self.row.name}: {self.skipped}"
        count, right = len(self.attempts), len(self.attempts) - len(self.wrong)
        levels = ",".join(Counter(each.level.removesuffix("_checkpoint") for each in self.attempts))
        bitwise = "yes" if self.is_bitwise else f"no {sum(each.is_bitwise for each in self.attempts)}/{count}"
        worst = max(self.attempts, key=lambda each: abs(each.steps - each.clean_steps))
        effects = max(len(each.effects) for each in self.attempts)
        expected = "" if self.row.expected == "exact" else f" (expected: {self.row.expected})"
        return (
            f"{'WRONG' if self.wrong else 'ok':6}{levels:15} {bitwise:8} {f'{worst.steps}/{worst.clean_steps}':7} "
            f"{effects or '-':<9}{f'{right}/{count}':8}{self.seconds:4.0f}  {self.row.name}{expected}"
        )

    def details(self) -> str:
        """Return the differences of all wrong attempts, and the standard error of the first."""
        return "\n".join([*(each.details() for each in self.wrong), *(each.stderr for each in self.wrong[:1])])


def sample(row: Row, steps: Sequence[int], count: int) -> list[int]:
    """Return ``count`` of these steps, or all for 0: the row's first ones, then others at even distances."""
    if not count or count >= len(steps):
        return list(steps)
    chosen = [step for step in row.first if step in steps][:count]
    rest = count - len(chosen)
    return sorted({*chosen, *(steps[len(steps) * (number + 1) // (rest + 1)] for number in range(rest))})

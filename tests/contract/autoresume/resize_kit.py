"""Run the lives of one job on changing numbers of ranks, without agents (``resume_kit``)."""

from __future__ import annotations

import itertools
import re
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

from tests.contract.resume_kit import COMMON, Life, Nursery
from tests.support.messages import mentions

ROWS, BATCH, EPOCHS = 200, 4, 3
IN_SECOND_EPOCH = {2: 39, 3: 27}
"""A step in the second epoch of ``scheduled.py``, by the number of ranks."""


class Job:
    """The lives of one job. Each continues from a step that an earlier one has kept."""

    def __init__(self, nursery: Nursery, folder: Path, program: Path = COMMON / "resized.py", **env: str) -> None:
        self.images = folder / "images"
        self._nursery, self._folder, self._program, self._numbers = nursery, folder, program, itertools.count(1)
        self._env = {"LIFE_S": "120", "KIT_SESSION": "1", **env}

    def life(self, ranks: int, *arguments: str, step: int = 0, keep: int = 0, **given: Any) -> Life:
        number = next(self._numbers)
        return self._nursery.life(
            "resume" if step else "record",
            self._program,
            arguments,
            self._folder / str(number),
            ranks=ranks,
            keep=[keep] if keep else [],
            step=step,
            images=self.images,
            env={"LMRES_GENERATION": str(number), **self._env},
            **given,
        )

    def trained(self, ranks: int, *arguments: str, **given: Any) -> Life:
        life = self.life(ranks, *arguments, **given)
        assert life.codes == [0] * ranks, (life.noted("failure"), life.err)
        assert not life.noted("off")
        return life

    def resized(self, before: Life, ranks: int, *arguments: str, step: int, **given: Any) -> Life:
        """Continue on these ranks, and check the state, the level and the messages."""
        life = self.trained(ranks, *arguments, step=step, **given)
        assert next(iter(lines(life, "STATE").items())) == (step, lines(before, "STATE")[step])
        level, reason = life.level
        assert level == "state" and mentions(reason, str(len(before.codes)), str(ranks)), reason
        assert [sum("global batch" in line for line in err.splitlines()) for err in life.err] == [1] + [0] * (ranks - 1)
        return life

    def refused(self, ranks: int, *arguments: str, **given: Any) -> list[str]:
        """Return the reasons of all ranks, none of which has trained."""
        life = self.life(ranks, *arguments, **given)
        assert life.codes == [1] * ranks and not life.noted("restored"), life.err
        assert [note[2] for note in life.noted("failure")] == ["ReshardRefused"] * ranks, life.noted("failure")
        return [note[1] for note in life.noted("failure")]


def lines(life: Life, kind: str, rank: int = 0) -> dict[int, str]:
    return {int(step): rest for step, rest in re.findall(rf"^{kind} (\d+) (.*)$", life.out[rank], re.MULTILINE)}


def draws(life: Life, step: int) -> tuple[set[str], set[str]]:
    """Return the different batches and the different random numbers of the ranks."""
    found = [lines(life, "BATCH", rank)[step].split() for rank in range(len(life.codes))]
    return {each[1] for each in found}, {each[2] for each in found}


class Step(NamedTuple):
    number: int
    epoch: int
    rate: float
    rows: list[str]


def steps_with_rows(life: Life) -> list[Step]:
    """Return the steps of a life, each with the rows of all ranks."""
    by_rank = [[line.split()[1:] for line in out.splitlines() if line.startswith("STEP")] for out in life.out]
    return [
        Step(int(first[0]), int(first[1]), float(first[2]), [row for each in (first, *others) for row in each[3:]])
        for first, *others in zip(*by_rank, strict=True)
    ]


def check_place(
    nursery: Nursery, folder: Path, arguments: str, old: int, new: int, step: int | None = None
) -> tuple[list[Step], str]:
    """Check that each row is used in each epoch across a change of ranks. Return the later steps and the message."""
    job = Job(nursery, folder, COMMON / "scheduled.py")
    step = step or IN_SECOND_EPOCH[old]
    planned = steps_with_rows(job.trained(old, *arguments.split(), keep=step))
    life = job.trained(new, *arguments.split(), step=step)
    after = steps_with_rows(life)
    assert ";" not in life.level[1]
    assert after[0].epoch == 1 and after[-1].epoch == EPOCHS - 1
    assert planned[step + 2].rate <= after[0].rate <= planned[step - 2].rate
    for epoch in range(EPOCHS):
        used = Counter(row for each in (*planned[:step], *after) if each.epoch == epoch for row in each.rows)
        assert len(used) == ROWS and used.total() <= ROWS + BATCH * max(old, new)
    return after, life.err[0]

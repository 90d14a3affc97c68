"""Run the programs in ``programs/hops`` with ``workers.resume: hop``, and count the steps that they repeat."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from tests.contract.resume_kit import Life, Nursery, Trial

AFTER = 30
"""The steps that follow the newest captured one."""
SETTINGS = {"interval_steps": 100, "replay_every": 0}


class Hops:
    """One program, which ends soon after ``age`` steps."""

    def __init__(self, nursery: Nursery, folder: Path, command: str, age: int, ranks: int = 1) -> None:
        name, *arguments = command.split()
        env = {"STEPS": str(age + AFTER)}
        self.trial, self.age = Trial(nursery, folder, f"hops/{name}.py", *arguments, ranks=ranks, env=env), age
        self.first: Life

    def record(self, step: int = 0) -> None:
        self.first = self.trial.recorded(step or self.age, resume="hop", settings=SETTINGS)

    def resumed(self, step: int = 0, *, failures: int = 0, **given: Any) -> Life:
        settings = {**SETTINGS, "failures": failures}
        return self.trial.resumed(step or self.age, resume="hop", settings=settings, **given)

    def repeated(self, life: Life) -> int:
        """Check that the run was exact and has printed the same. Return the steps of its way back."""
        assert life.codes == [0] * self.trial.ranks, (life.noted("failure"), life.err)
        assert life.level == ("exact", "")
        assert all(life.last_words) and life.last_words == self.first.last_words
        assert all(then.endswith(now.partition("\n")[2]) for then, now in zip(self.first.out, life.out, strict=True))
        (run,) = {int(re.findall(r"has run (\d+) steps", text)[-1]) for text in life.err}
        return run - (self.age + AFTER + 1 - life.noted("restored")[0][1])


def said(life: Life) -> list[str]:
    """Return the sentence of each rank about its hops."""
    return [line for text in life.err for line in re.findall(r"lmres: the loop (.*hop.*)", text)]

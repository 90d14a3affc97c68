"""Draw the choices of a program in quorum mode from its seed."""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass

from tests.generated.choices import draw_axes, override
from tests.generated.quorum import snippets

EPOCHS = 4
STEPS = 20
"""The steps of an epoch."""
LAST_STEP = EPOCHS * STEPS
EVALUATION_PERIOD = 15
SYNC_EVERY = 6
"""It does not divide ``LAST_STEP``, so local SGD ends between two averagings."""

AXES: dict[str, dict[str, float]] = {
    "replicas": {"2": 2, "3": 1},
    "algorithm": {"ddp": 5, "local_sgd": 1},
    "structure": {"script": 1, "main": 2},
    "data": dict.fromkeys(snippets.DATA, 1) | {"sampler": 2},
    "rank_local": dict.fromkeys(snippets.RANK_LOCAL, 1) | {"none": 2},
    "logging": dict.fromkeys(snippets.LOGGING, 1),
    "loss": {"plain": 5, "teacher": 2, "contrastive": 1},
    "update": {"plain": 4, "accumulation": 1, "no_sync": 1},
    "optimizer": dict.fromkeys(snippets.OPTIMIZERS, 1),
    "evaluation": {"none": 2, "final": 1, "periodic": 2, "periodic_and_final": 1, "each_epoch": 3},
    "metric": dict.fromkeys(snippets.METRICS, 1),
    "evaluation_mode": dict.fromkeys(snippets.EVALUATION_MODES, 1),
    "best": dict.fromkeys(snippets.BEST, 1),
    "fault": {"kill": 2, "lost_host": 1, "lost_host_late_standby": 1},
    "victim": {"first": 2, "second": 1, "last": 2},
    "point": {"step": 4, "forward": 2, "backward": 2, "evaluation": 1},
    "interval": {"auto": 2, "3": 1, "7": 1},
}
"""The choices of each axis, with their weights."""


@dataclass(frozen=True)
class Program:
    """A generated program and what happens to it. Each replica has one rank."""

    seed: int
    choices: Mapping[str, str]

    def __getitem__(self, axis: str) -> str:
        return self.choices[axis]

    @property
    def replicas(self) -> int:
        return int(self["replicas"])

    @property
    def victim(self) -> int:
        """The rank that has the fault."""
        return {"first": 0, "second": 1, "last": self.replicas - 1}[self["victim"]]

    @property
    def evaluated_steps(self) -> list[int]:
        periodic = list(range(EVALUATION_PERIOD, LAST_STEP + 1, EVALUATION_PERIOD))
        return {
            "none": [],
            "final": [LAST_STEP],
            "periodic": periodic,
            "periodic_and_final": [*periodic, LAST_STEP],
            "each_epoch": list(range(STEPS, LAST_STEP + 1, STEPS)),
        }[self["evaluation"]]

    @property
    def faults(self) -> str:
        """The value of the variable FAULTS. The step leaves the replica time to return."""
        step = random.Random(f"{self.seed} steps").randrange(STEPS // 2, 2 * STEPS)
        return f"{self.victim} {'kill' if self['fault'] == 'kill' else 'lose_host'}:{self['point']}:{step}"


def draw(seed: int, fixed: Mapping[str, str] | None = None) -> Program:
    """Return the program of a seed. ``fixed`` overrides some of its choices."""
    choices = override(draw_axes(seed, AXES), fixed or {}, AXES)
    if choices["evaluation"] == "none":
        choices["best"] = "none"
        choices["point"] = choices["point"].replace("evaluation", "step")
    return Program(seed, choices)

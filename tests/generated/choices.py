"""Draw the choices of a program from its seed.

Each axis has its own random generator, so a new axis leaves the other choices of a seed as they are.
"""

from __future__ import annotations

import random
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from tests.e2e.kit.own_faults import OWN_FAULTS, REFUSAL_PHASES, RESUME_PHASES
from tests.generated import snippets
from tests.generated.libraries import LIBRARIES

EPOCHS = 5
STEPS = 10
"""The steps of an epoch."""
MOST_EPOCHS = 7
"""The limit of a program with early stopping, which runs at least ``EPOCHS``."""

FAULTS = {
    "kill": (6, "kill"),
    "two_kills": (2, "kill kill"),
    "exception": (2, "raise"),
    "setup_fails_once": (1.5, "kill raise:setup"),
    "lost_host": (1.5, "lose_host"),
    "standby_has_other_data": (0.2, "lose_host_and_data"),
    "preemption": (1.5, "preempt"),
    "sigterm_to_all": (1.5, "preempt_all"),
    "stop": (1, "stop"),
    "deadline": (1, "overrun"),
    "stop_file": (0.5, "stop_file"),
    "preemption_then_kill": (0.7, "preempt kill"),
    "kill_then_preemption": (0.5, "kill preempt"),
}
"""The weight of each fault or ending, and its actions in ``site-packages/faults.py``."""
ENDINGS = ("preempt", "preempt_all", "stop", "overrun", "stop_file")
"""The actions that end a job. The next job continues the training."""
SECOND_FAULTS = {
    "none": (14, ""),
    "kill_in_setup": (1, "kill:setup"),
    "kill_in_warm_up": (1, "kill:backward"),
    "kill_in_repeated_step": (1.5, "kill:second_step"),
    "exception_in_warm_up": (0.5, "raise:step"),
    "exception_in_repeated_step": (0.5, "raise:second_step"),
    "preemption_in_setup": (0.5, "preempt:setup"),
    "preemption_in_warm_up": (0.5, "preempt:backward"),
    "preemption_in_repeated_step": (0.5, "preempt:second_step"),
    "lost_host_in_warm_up": (0.5, "lose_host:backward"),
    "lost_host_in_repeated_step": (0.5, "lose_host:second_step"),
}
"""The weight of each fault during the recovery from the first one, and its action with its point."""


def _weights(table: Mapping[str, snippets.Snippet]) -> dict[str, float]:
    return {name: snippet.weight for name, snippet in table.items()}


AXES: dict[str, dict[str, float]] = {
    "folder": _weights(snippets.FOLDERS),
    "structure": {"script": 2, "main": 3, "globals": 1, "closures": 1, "class": 2},
    "loop": _weights(snippets.LOOPS),
    "update": _weights(snippets.UPDATES),
    "data": _weights(snippets.DATA),
    "state": _weights(snippets.STATES),
    "feedback": {"each_step": 1, "each_epoch": 1, "none": 1},
    "checkpoint": {"none": 7, "complete": 3, "numbered": 2, "incomplete": 3, "on_signal": 2, "on_exception": 1},
    "ranks": {"1": 3, "2": 1},
    "fault": {name: weight for name, (weight, _) in FAULTS.items()},
    "point": {"step": 5, "backward": 2, "outputs": 1, "epoch": 1, "end": 0.5},
    "launcher": {"lmres_run": 2, "torchrun": 1},
    "directory": {"yes": 3, "no": 2},
    "form": {"unchanged": 1, "two_calls": 0, "declared": 0},
    "interval": {"auto": 6, "3": 2, "7": 3, "10": 1, "13": 1},
    "library": _weights(LIBRARIES),
    "model": _weights(snippets.MODELS),
    "optimizers": _weights(snippets.OPTIMIZERS),
    "validation": _weights(snippets.VALIDATIONS),
    "stopping": _weights(snippets.STOPPING),
    "format": _weights(snippets.FORMATS),
    "files": _weights(snippets.FILES),
    "second_fault": {name: weight for name, (weight, _) in SECOND_FAULTS.items()},
    "own_fault": {"none": 40, "raises": 5, "raises_always": 1.5, "stalls": 1.5, "stalls_always": 0},
    "phase": dict.fromkeys(RESUME_PHASES, 1) | dict.fromkeys(REFUSAL_PHASES, 0.5),
}
"""The choices of each axis, with their weights. The axis ``outputs`` has several choices at once."""
PLAIN = {
    **dict.fromkeys(("library", "stopping", "files", "second_fault", "own_fault"), "none"),
    **{"model": "plain", "optimizers": "one", "validation": "tensor", "format": "torch"},
}
"""The choices that add nothing to a program, for tests of the other axes."""


class Origin(NamedTuple):
    """The process from which the commands of a program are forked.

    Attributes:
        layer: The layer of ``tests/environments.py`` that has the program's libraries, or an empty name.
        imported: The modules of the tests that change lmres in it.
    """

    layer: str = ""
    imported: tuple[str, ...] = ()


@dataclass(frozen=True)
class Program:
    """A generated program and what happens to it. ``choices`` has a value for each axis."""

    seed: int
    choices: Mapping[str, str]

    def __getitem__(self, axis: str) -> str:
        return self.choices[axis]

    @property
    def outputs(self) -> list[str]:
        return [name for name in self["outputs"].split("+") if name]

    @property
    def origin(self) -> Origin:
        imported = () if self["own_fault"] == "none" else OWN_FAULTS
        if self["own_fault"].startswith("stalls"):
            imported += ("tests.e2e.kit.short_limits",)
        return Origin(LIBRARIES[self["library"]].layer, imported)

    @property
    def epochs(self) -> int:
        return EPOCHS if self["stopping"] == "none" else MOST_EPOCHS

    @property
    def expected_stop(self) -> str:
        """Why the run may stop with its state saved, or an empty text if it must finish."""
        if self["library"] == "unreadable":
            return "the loop changes an object whose state cannot be read"
        if self["fault"] == "standby_has_other_data":
            return "the only standby has other data"
        if self["form"] != "unchanged" and self["folder"] == "refuse" and self["fault"] in ("deadline", "stop_file"):
            return "the exit of a program with the two calls ends its training, and it refuses a finished one's folder"
        if self["own_fault"].endswith("always"):
            return f"the phase {self['phase']} fails in every attempt"
        return ""

    @property
    def _planned(self) -> list[str]:
        """The actions in their order. Those that have a fixed point are followed by a colon and that point."""
        return [*FAULTS[self["fault"]][1].split(), *SECOND_FAULTS[self["second_fault"]][1].split()]

    @property
    def actions(self) -> list[str]:
        return [each.partition(":")[0] for each in self._planned]

    @property
    def loses_host(self) -> bool:
        return any(action.startswith("lose_host") for action in self.actions)

    @property
    def faults(self) -> str:
        """The value of the variable FAULTS."""
        chance = random.Random(f"{self.seed} steps")
        planned = [str(chance.randrange(int(self["ranks"])))]
        step = chance.randrange(STEPS + 2, EPOCHS * STEPS - 2)
        if self["interval"] == "auto":  # a snapshot should have more than the first epoch
            step = max(step, chance.randrange(2 * STEPS + 5, EPOCHS * STEPS - 2))
        for action in self._planned:
            is_in_save = self["files"] == "interrupted_save" and action in ("kill", "lose_host")
            point = "save" if is_in_save else self["point"]
            if action in ENDINGS or len(self.actions) > 1:  # the loop must go on after these
                point = point.replace("end", "step")
                step = min(step, (EPOCHS - 1) * STEPS)
            planned.append(f"{action}:0" if ":" in action else f"{action}:{point}:{step}")
            step += chance.randrange(-2, STEPS)
        return " ".join(planned)


def draw_axes(seed: int, axes: Mapping[str, Mapping[str, float]]) -> dict[str, str]:
    return {
        axis: random.Random(f"{seed} {axis}").choices(list(weights), list(weights.values()))[0]
        for axis, weights in axes.items()
    }


def override(choices: dict[str, str], fixed: Mapping[str, str], axes: Mapping[str, Collection[str]]) -> dict[str, str]:
    """Return the choices with those in ``fixed``. Raises ValueError for one that ``axes`` does not have."""
    for axis, value in fixed.items():
        if axis not in axes:
            raise ValueError(f"there is no axis {axis!r}; expected one of {', '.join(axes)}")
        names = filter(None, value.split("+")) if axis == "outputs" else [value]
        if not all(name in axes[axis] for name in names):
            raise ValueError(f"{axis} cannot be {value!r}; expected one of {', '.join(axes[axis])}")
    return {**choices, **fixed}


def _make_room_for_own_fault(choices: dict[str, str]) -> None:
    """Change the choices that would keep a fault of lmres from striking."""
    choices["second_fault"] = "none"  # together they could use up the attempts
    if snippets.FOLDERS[choices["folder"]].wrapper:
        choices["folder"] = "rmtree"  # the workers of a script are not forked, so nothing is planted in them
    if LIBRARIES[choices["library"]].layer:
        choices["library"] = "none"  # each combination would need an origin of its own
    if choices["phase"] in REFUSAL_PHASES:
        choices["fault"] = "standby_has_other_data"


def draw(seed: int, fixed: Mapping[str, str] | None = None) -> Program:
    """Return the program of a seed. ``fixed`` overrides some of its choices."""
    choices = draw_axes(seed, AXES)
    weights = _weights(snippets.OUTPUTS)
    outputs = random.Random(f"{seed} outputs").choices(list(weights), list(weights.values()), k=4)
    choices["outputs"] = "+".join(dict.fromkeys(outputs))
    choices = override(choices, fixed or {}, AXES | {"outputs": weights})

    if choices["own_fault"] != "none":
        _make_room_for_own_fault(choices)
    if snippets.FOLDERS[choices["folder"]].wrapper:
        choices["ranks"] = "1"  # each rank would run the script's commands
        choices["second_fault"] = "none"  # each start imports torch, which takes longer than all else
        if LIBRARIES[choices["library"]].layer:
            choices["library"] = "none"
    if len(FAULTS[choices["fault"]][1].split()) > 1 or choices["fault"] == "standby_has_other_data":
        choices["second_fault"] = "none"
    if choices["fault"] in ("deadline", "stop_file"):
        choices["second_fault"] = "none"  # the program may end itself before its first fault
    if choices["fault"] not in ("kill", "exception"):  # there are two jobs at most, and one standby
        choices["second_fault"] = re.sub("^(preemption|lost_host)", "kill", choices["second_fault"])
    if choices["form"] != "unchanged" and not LIBRARIES[choices["library"]].load:
        choices["library"] = "none"  # no program could register it
    if choices["files"] == "cache":  # a job with other arguments may delete all that the loop has read back
        choices["outputs"] = choices["outputs"].replace("updated_json", "configuration")
        choices["outputs"] = "+".join(dict.fromkeys(choices["outputs"].split("+")))
    if choices["files"] == "interrupted_save":
        choices["ranks"] = "1"  # only rank 0 saves
    if choices["library"] == "unreadable":
        choices["checkpoint"] = "none"  # the run would continue from it, and no checkpoint can have that object
    if Program(seed, choices).loses_host:
        choices["launcher"] = "torchrun"  # agents on one machine need their own node ids
    if choices["form"] != "unchanged" and choices["fault"] in ("deadline", "stop_file"):
        choices["directory"] = "yes"  # the two calls do not tell an early exit from the end of the training
    return Program(seed, choices)

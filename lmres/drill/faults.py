"""The kinds of faults that a drill can cause, and what has to follow from each."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from lmres.scout.failures import FailureClass


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultKind:
    """What one kind of fault is, and what is expected after it.

    - ``text``: what happens, for people.
    - ``expected``: the failure class that the agents must report. None: nothing needs to be reported.
    - ``restarts``: all workers must start again, unless the policy says that this class is only reported.
    - ``inside``: the program itself has to do it, so it works only with the built-in program.
    - ``weight``: how often it is chosen among random faults, relative to the others.
    """

    text: str
    expected: FailureClass | None
    restarts: bool = True
    inside: bool = False
    weight: int = 0


def _inside(text: str, expected: FailureClass) -> FaultKind:
    return FaultKind(text=text, expected=expected, inside=True)


KINDS: Final = {
    "kill_worker": FaultKind(text="a worker is killed", expected="process_crash", weight=6),
    "stop_worker": FaultKind(text="a worker is stopped (SIGSTOP)", expected="hang", weight=2),
    "slow": FaultKind(text="a worker gets a third of its time", expected="straggler"),
    "kill_agent": FaultKind(text="an agent is killed", expected="node_lost", weight=2),
    "kill_node": FaultKind(text="an agent and all its processes are killed", expected="node_lost", weight=3),
    "stop_agent": FaultKind(text="an agent is stopped (SIGSTOP)", expected="node_lost", weight=1),
    "unhealthy": FaultKind(text="the health command of a host fails", expected="node_unhealthy", weight=1),
    "drain": FaultKind(text="the operator drains a node", expected=None, weight=1),
    "kill_vault": FaultKind(text="a vault is killed", expected=None, restarts=False, weight=2),
    "kill_guardian": FaultKind(text="a guardian is killed", expected=None, restarts=False, weight=1),
    "kill_standby": FaultKind(text="a standby is killed", expected=None, restarts=False, weight=2),
    "exception": _inside("a worker raises an exception", "user_exception"),
    "out_of_memory": _inside("an allocation fails in a worker", "out_of_memory"),
    "hang": _inside("the training thread of a worker sleeps", "hang"),
    "hang_in_c": _inside("the training thread of a worker is busy in C code", "hang"),
    "hang_in_loader": _inside("a worker waits for its data", "hang"),
    "hang_in_save": _inside("a worker is stuck while it saves a file", "hang"),
    "skip_collective": _inside("a rank skips a collective", "collective_desync"),
    "other_shape": _inside("a rank enters a collective with another shape", "collective_desync"),
    "flip_bit": _inside("a bit flips in a parameter", "silent_corruption"),
    "flip_moment": _inside("a bit flips in a moment of the optimizer", "silent_corruption"),
    "wrong_layer": _inside("a layer of one rank computes wrongly", "silent_corruption"),
}

"""The faults that a drill can inject, and the reaction that it expects to each."""

from dataclasses import dataclass
from typing import Final

from lmres.scout.failures import FailureClass


@dataclass(frozen=True, slots=True)
class FaultKind:
    """A kind of fault, and the expected reaction to it.

    Attributes:
        description: A human-readable description of the fault.
        failure_class: The failure class that the agents must report, or None if no report is required.
        restarts: Whether the workers must restart, unless the policy only reports this failure class.
        in_program: Whether the training program injects the fault itself, which only the built-in program can do.
        weight: The relative frequency among random faults.
    """

    description: str
    failure_class: FailureClass | None
    restarts: bool = True
    in_program: bool = False
    weight: int = 0


FAULT_KINDS: Final = {
    "kill_worker": FaultKind("a worker is killed", "process_crash", weight=6),
    "stop_worker": FaultKind("a worker is stopped (SIGSTOP)", "hang", weight=2),
    "slow": FaultKind("a worker is slowed to a third of its speed", "straggler"),
    "kill_agent": FaultKind("an agent is killed", "node_lost", weight=2),
    "kill_node": FaultKind("an agent and all its processes are killed", "node_lost", weight=3),
    "stop_agent": FaultKind("an agent is stopped (SIGSTOP)", "node_lost", weight=1),
    "unhealthy": FaultKind("the health command of a host fails", "node_unhealthy", weight=1),
    "drain": FaultKind("the operator drains a node", None, weight=1),
    "kill_vault": FaultKind("a vault (snapshot process) is killed", None, restarts=False, weight=2),
    "kill_guardian": FaultKind("a guardian (worker cleanup process) is killed", None, restarts=False, weight=1),
    "kill_standby": FaultKind("a standby is killed", None, restarts=False, weight=2),
    "exception": FaultKind("a worker raises an exception", "user_exception", in_program=True),
    "out_of_memory": FaultKind("an allocation fails in a worker", "out_of_memory", in_program=True),
    "hang": FaultKind("the training thread of a worker sleeps", "hang", in_program=True),
    "hang_in_c": FaultKind("the training thread of a worker is busy in C code", "hang", in_program=True),
    "hang_in_loader": FaultKind("a worker hangs in its data loader", "hang", in_program=True),
    "hang_in_save": FaultKind("a worker is stuck while it saves a file", "hang", in_program=True),
    "skip_collective": FaultKind("a rank skips a collective", "collective_desync", in_program=True),
    "other_shape": FaultKind("a rank enters a collective with a wrong shape", "collective_desync", in_program=True),
    "flip_bit": FaultKind("a bit flips in a parameter", "silent_corruption", in_program=True),
    "flip_moment": FaultKind("a bit flips in the optimizer state", "silent_corruption", in_program=True),
    "wrong_layer": FaultKind("a layer of one rank computes wrong results", "silent_corruption", in_program=True),
    "nan": FaultKind("the loss of one rank is NaN, once", "bad_numbers", in_program=True),
}

"""The states of a process among its replicas, and the rules that hold in all of them.

The README of the package has the table of transitions. Only ``Replicas`` changes the state.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

import torch

from lmres.quorum.collectives.nccl import NcclUse
from lmres.quorum.epoch import HeldState, MemberProgress
from lmres.system.time_limit import TimeLimit


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaRules:
    """How the replicas of a run train together.

    Attributes:
        size: The number of slots.
        least: Training waits while fewer replicas take part.
        enters_every: Newcomers enter only after each so many steps.
        trains_alone: Gradients are not averaged, so the replicas are equal only when newcomers may enter.
        nccl: Set if the tensors of GPUs are reduced with NCCL.
        may_return: A process that the others have removed keeps its state and joins again. Otherwise it ends, and its
            agent restarts it.
        state_s: The least time that the program gets to return its state for a newcomer.
    """

    size: int = 1
    least: int = 1
    enters_every: int = 1
    trains_alone: bool = False
    nccl: NcclUse | None = None
    may_return: bool = False
    state_s: float = 60.0


class Alone:
    """The process has not joined. Its program runs in an epoch of its own."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Entering:
    """The process is a member that does not take part yet. It asks the others for the training state.

    Attributes:
        holds: The state that it brings.
        least: It waits for so many members, in place of ``ReplicaRules.least``.
        is_in_loop: Its program has run its set-up alone, and takes part only after ``Replicas.take_part``.
        is_far: It asks only for the program's variables.
        memory: Where it receives the state, if that fits there.
        stored: Returns what it sends to the others if its stored state is the newest.
    """

    holds: HeldState = HeldState.NOTHING
    least: int | None = None
    is_in_loop: bool = False
    is_far: bool = False
    memory: torch.Tensor | None = None
    stored: Callable[[], object] | None = None


class Skipping(Entering):
    """The process has given up its step, and joins again at the next one. Its collectives reach no other replica."""


@dataclass(frozen=True, slots=True)
class Restoring:
    """The program loads the state of ``source``, while the other members wait in their next collective."""

    source: MemberProgress


class Training:
    """The process takes part in the collectives."""


@dataclass(frozen=True, slots=True)
class Finishing:
    """The program has ended. Until ``limit`` is over, the process still sends results to members that lack them."""

    limit: TimeLimit


ReplicaState: TypeAlias = Alone | Entering | Restoring | Training | Finishing

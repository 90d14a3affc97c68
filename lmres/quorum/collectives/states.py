"""The states of a process among its replicas, and the rules that hold in all of them.

The README of the package has the table of transitions. Only ``QuorumSession`` changes the state.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

import torch

from lmres.quorum.collectives.nccl import NcclAvailability
from lmres.quorum.epoch import HeldState, MemberProgress
from lmres.system.time_limit import TimeLimit


@dataclass(frozen=True, slots=True, kw_only=True)
class QuorumConfig:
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

    num_slots: int = 1
    min_replicas: int = 1
    sync_every: int = 1
    uses_local_steps: bool = False
    nccl: NcclAvailability | None = None
    can_rejoin: bool = False
    state_dict_timeout_s: float = 60.0


class NotJoined:
    """The process has not joined. Its program runs in an epoch of its own."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoiningQuorum:
    """The process is a member that does not take part yet. It asks the others for the training state.

    Attributes:
        holds: The state that it brings.
        least: It waits for so many members, in place of ``QuorumConfig.min_replicas``.
        is_in_loop: Its program has run its set-up alone, and takes part only after ``QuorumSession.start_participating``.
        is_far: It asks only for the program's variables.
        memory: Where it receives the state, if that fits there.
        stored: Returns what it sends to the others if its stored state is the newest.
    """

    held_state: HeldState = HeldState.NOTHING
    min_replicas: int | None = None
    is_in_loop: bool = False
    variables_only: bool = False
    recv_buffer: torch.Tensor | None = None
    load_snapshot: Callable[[], object] | None = None


class Skipping(JoiningQuorum):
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


ReplicaState: TypeAlias = NotJoined | JoiningQuorum | Restoring | Training | Finishing

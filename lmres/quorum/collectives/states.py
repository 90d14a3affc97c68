"""The settings of a quorum, and the states that a process passes through as a member.

Only ``QuorumSession`` changes the state. The README of ``lmres.quorum`` lists the transitions.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeAlias

import torch

from lmres.quorum.collectives.buffers import ReceiveBuffers
from lmres.quorum.collectives.direct_link import HealAddresses
from lmres.quorum.collectives.nccl import NcclAvailability
from lmres.quorum.epoch import NO_TIMELINE, HeldState, MemberProgress
from lmres.system.time_limit import TimeLimit


@dataclass(frozen=True, slots=True, kw_only=True)
class QuorumConfig:
    """Settings for how the replicas of a run train together.

    Attributes:
        num_slots: The number of replicas in a complete quorum.
        has_fixed_size: Whether the program has ranks for ``num_slots`` replicas. A ``Manager`` takes any number.
        min_replicas: Training waits while fewer replicas participate.
        sync_every: Replicas join and leave only at steps that are a multiple of this.
        uses_local_steps: Whether replicas train without averaging gradients, so that they are equal only every
            ``sync_every`` steps.
        nccl: Set if GPU tensors are reduced with NCCL instead of gloo.
        can_rejoin: Whether an evicted process keeps its state and rejoins. Otherwise it exits, and its agent restarts
            it.
        state_dict_timeout_s: The minimum time that a donor's program gets to return its state.
        heal_addresses: The addresses of this host among which healing chooses the fastest link.
    """

    num_slots: int = 1
    has_fixed_size: bool = False
    min_replicas: int = 1
    sync_every: int = 1
    uses_local_steps: bool = False
    nccl: NcclAvailability | None = None
    can_rejoin: bool = False
    state_dict_timeout_s: float = 60.0
    heal_addresses: HealAddresses = field(default_factory=HealAddresses)


class NotJoined:
    """The process is not a member yet. Its collectives run in a solo epoch, and reach no other replica."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoiningQuorum:
    """The process is a member that does not participate yet. The fields describe its request to be healed.

    Attributes:
        held_state: The kind of training state that the process already has.
        timeline_id: The timeline id in the snapshot from which that state comes.
        min_replicas: The number of members to wait for. Overrides ``QuorumConfig.min_replicas``.
        is_in_loop: Whether the program has run its setup alone. If so, the process participates only after
            ``QuorumSession.start_participating``.
        variables_only: Whether to request only the program's variables instead of the complete state.
        recv_buffer: Preallocated memory that receives the state (see ``transport.receive``).
        load_snapshot: Returns the state to donate if this process's stored snapshot is the newest in the quorum.
    """

    held_state: HeldState = HeldState.NOTHING
    timeline_id: int = NO_TIMELINE
    min_replicas: int | None = None
    is_in_loop: bool = False
    variables_only: bool = False
    recv_buffer: torch.Tensor | ReceiveBuffers | None = None
    load_snapshot: Callable[[], object] | None = None


class Skipping(JoiningQuorum):
    """The process is skipping its step, and rejoins at the next one. Its collectives reach no other replica."""


@dataclass(frozen=True, slots=True)
class Restoring:
    """The program loads the state of ``source``, while the other members wait in their next collective."""

    source: MemberProgress


class Training:
    """The process participates in the quorum's collectives."""


@dataclass(frozen=True, slots=True)
class Finishing:
    """The program has finished. Until ``limit`` expires, the process still sends results to members that lack them."""

    limit: TimeLimit


ReplicaState: TypeAlias = NotJoined | JoiningQuorum | Restoring | Training | Finishing

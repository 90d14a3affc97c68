"""The keys and records that a lighthouse shares with its clients, and the rule by which it forms a quorum.

These quorums are for programs that use ``LighthouseClient``. A ``Manager`` only reads the settings, because its
replicas commit their membership epochs themselves.
"""

from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from lmres.store.api import ROOT

KEY_PREFIX = f"{ROOT}/lighthouse/"
SETTINGS_KEY = f"{KEY_PREFIX}settings"
INBOX_PREFIX = f"{KEY_PREFIX}in/"
HEARTBEAT_PREFIX = f"{INBOX_PREFIX}beat/"
REQUEST_PREFIX = f"{INBOX_PREFIX}request/"
RESPONSE_PREFIX = f"{KEY_PREFIX}answers/"
DEFAULT_PORT = 29510
MAX_SETTING_VALUE = 86_400_000


class LighthouseSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings that a lighthouse publishes to its clients. ``LighthouseServer`` documents the fields."""

    min_replicas: int
    join_timeout_ms: int
    quorum_tick_ms: int
    heartbeat_timeout_ms: int


class QuorumMember(msgspec.Struct, frozen=True):
    """A member of a quorum, as described by its quorum request.

    Attributes:
        replica_id: The unique id of the replica.
        address: The address at which other replicas reach the replica.
        store_address: The address of the replica's store.
        step: The replica's current step.
        world_size: The number of processes in the replica.
        shrink_only: Whether the replica asked to exclude new members.
        data: Additional JSON-serializable data.
    """

    replica_id: str
    address: str = ""
    store_address: str = ""
    step: int = 0
    world_size: int = 0
    shrink_only: bool = False
    data: dict[str, Any] | None = None


class Timestamp(msgspec.Struct, frozen=True):
    """A Unix timestamp, split into seconds and nanoseconds."""

    seconds: int
    nanos: int


class Quorum(msgspec.Struct, frozen=True):
    """A set of replicas that the lighthouse has selected to train together.

    Attributes:
        quorum_id: A number that increases whenever the membership changes.
        participants: The members, sorted by replica id.
        created: When the quorum formed, according to the lighthouse's clock.
    """

    quorum_id: int
    participants: list[QuorumMember]
    created: Timestamp


class QuorumResponse(msgspec.Struct, frozen=True):
    """The lighthouse's response to a set of quorum requests.

    Attributes:
        requests: The store revisions that identify the answered requests.
        quorum: The new quorum, or None if it exceeds the store's size limit.
    """

    requests: list[int]
    quorum: Quorum | None


def next_members(
    settings: LighthouseSettings,
    waiting: Mapping[str, QuorumMember],
    alive: Collection[str],
    previous_members: Collection[str],
    waited_ms: float,
) -> list[str]:
    """Select the members of the next quorum.

    A quorum forms immediately once all previous members are waiting. Otherwise it needs ``min_replicas`` and a majority
    of the live replicas, and waits up to ``join_timeout_ms`` for the rest.

    Args:
        settings: The lighthouse's settings.
        waiting: The live replicas that have requested a quorum, by id.
        alive: The ids of all replicas with a recent heartbeat.
        previous_members: The ids in the previous quorum.
        waited_ms: The age of the oldest pending request.

    Returns:
        The sorted replica ids, or an empty list if no quorum can form yet.
    """
    shrink_only = bool(previous_members) and any(member.shrink_only for member in waiting.values())
    members = sorted(replica_id for replica_id in waiting if replica_id in previous_members or not shrink_only)
    if previous_members and all(replica_id in waiting for replica_id in previous_members):
        return members

    is_majority = len(waiting) > len(alive) // 2  # prevents split brain
    is_wait_over = len(waiting) == len(alive) or waited_ms >= settings.join_timeout_ms
    if len(members) >= settings.min_replicas and is_majority and is_wait_over:
        return members
    return []

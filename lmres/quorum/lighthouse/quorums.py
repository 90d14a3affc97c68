"""What a lighthouse and its clients send each other, and the rule by which it forms a quorum.

A ``Manager`` reads only the settings: its replicas commit their epochs themselves. The quorums are for programs with a
strategy of their own.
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
    """The arguments of ``LighthouseServer``, as its clients read them."""

    min_replicas: int
    join_timeout_ms: int
    quorum_tick_ms: int
    heartbeat_timeout_ms: int


class QuorumMember(msgspec.Struct, frozen=True):
    """What a replica has said of itself when it asked for a quorum.

    Args:
        replica_id: Unique among the replicas.
        address: Where the others reach it.
        store_address: That of its store.
        step: Its step.
        world_size: The number of its processes.
        shrink_only: It wants no new members.
        data: Anything else that JSON can hold.
    """

    replica_id: str
    address: str = ""
    store_address: str = ""
    step: int = 0
    world_size: int = 0
    shrink_only: bool = False
    data: dict[str, Any] | None = None


class Timestamp(msgspec.Struct, frozen=True):
    """A Unix time."""

    seconds: int
    nanos: int


class Quorum(msgspec.Struct, frozen=True):
    """The replicas that go on together.

    Args:
        quorum_id: Rises whenever the members change.
        participants: In the order of their ids.
        created: By the clock of the lighthouse.
    """

    quorum_id: int
    participants: list[QuorumMember]
    created: Timestamp


class QuorumResponse(msgspec.Struct, frozen=True):
    """The answer to the ``requests`` with these revisions. ``quorum``: None if it is too large for the store."""

    requests: list[int]
    quorum: Quorum | None


def next_members(
    settings: LighthouseSettings,
    waiting: Mapping[str, QuorumMember],
    alive: Collection[str],
    previous_members: Collection[str],
    waited_ms: float,
) -> list[str]:
    """Return the members of the next quorum, or none if it is too early. ``asking``: the living replicas that wait for
    one. ``last``: the members of the last one. ``waited_ms``: how long the first request has waited."""
    shrink_only = bool(previous_members) and any(member.shrink_only for member in waiting.values())
    members = sorted(replica_id for replica_id in waiting if replica_id in previous_members or not shrink_only)
    if previous_members and all(replica_id in waiting for replica_id in previous_members):
        return members

    is_majority = len(waiting) > len(alive) // 2  # else two quorums could go on side by side
    is_wait_over = len(waiting) == len(alive) or waited_ms >= settings.join_timeout_ms
    if len(members) >= settings.min_replicas and is_majority and is_wait_over:
        return members
    return []

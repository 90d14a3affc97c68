"""The memory budget of a host with 8 GPUs and 2 TB, of which a vault may use half."""

import pytest

from lmres.gemini.protocol.budget import (
    MemoryNeeds,
    RankBufferSize,
    compute_budget,
    describe_shortage,
    match_sizes,
    memory_factor,
)
from lmres.gemini.protocol.limits import VaultHeadroom

GB = 10**9
OWN = 10**6
LIMIT = 1000 * GB


def host(size: int, *, shards: int, copies: int | None = None, replay: bool = True) -> MemoryNeeds:
    """Return the needs of 8 ranks. ``copies``: the other host's shards that are not here, None if not known yet."""
    ranks = tuple(RankBufferSize(shared_bytes=size, local_bytes=OWN, content_id=rank % shards) for rank in range(8))
    if copies is None:
        return MemoryNeeds(ranks=ranks, peers=1, replay=replay)
    held = copies * size + 8 * OWN
    return MemoryNeeds(ranks=ranks, peers=1, copies=(held,), expected_copies=held, replay=replay)


@pytest.mark.parametrize(
    ("size", "shards", "copies", "buffers", "lacks", "gigabytes"),
    [
        (42, 1, 0, 4, "", 168),  # DDP
        (400, 1, 0, 2, "replay", 800),
        (42, 2, 0, 4, "", 336),  # HSDP
        (42, 8, 0, 2, "replay", 672),
        (15, 8, 8, 4, "", 960),  # FSDP
        (30, 8, 8, 2, "replay", 960),
        (42, 8, 8, 2, "copies", 672),
        (63, 8, 8, 0, "state", 0),
    ],
)
def test_what_fits(size: int, shards: int, copies: int, buffers: int, lacks: str, gigabytes: int) -> None:
    found = compute_budget(host(size * GB, shards=shards, copies=copies), LIMIT)
    assert (found.buffers, found.lacks, found.total_bytes // GB) == (buffers, lacks, gigabytes)


def test_eight_replicas_of_42_gb_are_protected_with_84() -> None:
    needs, least = host(42 * GB, shards=1, copies=0), 84 * GB + 2 * 16 * OWN
    found = compute_budget(needs, least)
    assert (found.buffers, found.hosts, found.stores_once, found.total_bytes) == (2, 1, True, least)
    assert compute_budget(needs, least - 1).lacks == "copies"


def test_replay_waits_until_the_copies_are_known() -> None:
    found = compute_budget(host(20 * GB, shards=8), LIMIT)
    assert (found.buffers, found.lacks) == (2, "")
    assert compute_budget(host(20 * GB, shards=8, copies=0), LIMIT).buffers == 4


def test_small_replicas_keep_a_shared_part_each() -> None:
    assert not compute_budget(host(2 * 10**6, shards=1), LIMIT).stores_once
    assert compute_budget(host(2 * 10**6, shards=1), 100 * 10**6).stores_once
    assert compute_budget(host(GB, shards=1), LIMIT).total_bytes // GB == 4


@pytest.mark.parametrize(
    ("size", "texts"),
    [
        (20, ("four snapshot buffers", "1192.2 GiB", "at least 0.65", "detection.corruption.replay")),
        (42, ("312.9 GiB", "1251.7 GiB", "at least 0.68", "checkpoint.replicas")),
        (200, ("2980.2 GiB", "more memory", "more hosts")),
    ],
)
def test_the_message_says_what_is_needed_what_is_there_and_what_to_change(size: int, texts: tuple[str, ...]) -> None:
    room = VaultHeadroom(available=2 * LIMIT, held=0, fraction=0.5)
    message = describe_shortage(compute_budget(host(size * GB, shards=8, copies=8), room.limit), room)
    assert all(text in message for text in (*texts, "931.3 GiB", "checkpoint.memory_limit_fraction 0.5")), message


@pytest.mark.parametrize("replay", [False, True])
@pytest.mark.parametrize("copies", [0, 1, 2])
def test_the_formula_gives_the_largest_state_that_fits(copies: int, replay: bool) -> None:
    def lacks(size: int) -> str:
        ranks = (RankBufferSize(shared_bytes=size, local_bytes=0, content_id=0),)
        return compute_budget(MemoryNeeds(ranks=ranks, copies=(size,) * copies, replay=replay), LIMIT).lacks

    size = LIMIT // memory_factor(shards=64, replicas=1 + copies, replay=replay, files=False)
    assert not lacks(size) and lacks(size + 1)


def test_buffers_are_matched_by_their_size() -> None:
    assert match_sizes([4, 4, 8], [4, 16, 8, 8]) == ([4], [16, 8])

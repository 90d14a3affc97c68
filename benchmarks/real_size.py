"""Records of the size that a large training has: 8 ranks a host, long host names, sharded state, files."""

from __future__ import annotations

import hashlib

from lmres.gemini.protocol.inventory import (
    PART_NAMES,
    SnapshotInfo,
    SnapshotInventory,
    StatePart,
    StorageTier,
    encode_topology,
    select_for_report,
)
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Lease, Member, VaultSummary
from lmres.scout.hangs.report import RankTiming

RANKS = 8
RACK = 16
"""Hosts in one failure domain."""
FILES_EVERY = 1_000


def _random(*what: object) -> str:
    return hashlib.md5(repr(what).encode()).hexdigest()


def _port(*what: object) -> int:
    return 32_768 + int(_random(*what), 16) % 28_232


def name_of(number: int) -> str:
    return f"gpu-{number:05d}-{_random(number)[:10]}.training.us-east-2.compute.internal"


def member_of(number: int) -> Member:
    name, boot = name_of(number), _random("boot", number)
    return Member(
        node_id=name,
        incarnation=_random("incarnation", number)[:16],
        address=f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}",
        host=name,
        boot_id=f"{boot[:8]}-{boot[8:12]}-{boot[12:16]}-{boot[16:20]}-{boot[20:]}",
        pid=100_000 + number,
        pid_start=123_456_789,
        failure_domain=f"rack-{number // RACK:04d}",
        state_dir=f"/var/tmp/lmres/pretraining/{name}",
        pulse_port=_port("pulse", name),
        kernel="6.8.0-1021-aws",
        lmres="0.3.0",
        torch="2.9.1+cu128",
        python="3.12.3",
        join_timeout_s=600,
    )


def lease_of(slot: int | None, step: int) -> Lease:
    """Return ``CycleInputs.lease`` of a node that trains, or of a standby."""
    ranks = () if slot is None else range(slot * RANKS, (slot + 1) * RANKS)
    return Lease(
        incarnation="",
        counter=0,
        step=None if slot is None else step,
        warm=RANKS,
        keeping=VaultSummary(
            memory_bytes=832 << 30,
            memory_limit_bytes=1 << 40,
            safe_step=step - 1,
            copies=2,
            copies_wanted=2,
            durable_step=step - step % FILES_EVERY,
            verified_step=step - 1,
            interval_steps=1,
            overhead={"capture": 0.0123, "replay": 0.0045},
            bytes_per_s=11_000_000_000,
            state_bytes=208 << 30,
            copies_bytes=208 << 30,
            buffers=2,
        ),
        paces=tuple(
            RankTiming(rank=rank, steps=step, busy_us=step * 812_345, input_us=step * 1_234, waiting_us=step * 98_765)
            for rank in ranks
        ),
        clock_s=1_800_000_000.123,
    )


def holdings_of(member: Member, plan: Plan | None, generation: int, step: int) -> SnapshotInventory:
    """Return what the vault of a node reports after ``step``: two steps in memory, and two of its own in files.

    It also holds the copies of the slot half the group away, which is in another rack.
    """
    slot = plan.slot_of(member.node_id, member.incarnation) if plan is not None else None
    copies: tuple[SnapshotInfo, ...] = ()
    if plan is not None and slot is not None:
        nodes, written = len(plan.active), step - step % FILES_EVERY
        memory = [c for s in (slot, (slot + nodes // 2) % nodes) for c in _copies(plan, s, (step - 1, step), "memory")]
        files = _copies(plan, slot, tuple(s for s in (written - FILES_EVERY, written) if s > 0), "durable")
        copies = select_for_report(memory, files)
    return SnapshotInventory(
        node_id=member.node_id,
        incarnation=member.incarnation,
        generation=generation,
        address=member.address,
        port=_port("vault", member.node_id),
        copies=copies,
        ever=bool(copies),
    )


def _copies(plan: Plan, slot: int, steps: tuple[int, ...], place: StorageTier) -> list[SnapshotInfo]:
    topology = encode_topology(nodes=len(plan.active), local_world_size=RANKS)
    return [
        SnapshotInfo(
            rank=rank,
            step=step,
            origin=plan.origin,
            shared=StatePart(digest=_random("shared", rank, step), length=26 << 30),
            own=StatePart(digest=_random("own", rank, step), length=1_234_567),
            has=PART_NAMES,
            place=place,
            finite=True,
            trust="verified",
            topology=topology,
            history=1,
        )
        for rank in range(slot * RANKS, (slot + 1) * RANKS)
        for step in steps
    ]

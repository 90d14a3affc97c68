"""Helpers that build observations of ranks for hang localization."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from lmres.scout.hangs.report import CollectiveRecord, GroupObservation, HangReport, WorkerObservation

TIMEOUT_MS = 3_000
QUIET_MS = 3_100


def marks(count: int, *, per_step: int = 2, shape: str = "float32[8]", last: int = 16) -> tuple[CollectiveRecord, ...]:
    """Return operations 1 to ``count``, the same for all ranks."""
    found = [
        CollectiveRecord(
            number=n, op="allreduce", shape=shape if n % per_step else "float32[1024]", step=(n - 1) // per_step
        )
        for n in range(1, count + 1)
    ]
    return tuple(found[-last:])


def group(
    entered: int,
    left: int | None = None,
    *,
    ranks: Sequence[int] = (),
    name: str = "0",
    recent: tuple[CollectiveRecord, ...] | None = None,
) -> GroupObservation:
    return GroupObservation(
        name=name,
        ranks=tuple(ranks),
        entered=entered,
        left=entered if left is None else left,
        recent=marks(entered) if recent is None else recent,
    )


def worker(rank: int, *groups: GroupObservation, **fields: Any) -> WorkerObservation:
    """Return a worker that was quiet for longer than its timeout. It waits if it entered an operation and has not left
    it."""
    waits = any(g.entered > g.left for g in groups)
    made = WorkerObservation(
        rank=rank,
        local_rank=0,
        pid=100 + rank,
        step=5,
        phase="collective" if waits else "user",
        phase_ms=QUIET_MS,
        quiet_ms=QUIET_MS,
        state="S",
        groups=groups,
        timeout_ms=TIMEOUT_MS,
    )
    return replace(made, **fields)


def node(rank: int) -> str:
    return "abcdefghijklmnopqrstuvwxyz"[rank]


def report_of(*workers: WorkerObservation, **fields: Any) -> HangReport:
    """Return the first alarm of node a."""
    usual = {"generation": 1, "node_id": "a", "incarnation": "i", "number": 1, "alarm": True, "timeout_ms": TIMEOUT_MS}
    return HangReport(workers=workers, **(usual | fields))


def sights(*workers: WorkerObservation) -> list[HangReport]:
    """Put each worker on its own node: rank 0 on a, rank 1 on b."""
    return [report_of(w, node_id=node(w.rank), alarm=w.quiet_ms >= TIMEOUT_MS) for w in workers]

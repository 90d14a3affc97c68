"""On any mesh, with any program, and wherever the hosts stop: a hung rank is named, and no other."""

from dataclasses import dataclass, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lmres.scout.hangs.localize import localize, localize_timeout
from lmres.scout.hangs.report import DeviceObservation, GroupObservation, WorkerObservation
from tests.unit.scout.sightings_kit import QUIET_MS, sights, worker

AXES = ("world", "row", "column")


@dataclass(frozen=True)
class Call:
    """A span. It launches a collective on ``axis``, if any, and ends when all have launched that of ``needs``."""

    axis: str | None
    needs: int | None


@dataclass(frozen=True)
class Mesh:
    rows: int
    columns: int

    @property
    def ranks(self) -> range:
        return range(self.rows * self.columns)

    def members(self, axis: str, rank: int) -> tuple[int, ...]:
        def line(r: int) -> int:
            return {"world": 0, "row": r // self.columns, "column": r % self.columns}[axis]

        return tuple(r for r in self.ranks if line(r) == line(rank))


@st.composite
def programs(draw: st.DrawFn) -> list[Call]:
    """Synchronous collectives, and asynchronous ones that are waited for later. All ranks meet at the end."""
    calls: list[Call] = []
    launched: list[int] = []
    for kind in draw(st.lists(st.sampled_from(["sync", "async", "wait"]), max_size=12)):
        if kind == "wait" and launched:
            calls.append(Call(None, launched.pop(0)))
        else:
            launched += [len(calls)] if kind == "async" else []
            calls.append(Call(draw(st.sampled_from(AXES)), None if kind == "async" else len(calls)))
    calls += [Call(None, at) for at in launched]
    return [*calls, Call("world", len(calls))]


def run(mesh: Mesh, calls: list[Call], limits: dict[int, int]) -> dict[int, int]:
    """Return the events that each device passes, two for a span. ``limits``: the spans that it can begin."""
    passed = dict.fromkeys(mesh.ranks, 0)

    def can_pass(rank: int) -> bool:
        at, is_inside = divmod(passed[rank], 2)
        if not is_inside:
            return at < limits[rank]
        needs = calls[at].needs
        return needs is None or all(passed[r] > 2 * needs for r in mesh.members(calls[needs].axis or "", rank))

    while moving := [r for r in mesh.ranks if can_pass(r)]:
        passed[moving[0]] += 1
    return passed


def observed(mesh: Mesh, calls: list[Call], rank: int, queued: int, passed: int) -> WorkerObservation:
    groups = []
    for axis in AXES:
        members = mesh.members(axis, rank)
        entered, started = (sum(c.axis == axis for c in calls[:end]) for end in (queued, (passed + 1) // 2))
        if entered and len(members) > 1:
            name = f"{axis}{members[0]}"
            groups.append(GroupObservation(name=name, ranks=members, entered=entered, left=0, started=started))
    state = "waits" if passed % 2 else "works" if passed < 2 * queued else "idle"
    stood_ms = 0 if state == "idle" else QUIET_MS
    device = DeviceObservation(state=state, quiet_ms=stood_ms, stall_ms=stood_ms)
    return worker(rank, *groups, device=device if queued else None, phase="user")


@st.composite
def hangs(draw: st.DrawFn) -> tuple[int, list[WorkerObservation]]:
    """One rank stops before some span. Each host stops at some later call that waits for its device."""
    mesh, calls = Mesh(draw(st.integers(2, 3)), draw(st.integers(2, 3))), draw(programs())
    hung, at = draw(st.sampled_from(mesh.ranks)), draw(st.integers(0, len(calls) - 1))
    passed = run(mesh, calls, {r: at if r == hung else len(calls) for r in mesh.ranks})
    workers = []
    for rank in mesh.ranks:
        queued = draw(st.integers((passed[rank] + 1) // 2, len(calls)))
        phase = draw(st.sampled_from(["user", "forward", "backward", "optimizer"]))
        workers.append(replace(observed(mesh, calls, rank, queued, passed[rank]), phase=phase))
    return hung, workers


@pytest.mark.slow
@given(hangs())
def test_the_hung_rank_is_named(hang: tuple[int, list[WorkerObservation]]) -> None:
    hung, workers = hang
    found = localize(sights(*workers))
    assert (found.verdict, [s.rank for s in found.suspects], found.tolerated) == ("attributed", [hung], False)


@pytest.mark.slow
@given(hangs(), st.data())
def test_it_is_named_after_any_watchdog(hang: tuple[int, list[WorkerObservation]], data: st.DataObject) -> None:
    hung, workers = hang
    aborted = data.draw(st.sampled_from([w.rank for w in workers if w.device is not None and w.device.stall_ms]))
    workers = [replace(w, timeout_ms=600_000, state="Z" if w.rank == aborted else "S") for w in workers]
    found = localize_timeout(sights(*workers), {aborted})
    assert found is not None
    assert (found.verdict, [s.rank for s in found.suspects]) == ("attributed", [hung])


@pytest.mark.slow
@given(hangs(), st.data())
def test_old_or_missing_reports_never_blame_a_healthy_rank(
    hang: tuple[int, list[WorkerObservation]], data: st.DataObject
) -> None:
    hung, workers = hang

    def damaged(w: WorkerObservation) -> WorkerObservation:
        how = data.draw(st.sampled_from(["", "", "old", "blind"]))
        if how == "blind":
            return replace(w, blind="broken", groups=(), device=None)
        if not how or w.device is None:
            return w
        groups = tuple(replace(g, started=data.draw(st.integers(0, g.started or 0))) for g in w.groups)
        state = data.draw(st.sampled_from(["works", "waits"]))
        return replace(w, groups=groups, device=DeviceObservation(state=state, age_ms=QUIET_MS))

    silent = data.draw(st.sets(st.sampled_from([w.rank for w in workers]), max_size=2))
    reports = sights(*(damaged(w) for w in workers if w.rank not in silent))
    found = localize(reports, unreported={f"silent{r}": [r] for r in silent})
    assert found.verdict == "inconclusive" or [s.rank for s in found.suspects] == [hung]

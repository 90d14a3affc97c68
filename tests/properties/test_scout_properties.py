"""Properties of localization and straggler detection that hold for any group and any fault."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lmres.scout.hangs.localize import HangDiagnosis, Suspect, localize
from lmres.scout.hangs.report import (
    PHASES,
    CollectiveRecord,
    GroupObservation,
    HangReport,
    RankTiming,
    WorkerObservation,
)
from lmres.scout.straggler import StragglerDetector, StragglerVerdict
from tests.unit.scout.sightings_kit import group, report_of, worker

Ops = tuple[tuple[str, str], ...]

ops = st.lists(
    st.tuples(
        st.sampled_from(["allreduce", "broadcast", "_allgather_base"]),
        st.sampled_from(["float32[1]", "float32[8]", "bfloat16[8]"]),
    ),
    min_size=3,
    max_size=12,
).map(tuple)


def sight_of(rank: int, entered: Ops, size: int, *, waits: bool, **fields: object) -> WorkerObservation:
    recent = tuple(
        CollectiveRecord(number=i + 1, op=op, shape=shape, step=i // 2 + 1) for i, (op, shape) in enumerate(entered)
    )
    count = len(entered)
    seen = group(count, count - waits, ranks=range(size), recent=recent)
    return worker(rank, seen, step=9, **fields)


def hang_reports(workers: list[WorkerObservation], per_node: int = 1) -> list[HangReport]:
    nodes: dict[int, list[WorkerObservation]] = {}
    for w in workers:
        nodes.setdefault(w.rank // per_node, []).append(w)
    return [report_of(*on_node, node_id=f"n{n}") for n, on_node in sorted(nodes.items())]


@st.composite
def anything(draw: st.DrawFn) -> list[WorkerObservation]:
    """Ranks in any state: behind, ahead, stopped, blind, in any phase, in one or two groups."""
    size = draw(st.integers(1, 6))
    plain = draw(ops)
    found = []
    for rank in range(size):
        mine = plain[: draw(st.integers(0, len(plain)))]
        if mine and draw(st.booleans()):
            mine = (*mine[:-1], draw(ops)[0])
        w = sight_of(
            rank,
            mine,
            size,
            waits=draw(st.booleans()),
            phase=draw(st.sampled_from(PHASES)),
            state=draw(st.sampled_from(["R", "S", "D", "T", "t", "Z", ""])),
            quiet_ms=draw(st.sampled_from([0, 2_999, 3_000, 100_000])),
            blind=draw(st.sampled_from(["", "", "", "broken"])),
        )
        inner = draw(st.integers(0, 3))
        other = GroupObservation(name="7", ranks=(0, 1, 2), entered=inner, left=draw(st.integers(0, inner)))
        found.append(replace(w, groups=(*w.groups, other)) if draw(st.booleans()) else w)
    return found


def same_but_words(a: HangDiagnosis, b: HangDiagnosis) -> bool:
    return (a.failure_class, a.verdict, a.suspects, a.tolerated) == (
        b.failure_class,
        b.verdict,
        b.suspects,
        b.tolerated,
    )


@pytest.mark.slow
@given(anything(), st.data())
def test_the_order_of_observations_does_not_matter(workers: list[WorkerObservation], data: st.DataObject) -> None:
    made = hang_reports(workers, per_node=data.draw(st.integers(1, 2)))
    mixed = [replace(s, workers=tuple(data.draw(st.permutations(s.workers)))) for s in data.draw(st.permutations(made))]
    assert localize(mixed) == localize(made)


@pytest.mark.slow
@given(anything(), st.data())
def test_renaming_ranks_renames_suspects(workers: list[WorkerObservation], data: st.DataObject) -> None:
    """The verdict must not depend on rank numbers."""
    to = data.draw(st.permutations(range(len(workers))))

    def renamed(w: WorkerObservation) -> WorkerObservation:
        def ranks(g: GroupObservation) -> tuple[int, ...]:
            return tuple(sorted(to[r] if r < len(to) else r for r in g.ranks))

        return replace(w, rank=to[w.rank], groups=tuple(replace(g, ranks=ranks(g)) for g in w.groups))

    before = localize(hang_reports(workers))
    after = localize(hang_reports([renamed(w) for w in workers]))
    mapped = tuple(sorted((Suspect(node_id=f"n{to[s.rank]}", rank=to[s.rank]) for s in before.suspects), key=_rank))
    assert same_but_words(after, replace(before, suspects=mapped))


def _rank(suspect: Suspect) -> int:
    return suspect.rank


@pytest.mark.slow
@given(anything())
def test_suspects_were_reported_and_the_detail_is_bounded(workers: list[WorkerObservation]) -> None:
    found = localize(hang_reports(workers))
    assert {s.rank for s in found.suspects} <= {w.rank for w in workers}
    assert len({s.rank for s in found.suspects}) == len(found.suspects)
    assert 0 < len(found.detail) <= 1_200
    if found.verdict == "attributed":
        assert found.suspects


@given(ops, st.integers(3, 8), st.data())
def test_with_a_majority_the_deviating_rank_is_found(plain: Ops, size: int, data: st.DataObject) -> None:
    odd_ranks = data.draw(st.sets(st.integers(0, size - 1), min_size=1, max_size=(size - 1) // 2))
    at = data.draw(st.integers(0, len(plain) - 1))
    odd = (*plain[:at], ("allreduce", "float32[77]"), *plain[at + 1 :])
    workers = [sight_of(r, odd if r in odd_ranks else plain, size, waits=True) for r in range(size)]
    found = localize(hang_reports(workers))
    assert (found.failure_class, found.verdict) == ("collective_desync", "attributed")
    assert {s.rank for s in found.suspects} == odd_ranks
    assert f"number {at + 1} " in found.detail and "float32[77]" in found.detail


@given(ops, st.integers(2, 8))
def test_equal_ranks_are_not_named(plain: Ops, size: int) -> None:
    for waits in (True, False):
        found = localize(hang_reports([sight_of(r, plain, size, waits=waits) for r in range(size)]))
        assert (found.failure_class, found.verdict, found.suspects) == ("hang", "inconclusive", ())


@given(ops, st.integers(2, 8), st.data())
def test_the_only_missing_rank_is_found(plain: Ops, size: int, data: st.DataObject) -> None:
    late = data.draw(st.integers(0, size - 1))
    behind = plain[: data.draw(st.integers(0, len(plain) - 1))]
    phase = data.draw(st.sampled_from(["user", "forward", "backward", "optimizer", "loader", "checkpoint_io"]))
    state = data.draw(st.sampled_from(["R", "S", "T", "D"]))
    workers = [sight_of(r, plain, size, waits=True) for r in range(size) if r != late]
    workers.append(sight_of(late, behind, size, waits=False, phase=phase, state=state))
    found = localize(hang_reports(workers))
    assert (found.failure_class, found.verdict, found.tolerated) == ("hang", "attributed", False)
    assert [s.rank for s in found.suspects] == [late]


# -- stragglers -------------------------------------------------------------------------------------------------------


def verdicts(costs: dict[int, int], *, ranks_per_node: int = 1, windows: int = 3) -> list[StragglerVerdict]:
    judge = StragglerDetector(ranks=len(costs), slowdown=1.5, windows=3)
    found: list[StragglerVerdict] = []
    for n in range(windows + 1):
        paces: dict[str, tuple[RankTiming, ...]] = {}
        for r, cost_us in costs.items():
            pace = RankTiming(rank=r, steps=10 * n, busy_us=10 * n * cost_us, input_us=0, waiting_us=0)
            node = f"n{r // ranks_per_node}"
            paces[node] = (*paces.get(node, ()), pace)
        found += judge.observe(paces, 1_000 * n)
    return found


@given(st.integers(2, 12), st.integers(1, 10**7), st.data())
def test_one_slow_rank_is_reported_once(size: int, cost_us: int, data: st.DataObject) -> None:
    slow = data.draw(st.integers(0, size - 1))
    costs = {r: cost_us + (max(5_000, cost_us) if r == slow else 0) for r in range(size)}
    found = verdicts(costs, windows=8)
    assert [(s.rank, s.node_id, s.cause) for s in found] == [(slow, f"n{slow}", "compute")]


@given(st.lists(st.integers(1_000, 1_490), min_size=1, max_size=12), st.integers(1, 1_000))
def test_no_verdict_while_all_ranks_are_similar(shares: list[int], scale: int) -> None:
    assert verdicts({r: share * scale for r, share in enumerate(shares)}, windows=8) == []


@pytest.mark.parametrize("per_node", [1, 2, 4])
@given(st.data())
def test_at_most_half_of_the_ranks_are_ever_slow(per_node: int, data: st.DataObject) -> None:
    costs = {r: data.draw(st.integers(0, 10**6)) for r in range(8)}
    found = verdicts(costs, ranks_per_node=per_node)
    named = {s.rank for s in found if s.rank is not None}
    for s in found:
        if s.rank is None:
            named |= {r for r in costs if f"n{r // per_node}" == s.node_id}
    assert len(named) <= 4
    assert not named or min(costs[r] for r in named) > max(min(costs.values()), 0)

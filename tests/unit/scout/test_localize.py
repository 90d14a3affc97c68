"""Which ranks are named for a hang, with which verdict and which words."""

import sys
from dataclasses import replace
from types import FrameType

import pytest

from lmres.scout.hangs.localize import HangDiagnosis, localize
from lmres.scout.hangs.report import CollectiveRecord, Phase, WorkerObservation
from tests.unit.scout.sightings_kit import TIMEOUT_MS, group, marks, node, report_of, sights, worker

ALL = (0, 1, 2, 3)


def waiting(rank: int, number: int = 10, **fields: object) -> WorkerObservation:
    return worker(rank, group(number, number - 1, ranks=ALL), **fields)


def late(rank: int, number: int = 9, **fields: object) -> WorkerObservation:
    return worker(rank, group(number, ranks=ALL), **fields)


def named(found: HangDiagnosis) -> list[tuple[str, int]]:
    return [(s.node_id, s.rank) for s in found.suspects]


def among_waiting(*others: WorkerObservation) -> list[WorkerObservation]:
    """Return all four ranks. Those that are not given wait in operation 10."""
    given = {each.rank: each for each in others}
    return [given.get(rank, waiting(rank)) for rank in ALL]


def check(workers: list[WorkerObservation], verdict: str, ranks: list[int], words: list[str]) -> None:
    """The hang has this verdict and these suspects, and its detail has these words."""
    found = localize(sights(*workers))
    assert (found.failure_class, found.verdict, named(found)) == ("hang", verdict, [(node(r), r) for r in ranks])
    assert all(each in found.detail for each in words), found.detail


# -- stopped ----------------------------------------------------------------------------------------------------------


def test_a_stopped_rank_that_is_behind_is_named_with_the_missing_operation() -> None:
    found = localize(sights(waiting(0), waiting(1), late(2, state="T"), waiting(3)))
    assert (found.failure_class, found.verdict, named(found)) == ("hang", "attributed", [("c", 2)])
    assert found.detail == (
        "rank 2 on c is stopped (SIGSTOP), without progress for 3.1 s: after step 5 it has not entered allreduce "
        "number 10 (float32[1024]) of the default group, where ranks 0, 1, 3 wait"
    )


STOPPED = {
    "two are both named": ([late(1, state="T"), late(2, state="t")], [1, 2], ["SIGSTOP", "debugger"]),
    "it is named if no rank is behind": ([waiting(2, state="T")], [2], []),
    "one that waits is not named if another is behind": ([waiting(1, state="T"), late(2)], [2], []),
}


@pytest.mark.parametrize(("others", "ranks", "words"), STOPPED.values(), ids=STOPPED)
def test_stopped_ranks(others: list[WorkerObservation], ranks: list[int], words: list[str]) -> None:
    check(among_waiting(*others), "attributed", ranks, words)


def test_a_stopped_rank_is_named_instead_of_a_rank_that_passes_the_delay_on() -> None:
    inner = {"name": "7", "ranks": (2, 3)}
    third = worker(2, group(9, ranks=ALL), group(4, 3, **inner))
    fourth = worker(3, group(9, ranks=ALL), group(4, 3, **inner), state="T")
    found = localize(sights(waiting(0), waiting(1), third, replace(fourth, groups=fourth.groups)))
    assert named(found) == [("d", 3)]


@pytest.mark.parametrize(("quiet_ms", "names"), [(TIMEOUT_MS, [("c", 2)]), (100, [("c", 2)])])
def test_state_d_counts_only_after_the_timeout(quiet_ms: int, names: list[tuple[str, int]]) -> None:
    found = localize(sights(waiting(0), waiting(1), late(2, state="D", quiet_ms=quiet_ms), waiting(3)))
    assert named(found) == names
    assert ("state D" in found.detail) == (quiet_ms >= TIMEOUT_MS)
    assert found.tolerated == (quiet_ms < TIMEOUT_MS)


def test_only_the_process_state_of_a_blind_rank_counts() -> None:
    blind = worker(2, blind="the page has 0 bytes", state="T")
    assert named(localize(sights(waiting(0), waiting(1), blind, waiting(3)))) == [("c", 2)]
    running = localize(sights(waiting(0), waiting(1), replace(blind, state="S"), waiting(3)))
    assert (running.verdict, named(running)) == ("inconclusive", [])


# -- desync -----------------------------------------------------------------------------------------------------------


def with_ops(rank: int, ops: list[tuple[str, str, int]], **fields: object) -> WorkerObservation:
    recent = tuple(
        CollectiveRecord(number=i + 1, op=op, shape=shape, step=step) for i, (op, shape, step) in enumerate(ops)
    )
    count = len(ops)
    return worker(rank, group(count, count - 1, ranks=ALL, recent=recent), **fields)


METRIC, GRADS, BARRIER = "float32[1]", "float32[512]", ""
TWO_A_STEP = [("allreduce", METRIC if n % 2 == 0 else GRADS, n // 2) for n in range(8)]


def test_a_different_shape_names_rank_operation_shapes_and_step() -> None:
    odd = [*TWO_A_STEP[:7], ("allreduce", "float32[640]", 3)]
    found = localize(sights(*(with_ops(r, odd if r == 2 else TWO_A_STEP) for r in ALL)))
    assert (found.failure_class, found.verdict, named(found)) == ("collective_desync", "attributed", [("c", 2)])
    assert found.detail == (
        "operation number 8 of the default group differs: rank 2 on c entered allreduce (float32[640]) after step 3, "
        "ranks 0, 1, 3 entered allreduce (float32[512]) after step 3"
    )


def test_a_skipped_operation_is_found_by_the_shift() -> None:
    odd = [op for i, op in enumerate(TWO_A_STEP) if i != 4]
    found = localize(sights(*(with_ops(r, odd if r == 1 else TWO_A_STEP) for r in ALL)))
    assert named(found) == [("b", 1)]
    assert "it seems that rank 1 skipped allreduce (float32[1]) after step 2" in found.detail


def test_a_skipped_operation_is_found_while_the_others_wait_in_it() -> None:
    """Nothing has followed it yet. But last time, the operation that followed is what the rank has entered now."""
    plain = [*TWO_A_STEP, ("allreduce", METRIC, 4)]
    odd = [*TWO_A_STEP, ("allreduce", GRADS, 4)]
    found = localize(sights(*(with_ops(r, odd if r == 1 else plain) for r in ALL)))
    assert named(found) == [("b", 1)]
    assert "it seems that rank 1 skipped allreduce (float32[1]) after step 4" in found.detail
    other = localize(sights(*(with_ops(r, [*TWO_A_STEP, ("broadcast", "", 4)] if r == 1 else plain) for r in ALL)))
    assert "skipped" not in other.detail


def test_an_extra_operation_is_found_by_the_shift() -> None:
    odd = [*TWO_A_STEP[:4], ("broadcast", METRIC, 2), *TWO_A_STEP[4:7]]
    found = localize(sights(*(with_ops(r, odd if r == 1 else TWO_A_STEP) for r in ALL)))
    assert named(found) == [("b", 1)]
    assert "made one extra operation before allreduce (float32[1])" in found.detail


def test_equal_operations_in_different_steps() -> None:
    plain = [("allreduce", GRADS, n) for n in range(6)]
    odd = [op for i, op in enumerate([*plain, ("allreduce", GRADS, 6)]) if i != 3]
    found = localize(sights(*(with_ops(r, odd if r == 3 else plain) for r in ALL)))
    assert (found.failure_class, found.verdict) == ("collective_desync", "inconclusive")
    assert named(found) == [("d", 3)]
    assert "after step 4" in found.detail and "after step 3" in found.detail
    assert "operation number 4" in found.detail


def uneven(rank: int, **fields: object) -> WorkerObservation:
    """Rank 3 has completed a step without the others."""
    ops = [("allreduce", GRADS, n + (rank == 3 and n > 2)) for n in range(6)]
    return with_ops(rank, ops, **fields)


def test_wait_for_comes_before_uneven_steps() -> None:
    """Rank 3 joined with fewer inputs; rank 2 is in its loader."""
    behind = worker(2, group(5, ranks=ALL, recent=uneven(2).groups[0].recent[:5]), phase="loader")
    check([uneven(0), uneven(1), behind, uneven(3)], "attributed", [2], [])


def test_uneven_steps_alone_or_with_progress_are_no_failure() -> None:
    moving = localize(sights(*(uneven(r) for r in (0, 1, 3)), uneven(2, quiet_ms=20, phase="user")))
    assert (moving.failure_class, moving.verdict, moving.tolerated) == ("collective_desync", "inconclusive", True)
    found = localize(sights(*(uneven(r, quiet_ms=20, phase="user") for r in ALL)))
    assert found.failure_class == "hang"


def test_steps_that_always_differed_mean_nothing() -> None:
    """A rank may count its steps from another number, or have no optimizer."""
    plain = [("allreduce", GRADS, n) for n in range(6)]
    shifted = [(op, shape, step + 100) for op, shape, step in plain]
    none = [(op, shape, 0) for op, shape, _ in plain]
    found = localize(sights(with_ops(0, plain), with_ops(1, shifted), with_ops(2, none, step=0), with_ops(3, plain)))
    assert found.failure_class == "hang"


@pytest.mark.parametrize("ranks", [(0, 1), (0, 1, 2, 3)])
def test_without_majority_both_sides_are_named(ranks: tuple[int, ...]) -> None:
    odd = [*TWO_A_STEP[:7], ("broadcast", GRADS, 3)]
    made = []
    for r in ranks:
        w = with_ops(r, odd if r % 2 else TWO_A_STEP)
        made.append(replace(w, groups=(replace(w.groups[0], ranks=ranks),)))
    found = localize(sights(*made))
    assert (found.verdict, [s.rank for s in found.suspects]) == ("inconclusive", list(ranks))
    assert "broadcast" in found.detail and "allreduce" in found.detail and "no majority" in found.detail


def test_a_majority_of_the_reports_is_no_majority_of_the_group() -> None:
    odd = [*TWO_A_STEP[:7], ("broadcast", GRADS, 3)]
    found = localize(sights(with_ops(0, TWO_A_STEP), with_ops(1, TWO_A_STEP), with_ops(2, odd)), unreported={"d": (3,)})
    assert (found.failure_class, found.verdict) == ("collective_desync", "inconclusive")
    assert found.detail.endswith("no report from d")


def test_uneven_lists_and_sends_are_no_desync() -> None:
    def one(rank: int) -> WorkerObservation:
        recent = (
            CollectiveRecord(number=1, op="alltoall_", shape=f"float32[{rank + 1}]", step=1),
            CollectiveRecord(number=0, op="send" if rank % 2 else "recv_", shape="float32[4]", step=1),
            CollectiveRecord(number=2, op="allreduce_", shape="float32[4]", step=1),
        )
        return worker(rank, group(2, 1, ranks=ALL, recent=recent))

    check([*map(one, ALL)], "inconclusive", [], [])


def test_rings_that_do_not_overlap_are_not_compared() -> None:
    workers = [waiting(0, 60), waiting(1, 60), late(2, 20), waiting(3, 60)]
    check(workers, "attributed", [2], ["has not entered operation number 21 of the default group"])


# -- wait-for ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("phase", "words"),
    [
        ("loader", "rank 2 on c waits for its data loader, at train.py:41 slow, without progress for 3.1 s"),
        ("checkpoint_io", "rank 2 on c reads or writes a checkpoint, at train.py:41 slow"),
        ("user", "rank 2 on c is in the program's own code, at train.py:41 slow"),
        ("forward", "rank 2 on c is in the forward pass, at"),
        ("backward", "rank 2 on c is in the backward pass, at"),
        ("optimizer", "rank 2 on c is in the optimizer's step, at"),
        ("start", "rank 2 on c has not completed its first step, at"),
    ],
)
def test_the_activity_of_the_missing_rank_is_the_cause(phase: Phase, words: str) -> None:
    stack = ("train.py:90 main", "train.py:41 slow", "/v/site-packages/torch/utils/data/dataloader.py:700 __next__")
    check(among_waiting(late(2, phase=phase, stack=stack)), "attributed", [2], [words])


@pytest.mark.parametrize("folder", ["/src", "/v/site-packages"])
def test_our_own_files_are_not_the_programs_code(folder: str) -> None:
    ours = f"{folder}/lmres/quorum/collectives/replicas.py:680 meet"
    stack = ("/home/me/lmres/train.py:41 main", ours, "/usr/lib/python3.12/threading.py:355 wait")
    found = localize(sights(waiting(0), waiting(1), late(2, phase="user", stack=stack), waiting(3)))
    assert "call to lmres, at /home/me/lmres/train.py:41" in found.detail and "own code" not in found.detail


BEHIND = {
    "it spins": ([late(2, state="R")], "attributed", [2], ["using the CPU"]),
    "its program has ended": ([late(2, state="Z")], "attributed", [2], ["rank 2 on c has ended"]),
    "an unknown phase": ([late(2, phase="dreaming")], "attributed", [2], ["is in the program's own code"]),
    "it waits for something unknown": ([late(2, phase="collective")], "inconclusive", [2], []),
    "another does not wait": ([late(2, phase="collective"), late(3, phase="loader")], "attributed", [3], []),
}


@pytest.mark.parametrize(("others", "verdict", "ranks", "words"), BEHIND.values(), ids=BEHIND)
def test_a_rank_that_is_behind(others: list[WorkerObservation], verdict: str, ranks: list[int], words: list) -> None:
    check(among_waiting(*others), verdict, ranks, words)


def test_a_rank_that_never_used_the_group_is_behind() -> None:
    workers = [waiting(0, 1), waiting(1, 1), worker(2, phase="start", step=0), waiting(3, 1)]
    check(workers, "attributed", [2], ["has not entered allreduce number 1 (float32[8])"])


def test_a_rank_that_waits_in_another_group_passes_the_delay_on() -> None:
    """Ranks 0 and 1 wait for 2, which waits for 3, which is in its loader."""
    inner = {"name": "7", "ranks": (2, 3)}
    third = worker(2, group(9, ranks=ALL), group(4, 3, **inner))
    fourth = worker(3, group(9, ranks=ALL), group(3, **inner), phase="loader")
    check(among_waiting(third, fourth), "attributed", [3], [])


def test_a_cycle_is_inconclusive_and_named() -> None:
    """Rank 0 waits for 1 in one group, rank 1 for 0 in another."""
    one, two = {"name": "1", "ranks": (0, 1)}, {"name": "2", "ranks": (0, 1)}
    both = [worker(0, group(5, 4, **one), group(2, **two)), worker(1, group(4, **one), group(3, 2, **two))]
    check(both, "inconclusive", [0, 1], ["rank 0 on a, which waits for rank 1 on b, which waits for rank 0 on a"])


def test_a_stuck_group_blocks_another_group() -> None:
    inner = {"name": "7", "ranks": (2, 3)}
    both = [worker(r, group(9, ranks=ALL), group(4, 3, **inner)) for r in (2, 3)]
    check(among_waiting(*both), "inconclusive", [], ["group 7 (ranks 2, 3)", "the network or the backend"])


def test_backward_with_gradients_on_their_way_is_no_excuse() -> None:
    """Rank 2 hangs in backward after its first bucket; the others have started both buckets."""
    third = worker(2, group(9, 8, ranks=ALL), phase="backward")
    others = (waiting(r, phase="backward") for r in (0, 1, 3))
    check([*others, third], "attributed", [2], ["rank 2 on c is in the backward pass"])


def test_on_an_accelerator_the_others_seem_to_compute() -> None:
    """Operations count as completed when they are queued, and the program waits for the device elsewhere."""
    check([*(late(r, 10) for r in (0, 1, 3)), late(2, 7, phase="loader")], "attributed", [2], [])


# -- excuses ----------------------------------------------------------------------------------------------------------


def test_a_rank_within_its_timeout_excuses_the_others() -> None:
    save = {"phase": "checkpoint_io", "timeout_ms": 600_000}
    found = localize(sights(waiting(0), waiting(1), late(2, quiet_ms=3_100, **save), waiting(3)))
    assert found.tolerated and named(found) == [("c", 2)]
    over = [waiting(r, quiet_ms=600_100) for r in (0, 1, 3)]
    assert not localize(sights(*over, late(2, quiet_ms=600_050, **save))).tolerated


def test_a_rank_that_progresses_but_never_arrives_is_at_fault_in_the_end() -> None:
    def after(quiet_ms: int) -> HangDiagnosis:
        return localize(sights(*(waiting(r, quiet_ms=quiet_ms) for r in (0, 1, 3)), late(2, quiet_ms=20)))

    assert after(TIMEOUT_MS).tolerated
    assert not after(4 * TIMEOUT_MS).tolerated


def auto(*workers: WorkerObservation) -> HangDiagnosis:
    """Use the timeout of a policy with ``auto``."""
    return localize([replace(s, auto=True) for s in sights(*workers)])


@pytest.mark.parametrize("minutes", [1, 5, 31, 600])
def test_with_auto_a_rank_that_progresses_is_never_at_fault(minutes: int) -> None:
    """Rank 0 evaluates while the others wait."""
    others = (waiting(r, quiet_ms=60_000 * minutes, timeout_ms=60_000) for r in (1, 2, 3))
    found = auto(late(0, quiet_ms=20, timeout_ms=600_000), *others)
    assert (found.verdict, named(found), found.tolerated) == ("inconclusive", [("a", 0)], True)


def test_with_auto_a_rank_without_progress_is_at_fault_after_its_timeout() -> None:
    others = (waiting(r, quiet_ms=600_000, timeout_ms=60_000) for r in (1, 2, 3))
    found = auto(late(0, quiet_ms=600_000, timeout_ms=600_000), *others)
    assert (found.verdict, named(found), found.tolerated) == ("attributed", [("a", 0)], False)


def test_with_auto_an_excuse_lasts_four_times_a_long_timeout() -> None:
    others = (waiting(r, quiet_ms=2_000_000, timeout_ms=600_000) for r in (1, 2, 3))
    assert auto(late(0, quiet_ms=20, timeout_ms=600_000), *others).tolerated


# -- no rank returns, no report from a node ---------------------------------------------------------------------------


def test_all_have_entered_and_none_returns() -> None:
    found = localize(sights(*map(waiting, ALL)))
    assert (found.verdict, found.suspects, found.tolerated) == ("inconclusive", (), False)
    assert "ranks 0-3 have all entered allreduce (float32[1024]) after step 4, number 10" in found.detail


def test_receives_after_asynchronous_operations_do_not_hide_a_sleeping_rank() -> None:
    """These operations are not known to be complete, so all ranks except one seem to be inside them."""
    found = localize(sights(waiting(0), waiting(1), worker(2, group(10, 9, ranks=ALL), phase="user"), waiting(3)))
    assert (found.verdict, named(found)) == ("attributed", [("c", 2)])
    assert "program's own code" in found.detail and "network" not in found.detail


def test_a_rank_that_sleeps_is_not_hidden_by_a_group_that_seems_stuck() -> None:
    """Rank 2 waits for rank 3 in a receive, and their last operation is not known to be complete."""
    third = worker(2, group(9, ranks=ALL), group(4, 3, name="7", ranks=(2, 3)))
    fourth = worker(3, group(4, 3, name="7", ranks=(2, 3)), phase="user")
    only = [worker(r, group(10, 9, ranks=(0, 1, 2))) for r in (0, 1)]
    third = replace(third, groups=(replace(third.groups[0], ranks=(0, 1, 2)), third.groups[1]))
    found = localize(sights(*only, third, fourth))
    assert (found.verdict, named(found)) == ("attributed", [("d", 3)])
    assert "network" not in found.detail


def test_a_rank_without_a_report_may_be_a_member_of_an_unknown_group() -> None:
    odd = [*TWO_A_STEP[:7], ("broadcast", GRADS, 3)]
    made = [with_ops(0, TWO_A_STEP), with_ops(1, TWO_A_STEP), with_ops(2, odd)]
    bare = [replace(w, groups=(replace(w.groups[0], ranks=()),)) for w in made]
    assert localize(sights(*bare)).verdict == "attributed"
    assert localize(sights(*bare), unreported={"d": (3,)}).verdict == "inconclusive"


def test_ranks_of_a_silent_node_are_suspects_only_without_other_suspects() -> None:
    found = localize(sights(waiting(0), waiting(1), waiting(2)), unreported={"d": (3,)})
    assert (found.verdict, named(found)) == ("inconclusive", [("d", 3)])
    assert found.detail.endswith("no report from d")
    clear = localize(sights(waiting(0), waiting(1), late(2)), unreported={"d": (3,)})
    assert (clear.verdict, named(clear)) == ("attributed", [("c", 2)])


# -- without collectives ----------------------------------------------------------------------------------------------


def test_the_only_rank_of_a_run_is_at_fault() -> None:
    check([worker(0, phase="loader")], "attributed", [0], ["waits for its data loader"])
    assert "SIGSTOP" in localize(sights(worker(0, state="T"))).detail


def test_one_quiet_rank_among_ranks_with_progress_is_at_fault() -> None:
    check([*(worker(r, quiet_ms=5) for r in (0, 1, 3)), worker(2, phase="loader")], "attributed", [2], [])


@pytest.mark.parametrize("phase", ["start", "user", "collective", "end"])
def test_a_rank_that_may_wait_for_another_is_never_at_fault(phase: Phase) -> None:
    """These ranks poll a store or a file until rank 0 has prepared the data."""

    def after(quiet_ms: int) -> HangDiagnosis:
        return localize(sights(worker(0, quiet_ms=5), *(worker(r, phase=phase, quiet_ms=quiet_ms) for r in (1, 2))))

    assert (after(3_100).verdict, named(after(3_100)), after(3_100).tolerated) == ("inconclusive", [("a", 0)], True)
    assert (after(12_000).verdict, after(12_000).tolerated) == ("inconclusive", False)


def test_a_rank_that_polls_while_the_others_train_is_not_at_fault() -> None:
    found = localize(sights(*(worker(r, quiet_ms=5) for r in (0, 1, 3)), worker(2)))
    assert (found.verdict, found.tolerated) == ("inconclusive", True)
    # With two ranks, one is not a minority.
    found = localize(sights(worker(0, quiet_ms=5), worker(1)))
    assert (found.verdict, found.tolerated) == ("inconclusive", True)


def test_a_rank_in_its_own_code_is_at_fault_if_others_wait_for_it() -> None:
    """The others wait in receives, and are just within their own timeout."""
    others = (worker(r, group(4, ranks=ALL), phase="collective", quiet_ms=2_900) for r in (0, 1, 3))
    check([*others, worker(2, group(4, ranks=ALL))], "attributed", [2], [])


def test_an_unknown_phase_counts_as_own_code() -> None:
    assert "own code" in localize(sights(*(worker(r, phase="dreaming") for r in ALL))).detail


@pytest.mark.parametrize(
    ("phase", "words"),
    [("loader", "all wait for their data loader"), ("checkpoint_io", "all read or write a checkpoint")],
)
def test_all_in_the_same_phase_name_it(phase: Phase, words: str) -> None:
    check([worker(r, phase=phase) for r in ALL], "inconclusive", [], [f"ranks 0-3 {words}"])


def test_different_phases_without_a_collective_name_no_rank() -> None:
    check([worker(0, phase="loader"), worker(1, phase="forward")], "inconclusive", [], ["rank 0 on a", "rank 1 on b"])


def test_a_rank_is_at_fault_if_all_others_wait_in_receives() -> None:
    receiving = [worker(r, phase="collective") for r in (0, 1, 3)]
    check([*receiving, worker(2, phase="loader")], "attributed", [2], ["data loader", "ranks 0, 1, 3 wait"])
    assert localize(sights(*receiving, worker(2, phase="loader", quiet_ms=10))).tolerated
    assert localize(sights(*receiving, worker(2)), unreported={"e": [4]}).verdict == "inconclusive"


def test_several_ranks_that_do_not_wait_are_at_fault_only_if_they_share_a_node() -> None:
    receiving = [worker(r, phase="collective") for r in (0, 1)]
    check([*receiving, worker(2), worker(3)], "inconclusive", [2, 3], [])
    found = localize([*sights(*receiving), report_of(worker(2), worker(3), node_id="c")])
    assert (found.verdict, named(found)) == ("attributed", [("c", 2), ("c", 3)])


def test_no_observations() -> None:
    check([], "inconclusive", [], [])


def test_the_detail_has_a_limit() -> None:
    deep = ("x" * 5_000,)
    found = localize(sights(waiting(0), *(late(r, stack=deep) for r in range(1, 20))))
    assert len(found.detail) <= 1_200 and len(found.suspects) == 19


def test_the_helpers_keep_the_newest_operations() -> None:
    assert len(marks(30)) == 16


def test_observations_of_different_moments_accuse_no_rank() -> None:
    """One rank was observed before the group continued, the others after it."""
    went_on = [worker(r, group(58, 58, ranks=ALL), quiet_ms=40) for r in (0, 1, 3)]
    assert localize(sights(*went_on, worker(2, group(49, 46, ranks=ALL), quiet_ms=2 * TIMEOUT_MS))).tolerated


def test_a_rank_observed_before_the_others_continued_is_not_accused() -> None:
    """Rank 1 evaluated while the others waited. They were observed just before it finished, and rank 1 just after."""
    sender = worker(0, group(48, 46, ranks=ALL[:3]), quiet_ms=2 * TIMEOUT_MS)
    waits = worker(2, group(49, 46, ranks=ALL[:3]), phase="backward", quiet_ms=2 * TIMEOUT_MS)
    went_on = worker(1, group(50, 50, ranks=ALL[:3]), quiet_ms=20)
    assert localize(sights(sender, went_on, waits)).tolerated
    stands_too = replace(went_on, quiet_ms=TIMEOUT_MS)
    assert not localize(sights(sender, stands_too, waits)).tolerated


def test_a_rank_seen_in_its_backward_pass_before_the_others_went_on_is_not_accused() -> None:
    """All waited in backward for rank 1. Ranks 0 and 1 were observed later, when they waited for rank 2 again."""
    waits = worker(2, group(49, 46, ranks=ALL[:3]), phase="backward", quiet_ms=2 * TIMEOUT_MS)
    went_on = [worker(r, group(54, 50, ranks=ALL[:3]), quiet_ms=2) for r in (0, 1)]
    assert localize(sights(*went_on, waits)).tolerated
    assert not localize(sights(*(replace(w, quiet_ms=TIMEOUT_MS) for w in went_on), waits)).tolerated


AFTER_AN_EVALUATION = [
    *((entered, 46, "backward") for entered in (47, 48, 49)),
    (49, 49, "optimizer"),
    (49, 49, "user"),
    (50, 46, "backward"),
    (50, 46, "collective"),
    (50, 46, "user"),
    (50, 49, "collective"),
    (50, 50, "forward"),
    (54, 50, "backward"),
]
"""``entered``, ``left`` and phase of a rank that has arrived where the others wait, in operations 47 to 49."""


def after_a_wait(rank: int, seen: tuple[int, int, str], quiet_ms: int) -> WorkerObservation:
    entered, left, phase = seen
    return worker(rank, group(entered, left, ranks=ALL[:3]), phase=phase, quiet_ms=quiet_ms)


@pytest.mark.parametrize("waited_ms", [2 * TIMEOUT_MS, 100 * TIMEOUT_MS], ids=["evaluation", "checkpoint"])
@pytest.mark.parametrize("phase", ["backward", "collective"])
def test_a_wait_that_ends_between_two_reports_is_no_hang(phase: str, waited_ms: int) -> None:
    """Rank 2 is observed while it waits for rank 1, rank 1 at any moment after its arrival, and rank 0 at either."""
    waits = (49, 46, phase)
    thirds = [after_a_wait(0, waits, waited_ms), *(after_a_wait(0, seen, 3) for seen in AFTER_AN_EVALUATION)]
    for seen in AFTER_AN_EVALUATION:
        for third in thirds:
            found = localize(sights(third, after_a_wait(1, seen, 5), after_a_wait(2, waits, waited_ms)))
            assert found.tolerated, (seen, third, found)


@pytest.mark.parametrize("seen", AFTER_AN_EVALUATION, ids=str)
def test_a_wait_that_does_not_end_after_an_arrival_is_a_hang(seen: tuple[int, int, str]) -> None:
    waits = (after_a_wait(r, (49, 46, "backward"), 3 * TIMEOUT_MS) for r in (0, 2))
    assert not localize(sights(*waits, after_a_wait(1, seen, TIMEOUT_MS))).tolerated


@pytest.mark.parametrize("fields", [{"phase": "loader"}, {"phase": "user"}, {"state": "T"}], ids=str)
def test_an_arrival_does_not_excuse_a_rank_that_is_missing(fields: dict[str, str]) -> None:
    found = localize(sights(waiting(0), waiting(1, quiet_ms=5), late(2, **fields), waiting(3)))
    assert (found.verdict, named(found), found.tolerated) == ("attributed", [("c", 2)], False)


def test_progress_in_another_group_does_not_excuse_a_group_where_none_returns() -> None:
    stuck = (worker(r, group(9, ranks=ALL), group(4, 3, name="7", ranks=(0, 1))) for r in (0, 1))
    busy = (worker(r, group(9, ranks=ALL), group(80, 79, name="8", ranks=(2, 3)), quiet_ms=5) for r in (2, 3))
    assert not localize(sights(*stuck, *busy)).tolerated


def calls_per_rank(size: int) -> float:
    """Return how many calls it takes to find one late rank among ``size`` ranks, each in eight small groups."""
    workers = [
        worker(
            rank,
            group(9 if rank == 5 else 10, 9),
            *(group(3, name=f"{kind} {rank // 8 if kind % 2 else rank % (size // 8)}") for kind in range(8)),
            phase="user" if rank == 5 else "collective",
        )
        for rank in range(size)
    ]
    made = report_of(*workers)
    calls = 0

    def count(_frame: FrameType, event: str, _arg: object) -> None:
        nonlocal calls
        calls += event == "call"

    before = sys.getprofile()
    sys.setprofile(count)
    try:
        found = localize([made])
    finally:
        sys.setprofile(before)
    assert named(found) == [("a", 5)]
    return calls / size


def test_the_work_grows_no_faster_than_the_number_of_ranks() -> None:
    """All agents repeat it while an alarm lasts, and send no heartbeat meanwhile."""
    assert calls_per_rank(256) < 2 * calls_per_rank(64)


# -- the ranks of a replica -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("on_way_back", [False, True])
@pytest.mark.parametrize("phase", ["user", "loader", "backward"])
def test_a_rank_that_waits_for_other_replicas_excuses_none(phase: Phase, on_way_back: bool) -> None:
    polling = worker(2, phase="collective", quiet_ms=10, on_way_back=on_way_back)
    found = localize(sights(polling, worker(3, phase=phase, on_way_back=on_way_back)), is_replica=True)
    assert (found.verdict, named(found), found.tolerated) == ("attributed", [("d", 3)], False)


def test_all_ranks_of_a_replica_may_hang() -> None:
    found = localize(sights(worker(2), worker(3, quiet_ms=TIMEOUT_MS - 100)), is_replica=True)
    assert (found.verdict, named(found), found.tolerated) == ("attributed", [("c", 2), ("d", 3)], False)


def test_a_rank_of_a_replica_that_works_excuses_one_that_may_wait_for_it() -> None:
    assert localize(sights(worker(2, phase="forward", quiet_ms=10), worker(3)), is_replica=True).tolerated


def test_a_rank_that_waits_for_other_replicas_excuses_its_shards() -> None:
    polling = worker(2, group(9, ranks=(2, 3)), phase="collective", quiet_ms=10)
    assert localize(sights(polling, worker(3, group(10, 9, ranks=(2, 3)))), is_replica=True).tolerated


@pytest.mark.parametrize(("quiet_ms", "is_excused"), [(14, True), (10**7, False)])
@pytest.mark.parametrize(("phase", "step"), [("user", 12), ("optimizer", 12), ("user", 13)])
def test_a_wait_may_be_over_if_the_other_rank_has_just_finished_that_step(quiet_ms, is_excused, phase, step):
    observed_earlier = worker(0, group(18, 0, ranks=(0, 1)), phase="backward", step=12)
    observed_later = worker(1, group(18, 0, ranks=(0, 1)), phase=phase, step=step, quiet_ms=quiet_ms)
    assert localize(sights(observed_earlier, observed_later)).tolerated == is_excused

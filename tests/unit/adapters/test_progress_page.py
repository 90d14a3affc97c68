"""What a worker writes to its page, and what the agent reads: equal layouts, incomplete entries, nested phases."""

from __future__ import annotations

import os
import random
import time
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import pytest

from lmres.adapters.detectors.watch import worker_watch
from lmres.adapters.detectors.watch.groups import WatchedGroup, format_rank_ranges, short_name
from lmres.adapters.detectors.watch.worker_watch import (
    BACKWARD,
    CHECKPOINT_IO,
    COLLECTIVE,
    FORWARD,
    LOADER,
    OPTIMIZER,
)
from lmres.link import page
from lmres.rendezvous.workers import progress
from lmres.rendezvous.workers.progress import ProgressPage, parse_ranks
from lmres.scout.hangs.report import MAX_RECENT_OPS, CollectiveRecord, GroupObservation
from tests.support.messages import mentions
from tests.unit.adapters.watch_kit import PID, Pages


@pytest.fixture
def pages() -> Iterator[Pages]:
    made = Pages()
    yield made
    made.close()


def noted(pages: Pages, group: WatchedGroup, count: int = 1, shape: str = "float32[2]") -> None:
    for _ in range(count):
        pages.watch.record_op_entered(group, b"allreduce", shape.encode(), count=1)


def spend() -> None:
    """Compute for a millisecond."""
    end = time.monotonic_ns() + 1_000_000
    while time.monotonic_ns() < end:
        pass


# -- both sides --------------------------------------------------------------------------------------------------------


def test_the_fields_of_the_page_do_not_overlap() -> None:
    data = bytearray(page.PAGE_BYTES)
    page.HEADER.pack_into(data, 0, page.PAGE_MAGIC, page.PAGE_VERSION, 3)
    page.COUNTERS.pack_into(data, page.COUNTERS_OFFSET, 4, 5)
    page.FIRST_STEP_TIME.pack_into(data, page.FIRST_STEP_TIME_OFFSET, 6)
    page.EVENT_PHASE.pack_into(data, page.EVENT_OFFSET, 0, 0, 3, 9)
    page.EVENT.pack_into(data, page.EVENT_OFFSET, 7, 8)
    page.HOST_TIMES.pack_into(data, page.HOST_TIMES_OFFSET, 2, 99, 10, 11, 12)
    page.RECORDING.pack_into(data, page.RECORDING_OFFSET, 1)
    page.GROUP_COUNT.pack_into(data, page.GROUP_COUNT_OFFSET, 1)
    page.GROUP.pack_into(data, page.GROUP_TABLE_OFFSET, 0, 14, 13)
    page.GROUP_TEXTS.pack_into(data, page.GROUP_TABLE_OFFSET + page.GROUP_TEXTS_OFFSET, b"name", b"0-1")
    view = progress.decode(bytes(data), bytes(data))
    assert (view.pid, view.step, view.step_ns, view.first_ns, view.event_count, view.event_ns) == (3, 4, 5, 6, 7, 8)
    assert (view.phase, view.phase_ns, view.is_recording) == ("backward", 9, True)
    assert (view.timed_steps, view.timed_ns, view.collective_ns, view.loader_ns, view.io_ns) == (2, 99, 10, 11, 12)
    assert [(g.name, g.ranks, g.entered, g.left) for g in view.groups] == [("name", (0, 1), 14, 13)]
    assert page.RING_OFFSET + page.RING_CAPACITY * page.OP.size <= page.GROUP_BYTES
    assert page.GROUP_TABLE_OFFSET + page.MAX_GROUPS * page.GROUP_BYTES <= page.PAGE_BYTES
    assert page.GROUP_TEXTS_OFFSET + page.GROUP_TEXTS.size <= page.RING_OFFSET
    assert page.GROUP_COUNT_OFFSET + page.GROUP_COUNT.size <= page.GROUP_TABLE_OFFSET
    assert (page.NAME_BYTES, page.RANKS_BYTES, page.OP_BYTES, page.SHAPE_BYTES) == (64, 512, 32, 40)


@pytest.mark.parametrize(
    "ranks",
    [[0], [0, 1], [0, 2], [0, 1, 2, 3], [0, 4, 8, 12], [3, 4, 5, 9, 12, 15, 18], [5, 1, 7], list(range(0, 4096, 8))],
)
def test_ranks_as_text(ranks: list[int]) -> None:
    assert parse_ranks(format_rank_ranges(ranks)) == tuple(ranks)
    assert format_rank_ranges(list(range(0, 4096, 8))) == "0-4088/8"


@pytest.mark.parametrize("text", ["", "a", "1-", "3-1/0", "0-99999999999", "1,,2", "-5"])
def test_invalid_lists_of_ranks(text: str) -> None:
    assert parse_ranks(text) == ()


def test_long_names_stay_distinct() -> None:
    one, two = "x" * 100 + "1", "x" * 100 + "2"
    assert len({short_name(one), short_name(two), short_name(one)}) == 2
    assert len(short_name(one)) == 64
    assert short_name("default") == b"default"


# -- phases ------------------------------------------------------------------------------------------------------------


def test_phases_nest(pages: Pages) -> None:
    watch = pages.watch
    seen = []

    def look(*inner: Any) -> None:
        seen.append(pages.view().phase)
        if inner:
            code, *rest = inner
            watch.run_in_phase(code, look, rest, {})
            seen.append(pages.view().phase)

    look(LOADER, FORWARD)
    look(OPTIMIZER, FORWARD, COLLECTIVE)
    assert seen == [
        "start", "loader", "forward", "loader", "user",
        "user", "optimizer", "forward", "collective", "forward", "optimizer", "user",
    ]  # fmt: skip


def test_each_entry_and_exit_is_an_event(pages: Pages) -> None:
    before = pages.view()
    pages.watch.run_in_phase(FORWARD, lambda: None, (), {})
    after = pages.view()
    assert after.event_count == before.event_count + 2
    assert before.event_ns < after.event_ns == after.phase_ns <= time.monotonic_ns()


def test_an_exception_leaves_all_entered_phases(pages: Pages) -> None:
    def fails() -> None:
        raise KeyError

    with pytest.raises(KeyError):
        pages.watch.run_in_phase(FORWARD, pages.watch.run_in_phase, (COLLECTIVE, fails, (), {}), {})
    assert (pages.view().phase, pages.watch.phase_stack) == ("user", [worker_watch.USER])
    assert pages.told == []


def test_time_counts_for_the_innermost_kind(pages: Pages) -> None:
    """Waiting inside a write counts as waiting; computing inside a read counts as reading."""

    def writes() -> None:
        spend()
        pages.watch.run_in_phase(COLLECTIVE, spend, (), {})

    began = time.monotonic_ns()
    pages.watch.run_in_phase(CHECKPOINT_IO, writes, (), {})
    pages.watch.run_in_phase(LOADER, pages.watch.run_in_phase, (FORWARD, spend, (), {}), {})
    pages.watch.run_in_phase(FORWARD, spend, (), {})
    took = time.monotonic_ns() - began
    waits_ns = [pages.watch.phase_times_ns[phase] for phase in (COLLECTIVE, LOADER, CHECKPOINT_IO)]
    assert min(waits_ns) >= 1_000_000
    assert sum(waits_ns) <= took - 1_000_000


def test_the_end_of_a_backward_is_waiting(pages: Pages) -> None:
    group = WatchedGroup("0", range(2))
    pages.watch.run_in_phase(BACKWARD, spend, (), {})
    assert pages.watch.phase_times_ns[COLLECTIVE] == 0, "no collective in it"

    def with_collective() -> None:
        spend()
        noted(pages, group)
        pages.watch.run_in_phase(COLLECTIVE, spend, (), {})
        spend()

    began = time.monotonic_ns()
    pages.watch.run_in_phase(BACKWARD, with_collective, (), {})
    took = time.monotonic_ns() - began
    assert 2_000_000 <= pages.watch.phase_times_ns[COLLECTIVE] <= took - 1_000_000, "each moment once"


def test_a_step_is_an_event(pages: Pages) -> None:
    moment = time.monotonic_ns() + 10**9
    page.COUNTERS.pack_into(pages.memory, page.COUNTERS_OFFSET, 3, moment)
    assert (pages.view().step, pages.view().step_ns, pages.view().event_ns) == (3, moment, moment)


# -- groups ------------------------------------------------------------------------------------------------------------


def test_operations_are_numbered_and_the_newest_kept(pages: Pages) -> None:
    group = WatchedGroup("0", range(4))
    page.COUNTERS.pack_into(pages.memory, page.COUNTERS_OFFSET, 9, 0)
    noted(pages, group, 70)
    pages.watch.record_op_completed(group, 69)
    (seen,) = pages.view().groups
    assert (seen.name, seen.ranks, seen.entered, seen.left) == ("0", (0, 1, 2, 3), 70, 69)
    assert [m.number for m in seen.recent] == list(range(71 - MAX_RECENT_OPS, 71))
    assert seen.recent[-1] == CollectiveRecord(number=70, op="allreduce", shape="float32[2]", step=9)


def test_sends_are_recorded_without_a_number(pages: Pages) -> None:
    group = WatchedGroup("0", range(4))
    noted(pages, group)
    assert pages.watch.record_op_entered(group, b"send", b"int64[1]", count=0) == 0
    noted(pages, group)
    assert [m.number for m in pages.view().groups[0].recent] == [1, 0, 2]
    assert pages.view().groups[0].entered == 2


def test_the_group_unused_for_longest_is_replaced(pages: Pages) -> None:
    groups = [WatchedGroup(f"g{i}", range(2)) for i in range(page.MAX_GROUPS + 2)]
    for group in groups:
        noted(pages, group, 3)
    names = {g.name for g in pages.view().groups}
    assert names == {f"g{i}" for i in range(2, page.MAX_GROUPS + 2)}
    noted(pages, groups[0])
    back = next(g for g in pages.view().groups if g.name == "g0")
    assert (back.entered, [m.number for m in back.recent]) == (4, [4]), "its number goes on"


def test_waiting_for_an_operation_of_a_replaced_group(pages: Pages) -> None:
    groups = [WatchedGroup(f"g{i}", range(2)) for i in range(page.MAX_GROUPS + 1)]
    for group in groups:
        noted(pages, group)
    pages.watch.record_op_completed(groups[0], 1)
    assert all(g.left == 0 for g in pages.view().groups)


@pytest.mark.parametrize("torn", range(0, page.OP.size, 8))
def test_an_incomplete_operation_is_ignored(pages: Pages, torn: int) -> None:
    """The writer was stopped while it wrote the entry."""
    group = WatchedGroup("0", range(2))
    noted(pages, group, page.RING_CAPACITY)
    at = page.GROUP_TABLE_OFFSET + page.RING_OFFSET
    before = bytes(pages.memory[at : at + page.OP.size])
    noted(pages, group)
    pages.memory[at + torn : at + page.OP.size] = before[torn:]
    marks_seen = pages.view().groups[0].recent
    assert [m.number for m in marks_seen] == list(
        range(page.RING_CAPACITY + 2 - MAX_RECENT_OPS, page.RING_CAPACITY + 1)
    )


def test_an_entry_that_changed_between_two_reads_is_ignored(pages: Pages) -> None:
    group = WatchedGroup("0", range(2))
    noted(pages, group, 5)
    before = bytes(pages.memory)
    noted(pages, group, 2)
    found = progress.decode(bytes(pages.memory), before)
    assert found.groups[0].entered == 7
    assert [m.number for m in found.groups[0].recent] == [1, 2, 3, 4, 5]
    other = bytearray(pages.memory)
    page.GROUP_TEXTS.pack_into(other, page.GROUP_TABLE_OFFSET + page.GROUP_TEXTS_OFFSET, b"other", b"0-9")
    assert progress.decode(bytes(other), before).groups == ()


# -- what is no page ---------------------------------------------------------------------------------------------------


def test_reasons_why_a_page_cannot_be_read(pages: Pages) -> None:
    assert pages.reader.read(PID + 1) is None
    assert mentions(pages.reader.read_error, f"process {PID}", str(PID + 1))
    pages.memory[0:3] = b"xyz"
    assert pages.reader.read(PID) is None
    assert "begins with" in pages.reader.read_error
    fresh = ProgressPage()
    assert fresh.read() is None and mentions(fresh.read_error, "attached")
    fresh.close()
    assert fresh.read() is None and mentions(fresh.read_error, "closed")
    assert fresh.step == 0


def test_a_truncated_page() -> None:
    reader = ProgressPage()
    os.ftruncate(reader.fd, 100)
    assert reader.read() is None
    assert "100 bytes" in reader.read_error
    assert reader.step == 0
    reader.close()


def test_garbage_never_raises(pages: Pages) -> None:
    noted(pages, WatchedGroup("0", range(2)), 40)
    good = bytes(pages.memory)
    chance = random.Random(5)
    seen = 0
    for _ in range(300):
        data = bytearray(good)
        for _ in range(chance.choice((1, 8, 400))):
            at = chance.choice(
                (chance.randrange(32, 200), chance.randrange(page.GROUP_TABLE_OFFSET, page.GROUP_TABLE_OFFSET + 4080))
            )
            data[at] = chance.randrange(256)
        pages.memory[:] = bytes(data)
        view = pages.reader.read(PID)
        assert (view is None) == bool(pages.reader.read_error)
        if view is not None:
            seen += 1
            assert all(
                isinstance(g, GroupObservation) and g.name.isprintable() and g.left <= g.entered for g in view.groups
            )
    assert seen > 100


# -- off ---------------------------------------------------------------------------------------------------------------


def test_a_failed_record_stops_the_watch_once(pages: Pages) -> None:
    pages.watch.phase_times_ns = []
    for _ in range(3):
        assert pages.watch.run_in_phase(LOADER, lambda: 5, (), {}) == 5
    assert not pages.watch.enabled
    assert pages.told == ["IndexError: list index out of range"]
    assert not pages.view().is_recording


def test_an_exception_of_the_program_is_passed_on(pages: Pages) -> None:
    """A signal handler may raise an exception in the middle of a record."""
    code = compile("def handler():\n    raise RuntimeError('theirs')", "/home/user/train.py", "exec")
    names: dict[str, Any] = {}
    exec(code, names)
    pages.watch.phase_times_ns = defaultdict(names["handler"])
    with pytest.raises(RuntimeError, match="theirs"):
        pages.watch.run_in_phase(LOADER, lambda: 5, (), {})
    assert pages.watch.enabled
    assert pages.told == []
    assert pages.watch.phase_stack == [worker_watch.START]


def test_a_forked_child_does_not_write_to_the_page(pages: Pages) -> None:
    before = bytes(pages.memory)
    pages.watch.detach()
    pages.watch.run_in_phase(BACKWARD, lambda: None, (), {})
    pages.watch.record_op_completed(WatchedGroup("0", range(2)), 1)
    assert bytes(pages.memory) == before
    assert not pages.watch.enabled

"""Log and replay tensor reads, and notice when the program takes another path."""

from __future__ import annotations

import json
import math
import struct
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lmres.adapters.resume.journal import (
    ARRAYS_AT_MOST,
    JournalError,
    JournalReader,
    ResumeJournal,
    Unread,
    has_room,
    results_after,
)

NUMBERS = st.one_of(st.booleans(), st.integers(-(1 << 63), (1 << 64) - 1), st.floats(), st.complex_numbers())
VALUES = st.one_of(NUMBERS, st.binary(max_size=5), st.lists(NUMBERS, max_size=5))


def same(a: Any, b: Any) -> bool:
    return type(a) is type(b) and repr(a) == repr(b)


@given(st.lists(st.tuples(VALUES, st.integers(0, 0xFFFF)), max_size=20))
def test_values_are_replayed_as_they_were_logged(values: list[tuple[Any, int]]) -> None:
    journal = ResumeJournal(bytearray(1 << 16))
    journal.mark(3, 99, 1)
    for value, site in values:
        journal.scalar(value, site)
    reader = JournalReader(journal.memory, journal.length)
    reader.go_to(reader.marks[0])
    for value, site in values:
        assert same(reader.scalar(site), value)
    assert reader.position == journal.length


def test_marks_are_found_by_step_and_carry_their_fingerprint() -> None:
    journal = ResumeJournal(bytearray(1 << 12))
    for step in range(4):
        journal.mark(step, 1000 + step, step // 2)
        journal.scalar(float(step), 7)
    reader = JournalReader(journal.memory, journal.length)
    assert [(m.step, m.fingerprint, m.iterators) for m in reader.marks] == [
        (0, 1000, 0),
        (1, 1001, 0),
        (2, 1002, 1),
        (3, 1003, 1),
    ]
    reader.go_to(reader.marks[2])
    assert reader.scalar(7) == 2.0


def test_a_late_fingerprint_is_written_into_its_mark() -> None:
    journal = ResumeJournal(bytearray(1 << 12))
    at = journal.mark(4, 0, 2)
    journal.scalar(1.5, 7)
    journal.correct(at, 99)
    [mark] = JournalReader(journal.memory, journal.length).marks
    assert (mark.step, mark.fingerprint, mark.iterators) == (4, 99, 2)


def test_arrays_leave_room_for_marks_and_values() -> None:
    step = 10**9
    assert has_room(ARRAYS_AT_MOST - 100, step, 100)
    assert not has_room(ARRAYS_AT_MOST - 100, step, 101)


def two_steps() -> JournalReader:
    journal = ResumeJournal(bytearray(1 << 12))
    journal.mark(0, 0, 0)
    journal.scalar(0.5, 10)
    journal.scalar(True, 11)
    journal.mark(1, 0, 0)
    reader = JournalReader(journal.memory, journal.length)
    reader.go_to(reader.marks[0])
    return reader


def test_a_read_in_another_line_is_not_answered() -> None:
    reader = two_steps()
    with pytest.raises(Unread):
        reader.scalar(12)
    assert [reader.scalar(11), reader.scalar(10)] == [True, 0.5]


def test_a_value_is_given_once_and_only_in_its_step() -> None:
    reader = two_steps()
    reader.scalar(10)
    with pytest.raises(Unread):
        reader.scalar(10)
    reader.pass_mark(1)
    with pytest.raises(Unread):
        reader.scalar(11)


@pytest.mark.parametrize(("step", "is_over"), [(0, False), (1, True), (2, True)])
def test_the_steps_count_and_not_the_forwards(step: int, is_over: bool) -> None:
    reader = two_steps()
    reader.pass_mark(step)
    assert reader.read_on() is not is_over


def test_values_of_format_1_are_given_in_their_order() -> None:
    listed = json.dumps([{"float": (0.1).hex()}, 2]).encode()
    log = struct.pack("<cQQI", b"S", 0, 0, 0) + struct.pack("<cHd", b"f", 3, 0.5) + struct.pack("<cHq", b"i", 4, -7)
    log += struct.pack("<cHB", b"b", 5, 1) + struct.pack("<cHI", b"j", 6, len(listed)) + listed
    log += struct.pack("<cHIB", b"v", 7, 1, 9)
    reader = JournalReader(log, len(log))
    reader.go_to(reader.marks[0])
    assert repr([reader.scalar(99) for _ in range(5)]) == "[0.5, -7, True, [0.1, 2], 9]"


def test_the_results_after_a_capture_are_those_of_the_last_process() -> None:
    memory = bytearray(1 << 12)
    journal = ResumeJournal(memory)
    journal.mark(4, 40, 0)
    captured = journal.length
    journal.result(49)
    journal.mark(5, 50, 0)
    journal.mark(6, 60, 0)
    assert results_after(memory, captured, 4) == (49, {5: 50, 6: 60})
    again = ResumeJournal(memory, captured)
    again.result(48)
    assert results_after(memory, captured, 4) == (48, {})
    again.result(0)
    assert results_after(memory, captured, 4) == (0, {}), "the parameters were not finite"


def test_generator_states_are_replayed_at_their_place() -> None:
    journal = ResumeJournal(bytearray(1 << 12))
    journal.mark(0, 0, 0)
    journal.scalar(1, 5)
    journal.generators(b"state")
    reader = JournalReader(journal.memory, journal.length)
    reader.go_to(reader.marks[0])
    assert reader.scalar(5) == 1
    assert reader.generators() == b"state"
    assert reader.generators() is None


def test_void_entries_are_not_replayed() -> None:
    journal = ResumeJournal(bytearray(1 << 12))
    journal.mark(0, 1, 0)
    journal.scalar(1.0, 1)
    journal.void()
    journal.mark(30, 2, 0)
    assert [m.step for m in JournalReader(journal.memory, journal.length).marks] == [30]


def test_a_full_log_raises_an_error_and_stays_valid() -> None:
    journal = ResumeJournal(bytearray(32))
    journal.mark(0, 0, 0)
    journal.scalar(1.0, 1)
    length = journal.length
    with pytest.raises(JournalError, match="full"):
        journal.scalar(2.0, 1)
    assert journal.length == length
    JournalReader(journal.memory, length)


def test_numbers_that_are_written_together_keep_their_order_and_fill_the_log_like_others() -> None:
    size = 1 << 12
    journal = ResumeJournal(bytearray(size))
    journal.mark(0, 0, 0)
    values = [True, -5, 2.5, [1, 2], 2**64 - 1, 7, b"array", math.inf]
    with pytest.raises(JournalError, match="full"):
        for number in range(size):
            journal.scalar(values[number % len(values)], number)
    reader = JournalReader(journal.memory, journal.length)
    reader.go_to(reader.marks[0])
    read = 0
    while reader.position < journal.length:
        assert reader.scalar(read) == values[read % len(values)]
        read += 1
    assert journal.length > size - 50


def test_an_unsupported_type_is_refused() -> None:
    with pytest.raises(JournalError, match="read a object from a tensor, which cannot be logged"):
        ResumeJournal(bytearray(100)).scalar(object(), 1)


@pytest.mark.parametrize("cut", [1, 5, 15, 25])
def test_a_damaged_log_is_refused(cut: int) -> None:
    journal = ResumeJournal(bytearray(1 << 12))
    journal.mark(0, 0, 0)
    journal.scalar(1.0, 1)
    with pytest.raises(JournalError, match="damaged"):
        JournalReader(journal.memory, journal.length - cut)


def test_nan_is_logged() -> None:
    journal = ResumeJournal(bytearray(100))
    journal.mark(0, 0, 0)
    journal.scalar(math.nan, 1)
    reader = JournalReader(journal.memory, journal.length)
    reader.go_to(reader.marks[0])
    assert math.isnan(reader.scalar(1))


def by_the_clock() -> JournalReader:
    """Return a log in which step 0 has read lines 5, 9 and 5. Only line 9 runs depending on the time."""
    journal = ResumeJournal(bytearray(1 << 12))
    journal.mark(0, 1, 0)
    for value, line in ((0.5, 5), (9.0, 9), (0.25, 5)):
        journal.scalar(value, line)
    journal.scalar(9.5, 9)
    journal.mark(1, 2, 0)
    reader = JournalReader(journal.memory, journal.length)
    reader.go_to(reader.marks[0])
    return reader


def test_a_time_dependent_read_that_is_missing_now_is_skipped() -> None:
    reader = by_the_clock()
    assert [reader.scalar(5), reader.scalar(5)] == [0.5, 0.25]
    reader.pass_mark(1)


def test_a_time_dependent_read_that_was_logged_is_replayed() -> None:
    reader = by_the_clock()
    assert [reader.scalar(5), reader.scalar(9), reader.scalar(5), reader.scalar(9)] == [0.5, 9.0, 0.25, 9.5]
    reader.pass_mark(1)


def test_a_time_dependent_read_that_was_not_logged_is_unread() -> None:
    reader = by_the_clock()
    with pytest.raises(Unread):
        reader.scalar(8)
    assert [reader.scalar(5), reader.scalar(5)] == [0.5, 0.25]


def test_an_error_is_repeated_by_the_call_that_had_it() -> None:
    journal = ResumeJournal(bytearray(1 << 12))
    journal.mark(0, 0, 0)
    journal.scalar(0.5, 10)
    journal.error(3, b"an error")
    journal.mark(1, 0, 0)
    reader = JournalReader(journal.memory, journal.length)
    reader.go_to(reader.marks[0])
    assert reader.error(1) is reader.error(2) is None
    assert reader.scalar(10) == 0.5, "a value that may be left out is still there"
    assert reader.error(3) == b"an error"
    reader.pass_mark(1)

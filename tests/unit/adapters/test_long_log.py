"""A long log: finding a place costs the same at any age, and its size has a bound."""

from __future__ import annotations

import struct

import pytest

from lmres.adapters.resume import entries, journal
from lmres.adapters.resume.journal import (
    JournalReader,
    LazyMarks,
    ResumeJournal,
    Unread,
    fixed_in,
    put_newest,
    results_after,
)
from lmres.adapters.resume.position import Counted, start_of

SITE, BETWEEN = 7, 8
FIRST, NEWEST = 1 << 15, 1 << 14


def write(log: ResumeJournal, steps: range) -> dict[int, int]:
    """Log these steps. Return the position after each, before a value that is read ahead of the next forward."""
    positions = {}
    for step in steps:
        log.mark(step, 1000 + step, step // 100)
        log.scalar(float(step), SITE)
        positions[step + 1] = log.position
        log.scalar(step + 1, BETWEEN)
    return positions


def reader_of(log: ResumeJournal) -> JournalReader:
    return JournalReader(log.memory, *log.extent)


@pytest.fixture
def bounded(monkeypatch: pytest.MonkeyPatch) -> ResumeJournal:
    monkeypatch.setattr(journal, "FIRST_BYTES", FIRST)
    monkeypatch.setattr(journal, "NEWEST_BYTES", NEWEST)
    return ResumeJournal(memoryview(bytearray(FIRST + NEWEST + 100)))


def test_a_step_with_one_loss_takes_16_bytes() -> None:
    log = ResumeJournal(bytearray(1 << 20))
    for step in range(10_000):
        log.mark(step, step, 0)
        log.scalar(struct.unpack("f", struct.pack("f", step / 7))[0], SITE)
    assert log.length < 16.2 * 10_000


@pytest.mark.parametrize("steps", [1000, 30_000])
def test_a_place_is_found_without_reading_the_log(steps: int, monkeypatch: pytest.MonkeyPatch) -> None:
    log, decoded, entry_at = ResumeJournal(bytearray(1 << 20)), [], entries.entry_at
    positions = write(log, range(steps))
    monkeypatch.setattr(entries, "entry_at", lambda *given: decoded.append(1) or entry_at(*given))
    reader, step = reader_of(log), steps - 50
    counted = Counted(0, {"step": 0}, {"step": steps - 1})
    assert start_of(LazyMarks(reader), [0, 1], counted, Counted(0, {}, {"step": 0}), steps - 1) == 0
    assert reader.marks_with([1000 + step, 5]) == reader.marks_at(step) != []
    for position in (positions[step], None):
        reader.seek(step, position)
        if position is not None:
            assert reader.scalar(BETWEEN) == step
        reader.pass_mark(step)
        assert reader.scalar(SITE) == step
    reader.go_to(reader.first)
    reader.pass_mark(step)
    assert reader.scalar(SITE) == step
    assert len(decoded) < 6000


@pytest.mark.parametrize("older", [0, 300])
def test_each_step_is_found_as_by_reading_all_marks(older: int) -> None:
    """``older``: steps that an earlier release has logged, without sync markers."""
    memory = bytearray(1 << 16)
    begun = b"".join(struct.pack("<cQQI", b"S", step, 1000 + step, 0) for step in range(older))
    memory[: len(begun)] = begun
    log = ResumeJournal(memory, len(begun))
    write(log, range(older, 600))
    write(log, range(599, 900))  # with several optimizers a step has several marks
    marks, reader = JournalReader(memory, log.length).marks, reader_of(log)
    for step in (*range(0, 901, 13), 599, *(mark.step for mark in marks if mark.end - mark.start > 9 and not older)):
        wanted = [mark for mark in marks if mark.step == step]
        assert reader.marks_at(step) == reader.marks_with([1000 + step]) == wanted


def test_at_its_bound_the_log_keeps_its_first_and_its_newest_steps(bounded: ResumeJournal) -> None:
    positions = write(bounded, range(2000))
    fixed, sealed = bounded.fixed, bytes(bounded.memory[: bounded.fixed])
    positions |= write(bounded, range(2000, 20_000))
    assert FIRST <= fixed == bounded.fixed == fixed_in(bounded.memory, bounded.length)
    assert bounded.memory[:fixed] == sealed
    reader = reader_of(bounded)
    for step in (5, 19_900):
        reader.seek(step, positions[step])
        assert reader.position == positions[step]
        assert reader.scalar(BETWEEN) == step
        reader.pass_mark(step)
        assert reader.scalar(SITE) == step
        reader.note_unread(step)
    assert not reader.has_missed


def test_dropped_steps_have_no_values_and_later_ones_have_theirs(bounded: ResumeJournal) -> None:
    positions = write(bounded, range(5000))
    reader, answered = reader_of(bounded), []
    for step in range(5000):
        reader.pass_mark(step)
        try:
            answered.append(reader.scalar(SITE))
            assert answered[-1] == step
        except Unread:
            reader.note_unread(step)
    assert reader.has_missed and not reader.read_on()
    assert 3000 not in answered and {*range(1000), *range(4850, 5000)} <= set(answered)
    reader.seek(3000, positions[3000])
    with pytest.raises(Unread):
        reader.scalar(BETWEEN)
    reader.pass_mark(4999)
    assert reader.scalar(SITE) == 4999


def test_a_late_fingerprint_finds_its_mark_after_it_has_moved(bounded: ResumeJournal) -> None:
    places = [bounded.mark(step, 0, 0) for step in range(8000)]
    for step, position in enumerate(places):
        bounded.correct(position, step + 1)
    marks = reader_of(bounded).marks
    assert len(marks) < 8000 and all(mark.fingerprint == mark.step + 1 for mark in marks)


@pytest.mark.parametrize("later", [2, 2000])
def test_a_capture_brings_the_newest_entries_back(bounded: ResumeJournal, later: int) -> None:
    write(bounded, range(5000))
    bounded.mark(5000, 6000, 50)
    extent, newest, whole = bounded.extent, bounded.newest(), bytes(bounded.memory[: bounded.length])
    assert len(newest) == NEWEST
    write(bounded, range(5001, 5001 + later))
    put_newest(bounded.memory, extent, newest)
    assert bounded.memory[: extent.length] == whole
    assert results_after(bounded.memory, extent.length, 5000)[1] == ({5001: 6001, 5002: 6002} if later == 2 else {})
    again = ResumeJournal(bounded.memory, *extent)
    write(again, range(5001, 9000))
    assert again.fixed == extent.fixed and reader_of(again).last.step == 8999

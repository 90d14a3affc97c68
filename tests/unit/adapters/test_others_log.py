"""A replica that has come back with the log of another one goes on with a complete log."""

from types import SimpleNamespace

import pytest

from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.journal import JournalReader, ResumeJournal


def engine_at(step: int) -> ResumeEngine:
    engine = ResumeEngine(resume_step=step, on_step=lambda step: None, on_problem=pytest.fail)
    engine.steps = step
    return engine


@pytest.mark.parametrize("last_mark", [2, 3])
def test_the_step_of_the_restore_has_one_mark(last_mark: int) -> None:
    """A checkpoint that the program saves at this step is recognised by its mark."""
    engine, journal = engine_at(3), ResumeJournal(bytearray(1 << 12))
    for step in range(last_mark + 1):
        journal.mark(step, 1000 + step, 0)
    engine.reader, engine.journal = JournalReader(journal.memory, journal.length), journal
    engine.checkpointer = SimpleNamespace(  # type: ignore[assignment]
        put_loaders_back=lambda: None,
        restore=lambda step, arguments: None,
        mark=lambda step, iterators: journal.mark(step, 1000 + step, iterators),
    )
    engine._restore(((), {}))
    assert [mark.step for mark in JournalReader(journal.memory, journal.length).marks] == [0, 1, 2, 3]


def test_large_arrays_have_the_same_room_wherever_the_log_begins() -> None:
    answers = []
    for void_bytes in (0, 1 << 20):
        journal = ResumeJournal(bytearray(1 << 22), void_bytes)
        if void_bytes:
            journal.memory[:void_bytes] = b"Z" * void_bytes
            journal.void()
        journal.mark(0, 99, 0)
        live, returning = engine_at(0), engine_at(0)
        live.journal = journal
        returning.reader = JournalReader(journal.memory, journal.length)
        returning.reader.go_to(returning.reader.marks[0])
        answers += [live.has_room(1 << 19), returning.has_room(1 << 19)]
    assert answers == [True] * 4


def test_a_log_is_continued_by_a_replica_that_has_read_longer_values() -> None:
    logs = []
    for value in (1, [1, 2, 3]):
        journal = ResumeJournal(bytearray(1 << 12))
        for step in range(6):
            journal.mark(step, 0, 0, is_whole=True)
            journal.scalar(value, 7)
        logs.append(journal)
    short, long = logs
    for own, other in ((short, long), (long, short), (short, short)):
        have = own.start_of(3, 0)
        rest = other.memory[other.start_of(3, have) : other.length]
        joined = own.memory[:have] + rest
        assert [mark.step for mark in JournalReader(joined, len(joined)).marks] == [0, 1, 2, 3, 4, 5]
    assert short.start_of(6, short.length) == short.length, "this step has no mark yet"

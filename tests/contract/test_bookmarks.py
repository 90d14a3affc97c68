"""Data loaders come back to their place without fetching. The tests count fetched batches, and compare all bits."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.contract.resume_kit import Life, Nursery, Start, Trial

STEPS = 150
SETTINGS = {"interval_steps": 10, "replay_every": 0}
NEAR = 90
"""The batches of two bookmarks, of the first steps, and those that workers fetch ahead."""


def fetched(life: Life) -> int:
    return int(life.err[0].rpartition("fetched ")[2])


def comes_back(trial: Trial, step: int = 140) -> Life:
    recorded = trial.recorded(step, settings=SETTINGS)
    life = trial.resumed(step, settings=SETTINGS)
    assert life.level == ("exact", "")
    assert life.last_words == recorded.last_words
    return life


def fails_twice(trial: Trial, first: int, second: int) -> None:
    """Check that the bookmarks which a restored process hands on, or takes itself, are right."""
    recorded = trial.recorded(first, settings=SETTINGS)
    for step, keep in ((first, [second]), (second, [])):
        life = trial.resumed(step, keep=keep, settings=SETTINGS)
        assert life.level == ("exact", "")
        assert life.last_words == recorded.last_words
        assert fetched(life) <= NEAR + STEPS - step, life.err


@pytest.mark.parametrize(
    "words",
    [
        "map 2 999",
        "stream 0 999",
        "stream 0 11",
        "stream 2 35",
    ],
)
def test_only_the_last_batches_are_fetched(program: Start, words: str) -> None:
    assert fetched(comes_back(program("streams.py", *words.split()))) <= NEAR + 10


@pytest.mark.parametrize(("words", "second"), [("stream 0 60", 110), ("map 2 30 persistent", 140)])
def test_a_second_failure(program: Start, words: str, second: int) -> None:
    fails_twice(program("streams.py", *words.split()), 100, second)


@pytest.mark.parametrize("kind", ["map", "stream"])
def test_many_batches_are_passed_over_at_once(program: Start, kind: str) -> None:
    assert fetched(comes_back(program("streams.py", kind, "0", "500", "strides"), 120)) <= NEAR + 8 * 30


def test_taking_bookmarks_changes_nothing(program: Start) -> None:
    trial = program("streams.py", "stream", "0", "60")
    assert trial.clean().last_words == trial.recorded(settings=SETTINGS).last_words


def test_stand_ins_have_the_shapes_and_numbers_of_the_real_batches(program: Start) -> None:
    assert fetched(comes_back(program("streams.py", "padded", "1", "999"))) <= NEAR + 20


def test_later_passes_do_not_begin_at_the_loaded_place(program: Start) -> None:
    assert fetched(comes_back(program("streams.py", "sticky", "0", "130"), 120)) <= NEAR + 30


@pytest.mark.parametrize("words", ["buffered 0 999", "aging 1 999"])
def test_a_state_that_lacks_something_is_noticed_and_all_is_fetched(program: Start, words: str) -> None:
    life = comes_back(program("streams.py", *words.split()))
    assert fetched(life) >= STEPS
    assert life.err[0].count("fetches all batches") == 1


def test_a_doubt_after_skipped_passes_ends_the_attempt_and_the_next_one_fetches(program: Start, tmp_path: Path) -> None:
    trial = program("streams.py", "buffered", "0", "50")
    recorded = trial.recorded(140, settings=SETTINGS)
    first = trial.resumed(140, settings=SETTINGS)
    assert first.codes == [1]
    assert [note[2] for note in first.noted("failure")] == ["ResumeError"]
    assert not first.noted("restored")
    second = trial.live("resume", "again", step=140, images=tmp_path / "images", settings={**SETTINGS, "failures": 1})
    assert second.level == ("exact", "")
    assert second.last_words == recorded.last_words


def test_a_run_that_must_be_exact_does_not_end_for_the_texts_of_stand_ins(program: Start, tmp_path: Path) -> None:
    """Its batches also have numbers that are too large for the log."""
    trial, settings = program("streams.py", "stream", "0", "999", "named"), {**SETTINGS, "exact_only": True}
    recorded = trial.recorded(140, settings=settings)
    assert [note[2] for note in trial.resumed(140, settings=settings).noted("failure")] == ["ResumeError"]
    second = trial.live("resume", "again", step=140, images=tmp_path / "images", settings={**settings, "failures": 1})
    assert second.level == ("exact", "")
    assert second.last_words == recorded.last_words


def test_a_stream_without_a_state_is_fetched_and_the_user_is_told_once(nursery: Nursery, tmp_path: Path) -> None:
    life = comes_back(Trial(nursery, tmp_path, "streams.py", "stateless", "0", "100", env={"STEPS": "310"}), 300)
    assert fetched(life) >= 310
    assert life.err[0].count("state_dict() has") == 1


def test_a_shuffle_buffer_that_shares_its_generator_with_dropout_is_not_called_exact(program: Start) -> None:
    program("drawing_stream.py", "20", "0.1").is_state(40, "Shuffled gives other samples", "one of its own")


@pytest.mark.parametrize(("buffer", "dropout"), [("0", "0.1"), ("20", "0")])
def test_a_stream_that_draws_is_exact_without_a_buffer_or_without_dropout(
    program: Start, buffer: str, dropout: str
) -> None:
    comes_back(program("drawing_stream.py", buffer, dropout), 40)


def test_a_skipped_epoch_leaves_the_datasets_generator_as_it_is_for_later_workers(
    nursery: Nursery, tmp_path: Path
) -> None:
    comes_back(Trial(nursery, tmp_path, "hops/workers.py", env={"STEPS": "620"}), 610)

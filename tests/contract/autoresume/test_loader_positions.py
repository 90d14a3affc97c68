"""Data loaders come back to their place without fetching. The tests count fetched batches, and compare all bits."""

from pathlib import Path

import pytest

from tests.contract.autoresume.loader_position_kit import NEAR, SETTINGS, comes_back, fails_twice, fetched
from tests.contract.resume_kit import Nursery, Start, Trial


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
    assert fetched(comes_back(program("streams.py", *words.split()))) <= (11 if " 0 " in words else NEAR + 10)


@pytest.mark.parametrize(("words", "second"), [("stream 0 60", 110), ("map 2 30 persistent", 140)])
def test_a_second_failure(program: Start, words: str, second: int) -> None:
    fails_twice(program("streams.py", *words.split()), 100, second)


@pytest.mark.parametrize("kind", ["map", "stream"])
def test_many_batches_are_passed_over_at_once(program: Start, kind: str) -> None:
    assert fetched(comes_back(program("streams.py", kind, "0", "500", "strides"), 120)) <= NEAR + 8 * 30


def test_capturing_the_place_changes_nothing(program: Start) -> None:
    trial = program("streams.py", "stream", "0", "60")
    assert trial.clean().last_words == trial.recorded(settings=SETTINGS).last_words


def test_a_loop_that_leaves_out_some_batches(program: Start) -> None:
    assert fetched(comes_back(program("streams.py", "padded", "1", "999"))) <= NEAR + 20


def test_later_passes_do_not_begin_at_the_loaded_place(program: Start) -> None:
    assert fetched(comes_back(program("streams.py", "sticky", "0", "130"), 120)) <= NEAR + 30


@pytest.mark.parametrize("words", ["buffered 0 999", "buffered 0 50", "aging 1 999", "stateless 0 100"])
def test_what_the_state_of_a_data_set_lacks_comes_back_too(program: Start, words: str) -> None:
    assert fetched(comes_back(program("streams.py", *words.split()))) <= NEAR + 10


def test_batches_with_texts_and_large_numbers(program: Start) -> None:
    comes_back(program("streams.py", "stream", "0", "999", "named"))


def test_a_shuffle_buffer_that_shares_its_generator_with_dropout(program: Start) -> None:
    comes_back(program("drawing_stream.py", "20", "0.1"), 40)


def test_workers_of_a_later_epoch_get_the_generator_of_the_data_set(nursery: Nursery, tmp_path: Path) -> None:
    comes_back(Trial(nursery, tmp_path, "hops/workers.py", env={"STEPS": "320"}), 310)

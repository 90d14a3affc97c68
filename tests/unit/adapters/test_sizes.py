"""Output sizes are predicted only where the examples show them."""

from __future__ import annotations

import pytest

from lmres.adapters.resume.sizes import guess, predict

BATCHES = [(8, 10), (8, 31), (3, 17), (8, 50), (3, 44)]


@pytest.mark.parametrize(
    "forward",
    [
        lambda rows, length: (rows, length, 31),
        lambda rows, length: (rows * length, rows * (length - 1)),
        lambda rows, length: (2 * length + 5,),
        lambda rows, length: (),
    ],
)
def test_sizes_that_follow_the_inputs(forward) -> None:
    examples = {batch: forward(*batch) for batch in BATCHES}
    for batch in [(8, 11), (3, 90), (8, 2)]:
        assert predict(examples, batch) == forward(*batch)


def test_a_stride_is_never_predicted_wrongly_while_lengths_grow() -> None:
    examples = {(100,): (50,)}
    for length in range(101, 400):
        assert predict(examples, (length,)) in (None, (length // 2,))
        examples[length,] = (length // 2,)


@pytest.mark.parametrize("batch", [(5, 10), (8, 91)])
def test_sizes_far_from_the_examples_are_not_predicted(batch: tuple[int, int]) -> None:
    assert predict({each: each for each in BATCHES}, batch) is None


def test_a_guess_follows_the_inputs_unless_a_size_is_known_to_be_constant() -> None:
    assert guess({(2, 7): (2, 7, 300)}, (2, 9)) == (2, 9, 300)
    assert guess({(2, 7): (7, 7), (2, 30): (30, 7)}, (2, 9)) == (9, 7)

"""The loaders of torchdata and the streams of Hugging Face come back to their place without fetching."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.autoresume.loader_position_kit import NEAR, STEPS, comes_back, fails_twice, fetched
from tests.contract.resume_kit import Nursery, Trial
from tests.e2e.kit.frameworks import nursery_with


@pytest.fixture(scope="module")
def nursery() -> Iterator[Nursery]:
    with nursery_with(["datasets", "torchdata.stateful_dataloader"]) as found:
        yield found


@pytest.mark.parametrize(
    "words",
    [
        "hf 0 130",
        "hf 2 130 persistent",
        "hf 0 130 stateful",
        "map 0 50 stateful",
        "map 2 50 stateful",
        "map 2 50 stateful persistent",
        "stream 2 130 stateful",
    ],
)
def test_only_the_last_batches_are_fetched(nursery: Nursery, tmp_path: Path, words: str) -> None:
    assert fetched(comes_back(Trial(nursery, tmp_path, "streams.py", *words.split()), 120)) <= NEAR + 30


def test_a_second_failure(nursery: Nursery, tmp_path: Path) -> None:
    fails_twice(Trial(nursery, tmp_path, "streams.py", "stream", "0", "60", "stateful"), 100, 140)


def test_a_shuffle_buffer_comes_back(nursery: Nursery, tmp_path: Path) -> None:
    assert fetched(comes_back(Trial(nursery, tmp_path, "streams.py", "hf_shuffled", "0", "50"))) < STEPS


@pytest.mark.parametrize(("held", "steps"), [("next", (5, 60)), ("late", (46, 52, 57)), ("nothing", (60,))])
def test_a_state_that_omits_a_pending_document_skips_none(
    nursery: Nursery, tmp_path: Path, held: str, steps: tuple[int, ...]
) -> None:
    Trial(nursery, tmp_path, "packed_documents.py", "stateful", held).is_exact(*steps)

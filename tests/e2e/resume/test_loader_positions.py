"""More loaders with workers than ``contract/autoresume/test_loader_positions.py`` has time for."""

from pathlib import Path

import pytest

from tests.contract.autoresume.loader_position_kit import NEAR, comes_back, fetched
from tests.contract.resume_kit import Nursery, Trial


@pytest.mark.parametrize("words", ["map 1 16", "stream 2 30 persistent"])
def test_short_passes_are_skipped_whole(nursery: Nursery, tmp_path: Path, words: str) -> None:
    assert fetched(comes_back(Trial(nursery, tmp_path, "streams.py", *words.split()))) <= NEAR + 10

"""The fixture that the tests of the corpus share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.corpus.bench import Bench


@pytest.fixture(scope="module")
def bench(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bench]:
    with Bench(tmp_path_factory.mktemp("clean-runs")) as found:
        yield found

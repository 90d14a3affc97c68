"""The fixture that the tests of the corpus share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.corpus.bench import Bench


@pytest.fixture(scope="module")
def bench() -> Iterator[Bench]:
    with Bench() as found:
        yield found

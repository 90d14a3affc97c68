"""Tests of vaults play workers, whose connection to the vault ends only with their process."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from lmres.gemini.client import worker as client


@pytest.fixture(autouse=True)
def workers_end(leaves_nothing: None) -> Iterator[None]:
    """Close the workers that the test has left open. Each has a thread that would connect again and again."""
    before = set(client._live)
    yield
    for worker in set(client._live) - before:
        worker.close()

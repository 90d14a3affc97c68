"""The fixtures that several contract tests share."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from lmres.gemini.client import worker as client
from tests.contract.resume_kit import Nursery, Start, Trial


@pytest.fixture(autouse=True)
def workers_end(leaves_nothing: None) -> Iterator[None]:
    """Close the workers that the test has left open. Each has a thread that would connect again and again."""
    before = set(client._live)
    yield
    for worker in set(client._live) - before:
        worker.close()


@pytest.fixture
def program(nursery: Nursery, tmp_path: Path) -> Start:
    return lambda name, *arguments, ranks=1: Trial(nursery, tmp_path, name, *arguments, ranks=ranks)

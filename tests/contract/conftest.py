"""The fixtures that several contract tests share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from lmres.gemini.client import worker as client
from tests.contract.gemini.vault_kit import Node
from tests.contract.rendezvous.agent_kit import Harness
from tests.contract.resume_kit import Nursery, Start, Trial


@pytest.fixture(autouse=True)
def workers_end(leaves_nothing: None) -> Iterator[None]:
    """Close the workers that the test has left open. Each has a thread that would connect again and again."""
    before = set(client._live_clients)
    yield
    for worker in set(client._live_clients) - before:
        worker.close()


@pytest.fixture
def program(nursery: Nursery, tmp_path: Path) -> Start:
    return lambda name, *arguments, ranks=1: Trial(nursery, tmp_path, name, *arguments, ranks=ranks)


@pytest.fixture
def harness() -> Iterator[Harness]:
    made = Harness()
    yield made
    made.worker_group.stop()
    made.worker_group.join_stop(10)
    made.worker_group.close()
    assert made.errors == []


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    """One vault with the usual options."""
    node = Node(tmp_path)
    yield node
    node.close()

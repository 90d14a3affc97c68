"""The fixture that the tests of agents share."""

from __future__ import annotations

import pytest

from lmres.store.tcp.engine import StoreEngine


@pytest.fixture
def engine() -> StoreEngine:
    return StoreEngine()

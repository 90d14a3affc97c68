"""These tests use capture and replay without the assembly of a worker, which fills the registry of frameworks."""

import pytest


@pytest.fixture(autouse=True, scope="session")
def _frameworks() -> None:
    from lmres.adapters.frameworks import builtin

    builtin.register()

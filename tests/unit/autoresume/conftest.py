"""Like the tests of the core, these need the registry of frameworks."""

from tests.unit.adapters.conftest import _frameworks  # noqa: F401

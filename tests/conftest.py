"""What holds for all tests: each is marked with its part of the check (``parts``)."""

from __future__ import annotations

import signal

import pytest

from tests import parts


def pytest_configure(config: pytest.Config) -> None:
    for name, holds in parts.PARTS.items():
        config.addinivalue_line("markers", f"{name}: {holds}")
    config.addinivalue_line("markers", "alone: a test of detection, beside which no other test may run")
    # A shell makes its background jobs ignore SIGINT, and all programs that they start.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        test = f"{item.path.relative_to(parts.TESTS).as_posix()}::{item.name.partition('[')[0]}"
        seed = item.callspec.params.get("seed", 0) if hasattr(item, "callspec") else 0
        item.add_marker(parts.part_of(test, seed))
        if test.startswith("e2e/"):
            item.add_marker("e2e")
        if parts.runs_alone(test):
            item.add_marker("alone")

"""What holds for all tests: each is marked with its part of the check (``parts``), and ends what it starts
(``leaks``)."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import journal, leaks, parts
from tests.contract.resume_kit import Nursery
from tests.device.needs import why_skipped

JOURNAL = pytest.StashKey[str]()


def pytest_configure(config: pytest.Config) -> None:
    for name, holds in parts.PARTS.items():
        config.addinivalue_line("markers", f"{name}: {holds}")
    config.addinivalue_line("markers", "alone: a test of detection, beside which no other test may run")
    config.addinivalue_line(
        "markers", "gpus(count): a case of the simulated device that also runs on so many real GPUs"
    )
    # The processes of pytest get the journal. Those that a test starts do not.
    given = getattr(config, "workerinput", None)
    if path := given.get("journal") if given is not None else os.environ.pop(journal.VARIABLE, None):
        config.stash[JOURNAL] = path
        config.pluginmanager.register(journal.Journal(Path(path), writes=given is None))
    leaks.mark_descendants()
    # A shell makes its background jobs ignore SIGINT, and all programs that they start.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node) -> None:
    node.workerinput["journal"] = node.config.stash.get(JOURNAL, "")


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        test = f"{item.path.relative_to(parts.TESTS).as_posix()}::{item.name.partition('[')[0]}"
        seed = item.callspec.params.get("seed", 0) if hasattr(item, "callspec") else 0
        item.add_marker(part := parts.part_of(test, seed))
        item.user_properties.append(("part", part))
        if test.startswith("e2e/"):
            item.add_marker("e2e")
        if parts.runs_alone(test):
            item.add_marker("alone")
        if reason := why_skipped(test):
            item.add_marker(pytest.mark.skip(reason=reason))


@pytest.fixture(scope="module", autouse=True)
def module_leaves_nothing() -> Iterator[leaks.Owners]:
    """Check after the fixtures of a module have ended. Yields the tests that started what was left to this check."""
    before, owners = leaks.running(), leaks.Owners()
    yield owners
    leaks.fail_if_left(before, owners)


@pytest.fixture(autouse=True)
def leaves_nothing(request: pytest.FixtureRequest, module_leaves_nothing: leaks.Owners) -> Iterator[None]:
    """Fail a test that leaves a thread or a process behind, after all its other fixtures have ended."""
    before = leaks.running()
    yield
    fixtures = request._fixture_defs.values()  # also those that were requested while the test ran
    if any(f.scope in ("class", "module") and f.argname != "module_leaves_nothing" for f in fixtures):
        # A fixture that tests share may start something for a later test.
        module_leaves_nothing.update(dict.fromkeys(leaks.running() - before, request.node.name))
    else:
        leaks.fail_if_left(before, {})


@pytest.fixture(scope="module")
def nursery() -> Iterator[Nursery]:
    found = Nursery()
    yield found
    found.close()

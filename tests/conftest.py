"""What holds for all tests: each is marked with its part (``check.parts``), and ends what it starts
(``leaks``)."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

from tests.check import parts
from tests.contract.resume_kit import Nursery
from tests.device.needs import why_skipped
from tests.support import leaks

pytest.register_assert_rewrite(
    "tests.e2e.kit.prefixed",
    "tests.e2e.kit.running",
    "tests.e2e.kit.separate_hosts",
    "tests.stored.kit",
    "tests.stories.story",
)


def pytest_configure(config: pytest.Config) -> None:
    for name, holds in parts.PARTS.items():
        config.addinivalue_line("markers", f"{name}: {holds}")
    config.addinivalue_line("markers", "default: in the default check, although it is not a quick test")
    config.addinivalue_line("markers", "slow: not in the default check, whatever its folder and its other markers")
    config.addinivalue_line("markers", "drawn: a soak runs it with other cases; see support/drawn.py")
    config.addinivalue_line("markers", "alone: a test of detection, beside which no other test may run")
    config.addinivalue_line(
        "markers", "gpus(count): a case of the simulated device that also runs on so many real GPUs"
    )
    leaks.mark_descendants()
    # A shell makes its background jobs ignore SIGINT and SIGQUIT, and all programs that they start; nohup, SIGHUP.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGQUIT, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)  # a program inherits no handler


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        item.add_marker(parts.part_of(item.nodeid))
        if item.nodeid.startswith(("tests/e2e/", "tests/stories/")):
            item.add_marker("e2e")
        if getattr(getattr(item, "function", None), "is_hypothesis_test", False):
            item.add_marker("drawn")
        if parts.runs_alone(item.nodeid):
            item.add_marker("alone")
        if reason := why_skipped(item.nodeid.removeprefix("tests/")):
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


@pytest.fixture(scope="session")
def nursery() -> Iterator[Nursery]:
    """All files share it, since its start takes longer than most of their tests."""
    found = Nursery()
    leaks.SHARED_PROCESSES.add(found.pid)
    yield found
    found.close()

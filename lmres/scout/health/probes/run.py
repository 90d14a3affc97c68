"""Load the registered health checks, and run them on this host.

Checks that may block (a dead file system, an unresponsive driver, the user's command) run in their own threads. While
a check blocks, it is skipped and the remaining checks continue.
"""

import importlib
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue

from lmres.policy.health_checks import HEALTH_CHECKS
from lmres.policy.schema import HealthPolicy
from lmres.scout.health import rules
from lmres.scout.health.probes import readers
from lmres.scout.health.probes.health_check import CheckContext, HealthCheck
from lmres.scout.health.probes.health_check import CheckedHost as CheckedHost  # noqa: PLC0414 - re-exported
from lmres.scout.health.rules import Reading

FIRST_READ_TIMEOUT_S = 10.0
MIN_TIMEOUT_S = 30.0


def load_check_class(name: str) -> type[HealthCheck]:
    """Import the module of the health check ``name``, and return the check class that it defines.

    Raises:
        TypeError: If the module does not define exactly one check with this name, or the check has no advice.
    """
    module = importlib.import_module(f"lmres.scout.health.probes.checks.{name}")
    subclasses = [cls for cls in vars(module).values() if HealthCheck in getattr(cls, "__mro__", ())]
    matches: list[type[HealthCheck]] = [cls for cls in subclasses if getattr(cls, "name", None) == name]
    if len(matches) != 1:
        raise TypeError(f"{module.__name__} must define exactly one HealthCheck subclass with name = {name!r}")

    check_class = matches[0]
    if not check_class.watches_events and not getattr(check_class, "advice", ""):
        raise TypeError(
            f"health check {name!r} has no advice; set {check_class.__name__}.advice to what the user should do "
            "if the check fails"
        )
    return check_class


CHECK_CLASSES: Mapping[str, type[HealthCheck]] = {name: load_check_class(name) for name in HEALTH_CHECKS}
"""All registered checks by name. They are loaded on import, so that an incomplete one fails even while disabled."""


class HealthCheckRunner:
    """Runs the health checks that a policy enables. Only ``stop`` is thread-safe."""

    def __init__(self, settings: HealthPolicy, host: CheckedHost) -> None:
        context = CheckContext(policy=settings, host=host, timeout_s=max(settings.interval_s, MIN_TIMEOUT_S))
        self._checks = [cls(context) for cls in CHECK_CLASSES.values() if cls.is_enabled(settings)]
        self._background = {check.name: _BackgroundCheck(check) for check in self._checks if check.may_block}

    def read(self, wait_s: float) -> list[Reading]:
        """Run all checks and return their readings. A check slower than ``wait_s`` is reported by a later call."""
        return self._run(self._checks, wait_s)

    def resample(self, wait_s: float) -> list[Reading]:
        """Like ``read``, but run only the checks that compare consecutive samples."""
        return self._run([check for check in self._checks if check.compares_samples], wait_s)

    def stop(self) -> None:
        """Interrupt running checks, such as the user's command, within a bounded time."""
        for check in self._checks:
            check.stop()

    def close(self) -> None:
        self.stop()
        for check in self._checks:
            check.close()

    def _run(self, checks: Sequence[HealthCheck], wait_s: float) -> list[Reading]:
        background_checks = [self._background[check.name] for check in checks if check.may_block]
        for background_check in background_checks:
            background_check.start()

        readings = [_read_or_skip(check) for check in checks if not check.may_block]

        deadline_s = time.monotonic() + wait_s
        for background_check in background_checks:
            reading = background_check.wait(max(0.0, deadline_s - time.monotonic()))
            if reading is not None:
                readings.append(reading)
        return readings


def _read_or_skip(check: HealthCheck) -> Reading:
    """Run a check, and turn any exception into a skipped reading, because it says nothing about the host's health."""
    try:
        return check.read()
    except readers.CannotRead as error:
        return rules.skipped(check.name, str(error))
    except Exception as error:
        return rules.skipped(check.name, f"the check itself failed: {error!r}")


class _BackgroundCheck:
    """Runs a check that may block. Each run has its own thread, and only one runs at a time."""

    def __init__(self, check: HealthCheck) -> None:
        self._check = check
        self._readings: SimpleQueue[Reading] = SimpleQueue()
        self._is_running = False
        self._started_s = 0.0

    def start(self) -> None:
        """Start the check, unless it is still running."""
        if not self._is_running:
            self._is_running = True
            self._started_s = time.monotonic()
            threading.Thread(target=self._run, name=f"lmres-health-{self._check.name}", daemon=True).start()

    def wait(self, wait_s: float) -> Reading | None:
        """Return the reading, or None if the check is still running after ``wait_s`` but has not timed out."""
        with suppress(Empty):
            reading = self._readings.get(timeout=wait_s)
            self._is_running = False
            return reading

        timeout_s = self._check.timeout_s
        if time.monotonic() - self._started_s < timeout_s:
            return None
        return rules.skipped(self._check.name, f"the check timed out after {timeout_s:g} s")

    def _run(self) -> None:
        self._readings.put(_read_or_skip(self._check))


def run_checks_once(settings: HealthPolicy, host: CheckedHost, *, sample_interval_s: float = 0.5) -> list[Reading]:
    """Run all enabled checks once, for ``lmres doctor``. Counters are sampled twice, ``sample_interval_s`` apart."""
    checks = HealthCheckRunner(settings, host)
    try:
        readings = {reading.check: reading for reading in checks.read(FIRST_READ_TIMEOUT_S)}
        time.sleep(sample_interval_s)
        for reading in checks.resample(FIRST_READ_TIMEOUT_S):
            readings[reading.check] = reading
        return list(readings.values())
    finally:
        checks.close()

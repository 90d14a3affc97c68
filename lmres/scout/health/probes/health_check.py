"""The interface that host health checks implement."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

from lmres.policy.schema import HealthPolicy
from lmres.scout.health.kernel_log import PciAddress
from lmres.scout.health.rules import Reading


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckedHost:
    """The information and callbacks that health checks need from the local host's agent.

    Attributes:
        folder: The directory whose file system the disk check examines.
        address: Returns the address at which peers reach this host.
        environ: Extra environment variables for the user's health command.
        on_spawn: Called with the pid of each subprocess that a check starts, so that it can be killed if the agent
            dies.
        on_exit: Called with the same pid after the subprocess has ended.
        is_busy: Returns whether workers are running on this host.
    """

    folder: Path
    address: Callable[[], str]
    environ: Mapping[str, str] = field(default_factory=dict)
    on_spawn: Callable[[int], None] = lambda pid: None
    on_exit: Callable[[int], None] = lambda pid: None
    is_busy: Callable[[], bool] = lambda: False


@dataclass(slots=True, kw_only=True)
class CheckContext:
    """State shared by all health checks of a host."""

    policy: HealthPolicy
    host: CheckedHost
    timeout_s: float
    """Default timeout of a blocking check."""
    gpu_addresses: frozenset[PciAddress] | None = None
    """PCI addresses of this job's GPUs, or None if unknown. Set by the GPU check, read by the kernel log check."""
    reads_kernel_log: bool = False
    """Whether the kernel log check has access to the log. If not, the GPU check gets the Xids from NVML."""


class HealthCheck(ABC):
    """Base class of host health checks.

    An instance is reused for every reading, so it can keep earlier measurements. The constructor must not block or
    raise: open files and drivers in ``read``, where a failure skips only this check.
    """

    name: ClassVar[str]
    """The check's key in ``lmres.policy.health_checks.HEALTH_CHECKS``, and the name of its module."""
    advice: ClassVar[str]
    """What ``lmres doctor`` tells the user to do if the check fails. Required unless ``watches_events`` is set."""
    may_block: ClassVar[bool] = False
    """Whether ``read`` can hang, for example in a driver. It then runs in its own thread, with a timeout."""
    compares_samples: ClassVar[bool] = False
    """Whether a verdict takes two samples, such as of a counter. ``lmres doctor`` then runs the check twice."""
    watches_events: ClassVar[bool] = False
    """Whether the check only sees events that occur while it runs. ``lmres doctor`` does not show such a check."""

    def __init__(self, context: CheckContext) -> None:
        self.context = context

    @classmethod
    def is_enabled(cls, policy: HealthPolicy) -> bool:
        """Return whether the check runs on this host under ``policy``."""
        return cls.name in policy.checks

    @property
    def timeout_s(self) -> float:
        """How long ``read`` may block before the check is reported as skipped."""
        return self.context.timeout_s

    @abstractmethod
    def read(self) -> Reading:
        """Measure the host once, and return a reading whose ``check`` is this check's name.

        Raises:
            CannotRead: If the measurement is unavailable. The check is skipped, as for any other exception.
        """

    def stop(self) -> None:  # noqa: B027 - optional hook
        """Interrupt a running ``read`` at shutdown. May be called from any thread, and more than once."""

    def close(self) -> None:  # noqa: B027 - optional hook
        """Release the check's resources. Called after ``stop``."""

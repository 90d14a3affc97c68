"""The registry of host health checks.

The check ``NAME`` is implemented in ``lmres/scout/health/probes/checks/NAME.py``. The registry holds only names, so
that a policy can be validated without importing code that reads the host. See "Add a health check" in
``lmres/scout/README.md``.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, Literal, TypeAlias


class CheckActivation(Enum):
    """How a health check is enabled."""

    OPT_IN = auto()
    """Runs only if the user lists it in ``detection.health.checks``."""
    DEFAULT = auto()
    """Is part of the default value of ``detection.health.checks``, and thus of the default policy's digest."""
    IMPLICIT = auto()
    """Cannot be listed in the policy. The check overrides ``is_enabled`` to decide when it runs."""


HEALTH_CHECKS: Final[Mapping[str, CheckActivation]] = {
    "kernel": CheckActivation.IMPLICIT,
    "memory": CheckActivation.DEFAULT,
    "disk": CheckActivation.DEFAULT,
    "clock": CheckActivation.IMPLICIT,
    "cpu": CheckActivation.DEFAULT,
    "gpu": CheckActivation.DEFAULT,
    "network": CheckActivation.DEFAULT,
    "rdma": CheckActivation.IMPLICIT,
    "command": CheckActivation.IMPLICIT,
}

DEFAULT_CHECKS: Final = tuple(
    name for name, activation in HEALTH_CHECKS.items() if activation is CheckActivation.DEFAULT
)
SELECTABLE_CHECKS: Final = tuple(
    name for name, activation in HEALTH_CHECKS.items() if activation is not CheckActivation.IMPLICIT
)

# msgspec derives validation and the JSON Schema from the Literal, but type checkers reject a computed one.
if TYPE_CHECKING:
    HealthCheckName: TypeAlias = str
else:
    HealthCheckName = Literal[SELECTABLE_CHECKS]

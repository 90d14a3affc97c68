"""Importing this shortens the limit for a group's timeout to 6 s. For ``Cluster.imported``, not for a test itself."""

from lmres.scout.hangs import timeout
from tests.e2e.kit import short_minute  # noqa: F401

timeout.LONG_TIMEOUT_MIN_MS = 4_000
timeout.GROUP_TIMEOUT_MAX_MS = 6_000

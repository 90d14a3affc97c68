"""Importing this shortens the limits for hangs, which are minutes. For ``Cluster.imported``, not for a test itself."""

from lmres.rendezvous.agent.monitors import hang_monitor
from lmres.scout.hangs import localize, timeout

timeout.AUTO_MIN_MS = timeout.RESUME_MIN_MS = 3_000
timeout.FIRST_INSPECTION_MS = 500
timeout.LONG_TIMEOUT_MIN_MS = localize.LONG_TIMEOUT_MIN_MS = 20_000  # type: ignore[attr-defined]
localize.MAX_WAIT_FACTOR = 1
hang_monitor.AUTO_TICK_S = 0.25

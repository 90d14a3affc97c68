"""Importing this shortens the limits for hangs, which are minutes. For ``Cluster.imported``, not for a test itself."""

from lmres.rendezvous.agent.detectors import hang_monitor
from lmres.scout.hangs import localize, timeout

timeout.AUTO_LEAST_MS = timeout.RESUME_LEAST_MS = 3_000
timeout.FIRST_LOOK_MS = 500
timeout.SLOW_LEAST_MS = localize.SLOW_LEAST_MS = 20_000  # type: ignore[attr-defined]
localize.MAX_EXCUSES = 1
hang_monitor.AUTO_TURN_S = 0.25

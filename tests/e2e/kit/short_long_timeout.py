"""Importing this shortens all timeouts for hangs to seconds, and keeps them from growing. For ``Cluster.imported``."""

from lmres.rendezvous.agent.monitors import hang_monitor
from lmres.scout.hangs import timeout

timeout.AUTO_MIN_MS = timeout.AUTO_MAX_MS = timeout.LONG_TIMEOUT_MIN_MS = 4_000
timeout.FIRST_INSPECTION_MS = 500
hang_monitor.AUTO_TICK_S = 0.25

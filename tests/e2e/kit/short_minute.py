"""Importing this shortens only the limit of one minute for hangs. For ``Cluster.imported``, not for a test itself."""

from lmres.rendezvous.agent.monitors import hang_monitor
from lmres.scout.hangs import timeout

timeout.AUTO_MIN_MS = 3_000
timeout.FIRST_INSPECTION_MS = 500
hang_monitor.AUTO_TICK_S = 0.25

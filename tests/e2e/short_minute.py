"""Importing this shortens only the limit of one minute for hangs. For ``Cluster.imported``, not for a test itself."""

from lmres.rendezvous.agent.detectors import hang_monitor
from lmres.scout.hangs import timeout

timeout.AUTO_LEAST_MS = 3_000
timeout.FIRST_LOOK_MS = 500
hang_monitor.AUTO_TURN_S = 0.25

"""Importing this scales the short hang timeout down, and stops it from adapting to pauses. For ``Cluster.imported``.

So a pause that was wrongly taken for a stall cannot hide a later mistake, and neither can a busy machine.
"""

from lmres.rendezvous.agent.monitors import hang_monitor
from lmres.scout.hangs import timeout

timeout.AUTO_MIN_MS = 1_500
timeout.AUTO_FACTOR = 0
timeout.FIRST_INSPECTION_MS = 400
hang_monitor.AUTO_TICK_S = hang_monitor.REPLICA_TICK_S = 0.2

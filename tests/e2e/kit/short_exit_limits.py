"""Importing this shortens the limits for a killed worker's exit. For ``Cluster.imported``, not for a test itself."""

from lmres.rendezvous.agent import registration, worker_group
from lmres.rendezvous.workers import slow_exit, stop

stop.KILL_TIMEOUT_S = 0.5
worker_group.UNKILLABLE_AFTER_S = 3.0
registration.FORM_TIMEOUT_S = 5.0
slow_exit.MAX_EXIT_S = 25.0

"""Importing this shortens the limits for hangs, which are minutes. For ``Cluster.imported``, not for a test itself."""

from lmres.rendezvous.agent.detectors import watched_worker
from lmres.scout.hangs import localize, timeout

timeout.AUTO_LEAST_MS = timeout.RESUME_LEAST_MS = 3_000
timeout.FIRST_LOOK_MS = 500
timeout.SLOW_LEAST_MS = localize.SLOW_LEAST_MS = 20_000  # type: ignore[attr-defined]
localize.AUTO_EXCUSE_MS = 0
localize.MAX_EXCUSES = 1
watched_worker.FIRST_WORD_MS = 3_000

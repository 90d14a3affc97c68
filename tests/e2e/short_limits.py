"""Importing this shortens the limits for hangs, which are minutes. For ``Cluster.imported``, not for a test itself."""

from lmres.scout import hangs, localize

hangs.AUTO_LEAST_MS = hangs.WAY_BACK_LEAST_MS = 3_000
hangs.SLOW_LEAST_MS = localize.SLOW_LEAST_MS = 20_000  # type: ignore[attr-defined]
localize.AUTO_EXCUSE_MS = 0
localize.MAX_EXCUSES = 1

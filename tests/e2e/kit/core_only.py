"""Importing this makes the layer that resumes unchanged programs unimportable. For ``Cluster.imported``."""

import sys

assert "lmres.autoresume" not in sys.modules
sys.modules["lmres.autoresume"] = None  # type: ignore[assignment]

"""Backward-compatible aliases for the import paths of lmres 0.1, such as ``lmres.observer.edge.observer``."""

import sys

from lmres.observer import client as observer
from lmres.observer import event_files, requests

__all__ = ["event_files", "observer", "requests"]

sys.modules.update({f"{__name__}.{name}": globals()[name] for name in __all__})

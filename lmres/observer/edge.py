"""Backward-compatible aliases for the import paths of lmres 0.1, such as ``lmres.observer.edge.observer``."""

import sys
import warnings

from lmres.observer import client as observer
from lmres.observer import event_files, requests

__all__ = ["event_files", "observer", "requests"]

sys.modules.update({f"{__name__}.{name}": globals()[name] for name in __all__})
warnings.warn(
    f"{__name__} is deprecated; use lmres.observer.client and lmres.observer.event_files instead",
    DeprecationWarning,
    stacklevel=2,
)

"""Deprecated aliases of the checkpoint functions that lmres 0.1 exported from this module."""

from lmres.gemini.files.layout import Pruned, prune, run_folder
from lmres.system.deprecation import deprecate

__all__ = ["Pruned", "prune", "run_folder"]


deprecate(__name__, "Pruned", "prune", "run_folder")

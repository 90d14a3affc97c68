"""Deprecated aliases of the checkpoint functions that lmres 0.1 exported from this module."""

from lmres.gemini.files.layout import Pruned, prune, run_folder

__all__ = ["Pruned", "prune", "run_folder"]

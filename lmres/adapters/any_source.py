"""The path from which a user's own adapter imports ``any_source``."""

from lmres.adapters.runtime.any_source import any_source

__all__ = ["any_source"]

"""The public import path of ``any_source``, for custom framework adapters."""

from lmres.adapters.runtime.any_source import any_source

__all__ = ["any_source"]

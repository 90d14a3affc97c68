"""The path from which a user's own adapter imports its base class."""

from lmres.adapters.spi.framework import Framework

__all__ = ["Framework"]

"""The public import path of ``Framework``, the base class for custom adapters."""

from lmres.adapters.spi.framework import Framework

__all__ = ["Framework"]

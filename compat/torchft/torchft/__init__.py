"""``lmres.quorum`` under the name ``torchft``. Its modules are the same objects under both names."""

import sys
from importlib import import_module

from lmres import quorum
from lmres.quorum import *  # noqa: F403

__all__ = quorum.__all__
_torchft = quorum.coordination  # torchft's programs import the lighthouse from its compiled part

_TRANSPORTS = "checkpointing.http_transport", "checkpointing.pg_transport", "checkpointing.transport"
for _name in (*filter(str.islower, __all__), *_TRANSPORTS):
    sys.modules[f"{__name__}.{_name}"] = import_module(f"lmres.quorum.{_name}")
sys.modules[f"{__name__}._torchft"] = _torchft

"""Transports that send a state dict to another replica. Mirrors ``torchft.checkpointing``.

Pass a transport to a ``Manager``, or use it directly in a custom fault tolerance strategy.
"""

from lmres.quorum.checkpointing.http_transport import HTTPTransport
from lmres.quorum.checkpointing.pg_transport import PGTransport
from lmres.quorum.checkpointing.transport import CheckpointTransport

__all__ = ["CheckpointTransport", "HTTPTransport", "PGTransport"]

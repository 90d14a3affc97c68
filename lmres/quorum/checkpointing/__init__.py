"""Send a state to another replica, for a strategy of one's own. The names and module paths are torchft's."""

from lmres.quorum.checkpointing.http_transport import HTTPTransport
from lmres.quorum.checkpointing.pg_transport import PGTransport
from lmres.quorum.checkpointing.transport import CheckpointTransport

__all__ = ["CheckpointTransport", "HTTPTransport", "PGTransport"]

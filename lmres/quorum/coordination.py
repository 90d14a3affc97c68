"""Low-level quorum and heartbeat API for programs without a ``Manager``. Mirrors ``torchft.coordination``."""

from lmres.quorum.lighthouse.client import LighthouseClient
from lmres.quorum.lighthouse.quorums import Quorum, QuorumMember, Timestamp
from lmres.quorum.lighthouse.server import LighthouseServer

__all__ = ["LighthouseClient", "LighthouseServer", "Quorum", "QuorumMember", "Timestamp"]

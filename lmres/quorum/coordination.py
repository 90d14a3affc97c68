"""Quorums and heartbeats without a ``Manager``, under the module path of torchft."""

from lmres.quorum.lighthouse.client import LighthouseClient
from lmres.quorum.lighthouse.quorums import Quorum, QuorumMember, Timestamp
from lmres.quorum.lighthouse.server import LighthouseServer

__all__ = ["LighthouseClient", "LighthouseServer", "Quorum", "QuorumMember", "Timestamp"]

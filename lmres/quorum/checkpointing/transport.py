"""What all transports can do."""

from datetime import timedelta
from typing import Generic, TypeVar

T = TypeVar("T")


class CheckpointTransport(Generic[T]):
    """Sends a state to other replicas. Receiving runs no code from it (see ``collectives/unpickling.py``)."""

    def metadata(self) -> str:
        """Return what a receiver must know of this sender."""
        raise NotImplementedError

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: T, timeout: timedelta) -> None:
        """Send or offer the state of a step. Its tensors must not change until ``disallow_checkpoint`` has returned."""
        raise NotImplementedError

    def disallow_checkpoint(self) -> None:
        """Offer the state no longer, and wait for the transfers that have begun."""

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> T:
        """Return the state of this step. ``metadata``: that of the sender."""
        raise NotImplementedError

    def shutdown(self, wait: bool = True) -> None:
        """Free what the transport holds. ``wait``: let the transfers end that have begun."""

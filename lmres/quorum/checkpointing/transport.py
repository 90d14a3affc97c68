"""The interface that all checkpoint transports implement."""

from datetime import timedelta
from typing import Generic, TypeVar

T = TypeVar("T")


class CheckpointTransport(Generic[T]):
    """Base class of transports that send a state dict to other replicas.

    The built-in transports execute no code from a received state (see ``collectives/unpickling.py``).
    """

    def metadata(self) -> str:
        """Return the string that a receiver passes to ``recv_checkpoint`` to reach this sender."""
        raise NotImplementedError

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: T, timeout: timedelta) -> None:
        """Send a state dict, or make it available for the receivers to fetch.

        Args:
            dst_ranks: The ranks of the receivers.
            step: The step of the state.
            state_dict: The state to send. Its tensors must not change until ``disallow_checkpoint`` has returned.
            timeout: The timeout for the transfer.
        """
        raise NotImplementedError

    def disallow_checkpoint(self) -> None:
        """Stop serving the state dict, and wait for the transfers in progress."""

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> T:
        """Receive and return the state dict of another replica.

        Args:
            src_rank: The rank of the sender.
            metadata: The string that the sender's ``metadata`` returned.
            step: The step of the requested state.
            timeout: The timeout for the transfer.
        """
        raise NotImplementedError

    def shutdown(self, wait: bool = True) -> None:
        """Release the transport's resources.

        Args:
            wait: Whether to wait for the transfers in progress.
        """

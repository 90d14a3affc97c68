"""Hand the state of a ``Manager`` over with the ``checkpoint_transport`` that the program has given.

The sender announces where to fetch it, and the receiver confirms it. The transport gets torchft's arguments:
ranks are places among the members, and the state has the keys ``user`` and ``torchft``.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from lmres.quorum.checkpointing import CheckpointTransport
from lmres.quorum.collectives import transport
from lmres.quorum.collectives.gloo import GroupBroken
from lmres.quorum.collectives.hand_over import HandOver
from lmres.quorum.collectives.reconfigure import ConnectedEpoch
from lmres.quorum.process_group import ProcessGroup, lent

log = logging.getLogger("lmres")

SLOW_BYTES_PER_S = 1e7


class GivenTransport:
    """The ``Carrier`` that calls the program's transport.

    Args:
        given: That transport.
        pg: The group that it may use, which gets the members of the meeting.
        hand_over: Limits the time of the calls.
        timeout_s: For one call, besides the time that a slow network needs.
    """

    def __init__(
        self, given: CheckpointTransport[Any], pg: ProcessGroup | None, hand_over: HandOver, timeout_s: float
    ) -> None:
        self._given, self._pg, self._hand_over, self._timeout_s = given, pg, hand_over, timeout_s
        self._failed: set[str] = set()
        """The incarnations of the receivers whose last transfer has failed."""

    def send(self, now: ConnectedEpoch, receiver: int, state: Any) -> None:
        """Raises GroupBroken, and another error if that has happened before with this receiver."""
        (counters, parts, *rates), secret = state, self._hand_over.secret
        size = sum(each.nbytes for each in tree_leaves(parts) if isinstance(each, torch.Tensor))
        step, limit_s = counters["step"], self._timeout_s + size / SLOW_BYTES_PER_S
        life = now.epoch.members[receiver].life
        try:
            with self._calling(now, limit_s), contextlib.ExitStack() as offered:
                offer = {"metadata": self._given.metadata(), "step": step, "limit_s": limit_s, "rates": rates}
                transport.send(now.control, receiver, offer, secret)
                offered.callback(self._given.disallow_checkpoint)
                sent = {"user": parts, "torchft": counters}
                self._given.send_checkpoint(
                    dst_ranks=[receiver], step=step, state_dict=sent, timeout=timedelta(seconds=limit_s)
                )
                transport.receive(now.control, receiver, secret, within_s=limit_s)
        except GroupBroken as error:
            self._failed ^= {life}
            if life not in self._failed:  # the others would never get to their step
                raise RuntimeError(f"checkpoint_transport has failed twice: {error}") from error
            raise
        self._failed.discard(life)

    def fetch(self, now: ConnectedEpoch, sender: int, offer: object) -> object:
        """Return the state. Raises GroupBroken."""
        if not isinstance(offer, dict):  # the sender has no transport, so this is the state
            return offer
        limit = timedelta(seconds=offer["limit_s"])
        with self._calling(now, offer["limit_s"]):
            sent = self._given.recv_checkpoint(
                src_rank=sender, metadata=offer["metadata"], step=offer["step"], timeout=limit
            )
        transport.send(now.control, sender, None, self._hand_over.secret)
        return sent["torchft"], sent["user"], *offer["rates"]

    @contextlib.contextmanager
    def _calling(self, now: ConnectedEpoch, limit_s: float) -> Iterator[None]:
        """A transport raises its own errors, also if the other replica has died. The members then meet again."""
        try:
            with self._hand_over.or_leaving(now, "checkpoint_transport", limit_s), lent(self._pg, now.control):
                yield
        except Exception as error:
            log.warning("checkpoint_transport has not handed the state over: %s", repr(error))  # not its frames
            now.control.cut()
            raise GroupBroken(repr(error)) from error

"""Ask the other replicas for their state, in rounds, until this one takes part.

Each answer but the last has only the program's variables. The newcomer moves its loaders by them, which may take long,
while the others train. Once that is fast, it asks for the whole state, and the others wait until it is in place. A
large state is sent before, beside the training (``precopy.py``).
"""

from __future__ import annotations

import functools
import logging
import os
import time
from collections.abc import Callable, Mapping

import torch

from lmres.adapters.capture.state import CollectedState
from lmres.gemini.client.mapped import Restored
from lmres.quorum.collectives.connector import NOT_FIT
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.transport import allocate
from lmres.quorum.epoch import HeldState, PreCopy, StateLost
from lmres.quorum.healing.precopy import PreCopyReceiver
from lmres.quorum.healing.records import Begun, ForNewcomer
from lmres.quorum.healing.sender import stored_state
from lmres.quorum.membership.membership import Membership

log = logging.getLogger("lmres")

ROOM_BYTES = 1 << 20
BUSY_S = 0.5
"""How long a newcomer waits if all replicas send their state to other ones."""


class HealReceiver:
    """``stored``: the state that the vault has for this process, None if it has none. It is used if no replica has the
    training state any more, and this one is the newest. If there is none either, all replicas begin again.

    All ranks of a replica must make the same calls. The methods that ask raise StateLost, and SystemExit if the others
    have finished."""

    def __init__(
        self,
        replicas: Replicas,
        membership: Membership,
        begun: Begun,
        precopy: PreCopyReceiver,
        stored: Restored | None,
    ) -> None:
        self.equal: Mapping[str, torch.Tensor] = {}
        """The tensors of this process that a whole answer has left out."""
        self._replicas, self._membership, self._begun = replicas, membership, begun
        self._precopy, self._stored = precopy, stored
        replicas.on_begin_again = functools.partial(begun.note, has_begun=False)

    def begin_together(self) -> ForNewcomer | None:
        """Join the others before the program of any replica has begun. If a vault has a state of an earlier run, all
        continue from the newest one. Return that, unless it is this replica's own."""
        received = self._enter(HeldState.ALIKE, least=self._replicas.size)
        self._begun.note(has_begun=True)
        if self._replicas.is_late:
            log.warning("the other replicas train already, so this worker starts once more, to come back to their step")
            os._exit(NOT_FIT)
        self._replicas.can_give = False  # the program has no state yet
        return received

    def first(self) -> ForNewcomer | None:
        """Join the others, which have begun. Return None if none trains, and the stored state is the newest."""
        replicas = self._replicas
        if not self._begun:  # the others wait for this replica to begin together
            raise StateLost("all replicas begin again, because the training state was lost during this one's set-up")
        replicas.step, replicas.is_in_loop, replicas.is_far = 0, True, True
        received = self._asked(lambda: self._enter(HeldState.NOTHING, least=replicas.least))
        if received is None:
            self._begun.note(has_begun=True)  # a replica that waits to begin together must come back instead
        elif not received.is_whole:
            replicas.note_lost_state()
        return received

    def next(self, last: ForNewcomer, snapshot: Callable[[], CollectedState], *, is_ready: bool) -> ForNewcomer:
        """Return the answer after ``last``. ``is_ready``: the others would not wait long for this program's loaders.
        ``snapshot`` returns its state."""
        replicas, precopy, step = self._replicas, self._precopy, last.step
        if replicas.hand_over.precopy is PreCopy.READY and not precopy.is_running:
            time.sleep(BUSY_S)
        while precopy.is_running and (over := precopy.next_step()) is not None:
            step = over.step
        if is_ready:
            if replicas.hand_over.memory is None:
                replicas.hand_over.memory = self._allocate(last.state_bytes)
            precopy.before_reconfiguration(last, snapshot)
        received = self._asked(functools.partial(replicas.catch_up, step, is_far=not is_ready))
        assert received is not None
        self.equal = {name: precopy.tensors[name] for name in received.left_out} if received.is_whole else {}
        precopy.after_reconfiguration(has_state=received.is_whole)
        return received

    def take_part(self) -> None:
        """Use the groups of the others from now on. Their state is in place."""
        replicas = self._replicas
        self.equal, self._stored, replicas.hand_over.memory, replicas.can_give = {}, None, None, False
        if replicas.is_in_loop:
            replicas.take_part()

    def _allocate(self, size: int) -> torch.Tensor:
        return allocate(size + size // 8 + ROOM_BYTES)

    def _enter(self, holds: HeldState, *, least: int) -> ForNewcomer | None:
        """Join the others with the stored state. ``holds``: what this process has without one."""
        replicas, stored, state = self._replicas, self._stored, self._replicas.hand_over.state
        if stored is not None:
            holds, replicas.step = HeldState.STORED, stored.step
            replicas.hand_over.state = functools.partial(stored_state, stored)
        try:
            received: ForNewcomer | None = replicas.enter(self._membership.join().number, holds, least=least)
        finally:
            replicas.hand_over.state = state
        return received

    def _asked(self, ask: Callable[[], ForNewcomer | None]) -> ForNewcomer | None:
        try:
            return ask()
        except StateLost:
            self._begun.note(has_begun=False)
            raise

"""Ask the other replicas for their state, in rounds, until this one takes part.

The newcomer moves its loaders by each answer but the last, which may take long, while the others train. Once that is
fast, it asks for the complete state, and the others wait until it is in place.
"""

import logging
import math
import os
from collections.abc import Callable
from dataclasses import replace
from typing import NoReturn

import torch

from lmres.adapters.replica import buckets
from lmres.adapters.replica.boundary import DonorState
from lmres.adapters.replica.engine import ReplicaEngine
from lmres.errors import ResumeError
from lmres.quorum.collectives.connector import NOT_FIT
from lmres.quorum.collectives.gradients import ddp_modules
from lmres.quorum.collectives.program_group import FirstResults
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.states import Entering
from lmres.quorum.collectives.transport import allocate
from lmres.quorum.collectives.units import Units
from lmres.quorum.epoch import HeldState, StateLost
from lmres.quorum.healing.sender import TrainingRecords

log = logging.getLogger("lmres")

ROOM_BYTES = 1 << 20
FAST_S, SHRINKS, MAX_ROUNDS = 0.2, 0.8, 16
"""A newcomer asks for the complete state after a round that is so fast, or that has taken this share of the time of the
one before, or after so many rounds."""


class HealReceiver:
    """The other replicas as the ``Donors`` of a new process. That protocol documents the methods.

    The snapshot in this process's vault is used if no replica has the training state any more, and it is the newest."""

    passed_on: tuple[type[BaseException], ...] = (SystemExit, StateLost)

    def __init__(
        self, engine: ReplicaEngine, replicas: Replicas, records: TrainingRecords, first_results: FirstResults
    ) -> None:
        self._engine = engine
        self._replicas = replicas
        self._records = records
        self._first_results = first_results
        self._stored = engine.stored
        self._last: DonorState | None = None
        self._memory: torch.Tensor | None = None
        self._rounds = 0
        self._took_s = math.inf
        self._is_ready = False

    def begin_together(self) -> None:
        """Join the others before the program of any replica has begun. If a vault has a snapshot of an earlier run, all
        continue from the newest one."""
        received = self._enter(Entering(holds=HeldState.ALIKE, least=self._replicas.rules.size))
        self._records.note_begun(True)
        if self._replicas.is_late:
            log.warning("the other replicas train already, so this worker starts once more, to come back to their step")
            os._exit(NOT_FIT)
        self._replicas.stop_giving()  # the program has no state yet
        self._engine.begin_together(self, received)

    def come_later(self) -> None:
        """Let the program run its set-up alone, and then join the others, which have begun."""
        try:
            self._engine.catch_up(self)
        except StateLost as error:
            log.warning("%s", error)
            os._exit(NOT_FIT)

    def route(self) -> object:
        return self._records.route()

    def start_again(self, route: object) -> NoReturn:
        log.warning("the other replicas train in another loop now, so this worker starts once more")
        self._records.write_route(route)
        os._exit(NOT_FIT)

    def first(self) -> DonorState | None:
        if not self._records.has_begun():  # the others wait for this replica to begin together
            raise StateLost("all replicas begin again, because the training state was lost during this one's set-up")
        received = self._enter(Entering(is_in_loop=True, is_far=True))
        if received is None:
            self._records.note_begun(True)  # a replica that waits to begin together must come back instead
        return received

    def end_set_up(self) -> None:
        self._first_results.end()

    def next(self, took_s: float | None) -> DonorState:
        last = self._last
        assert last is not None
        if took_s is not None and not self._is_ready:
            self._rounds += 1
            is_fast = took_s < FAST_S or took_s > self._took_s * SHRINKS or self._rounds >= MAX_ROUNDS
            (is_any_slow,) = self._replicas.ranks.max_of(not is_fast, meets=False)
            self._is_ready = not is_any_slow
            self._took_s = took_s
        if self._is_ready and self._memory is None:
            self._memory = allocate(last.state_bytes + last.state_bytes // 8 + ROOM_BYTES)
        request = Entering(is_in_loop=True, is_far=not self._is_ready, memory=self._memory)
        received = self._asked(lambda: self._replicas.catch_up(request, last.step))
        assert received is not None
        return received

    def ddp_modules(self) -> buckets.DdpModules:
        return ddp_modules()

    def adopt_groups(self) -> None:
        """Groups are numbered in the order in which the program creates them. A new replica leaves out the earlier
        rounds of its loops, such as the folds of a cross-validation, and so the groups of those rounds. Its own groups
        then stand for the newest ones that the others have created at the same places of the program."""
        if self._last is None or self._last.orders is None:
            return
        replicas = self._replicas
        mine = self._replicas.units
        theirs = self._last.groups
        if len(mine) < len(theirs):  # else no round was left out, and the script may have been edited
            left = {each.call_site: [units for units in mine if units.call_site == each.call_site] for each in mine}
            if lacking := [site for site, is_needed in theirs if is_needed and site not in left]:
                what = "a process group or DDP module"
                raise ResumeError(f"the others have {what} that this one has not created: {lacking[0]}")
            found = [left[site].pop() if left.get(site) else Units(replicas, 0, site) for site, _ in reversed(theirs)]
            if any(left.values()):
                raise ResumeError("it has created a process group or DDP module that the others do not have")
            replicas.renumber(found[::-1])
        buckets.put_orders(ddp_modules(), self._last.orders)

    def take_part(self) -> None:
        self._last = None
        self._stored = None
        self._memory = None
        self._replicas.stop_giving()
        self._replicas.take_part()

    def _enter(self, request: Entering) -> DonorState | None:
        """Join the others with the stored snapshot. ``request``: for the case that there is none."""
        stored = self._stored
        if stored is None:
            return self._asked(lambda: self._replicas.enter(request))

        def answer() -> DonorState:
            parts = (
                torch.frombuffer(bytearray(memory), dtype=torch.uint8) if memory else torch.empty(0, device="cpu")
                for memory in (stored.own, stored.shared)
            )
            return DonorState(stored.step, tuple(parts))

        request = replace(request, holds=HeldState.STORED, stored=answer)
        return self._asked(lambda: self._replicas.enter(request, stored.step))

    def _asked(self, ask: Callable[[], object]) -> DonorState | None:
        try:
            answer = ask()
        except StateLost:
            self._records.note_begun(False)
            raise
        if not isinstance(answer, DonorState):
            return None
        self._last = answer
        return answer

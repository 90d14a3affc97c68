"""Ask the other replicas for their state, in rounds, until this one takes part.

The newcomer moves its loaders by each answer but the last, which may take long, while the others train. Once that is
fast, it asks for the complete state, and the others wait until it is in place.
"""

import logging
import math
import os
from collections.abc import Callable, Sequence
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
FAST_S = 0.2
SHRINKS = 0.8
MAX_ROUNDS = 16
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
            log.warning("the other replicas are already training; restarting this worker to rejoin the quorum")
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
        log.warning("the other replicas moved on to another training loop; restarting this worker to join them there")
        self._records.write_route(route)
        os._exit(NOT_FIT)

    def first(self) -> DonorState | None:
        if not self._records.has_begun():  # the others wait for this replica to begin together
            raise StateLost("the training state was lost while this replica was starting; all replicas must restart")
        received = self._enter(Entering(is_in_loop=True, is_far=True))
        if received is None:
            self._records.note_begun(True)  # a replica that waits to begin together must come back instead
        return received

    def end_set_up(self) -> None:
        self._first_results.end()

    def next(self, took_s: float | None) -> DonorState:
        last_state = self._last
        assert last_state is not None
        if took_s is not None and not self._is_ready:
            self._rounds += 1
            has_plateaued = took_s > self._took_s * SHRINKS
            is_caught_up = took_s < FAST_S or has_plateaued or self._rounds >= MAX_ROUNDS
            (is_any_behind,) = self._replicas.ranks.max_of(not is_caught_up, meets=False)
            self._is_ready = not is_any_behind
            self._took_s = took_s

        if self._is_ready and self._memory is None:
            headroom = last_state.state_bytes // 8 + ROOM_BYTES
            self._memory = allocate(last_state.state_bytes + headroom)

        request = Entering(is_in_loop=True, is_far=not self._is_ready, memory=self._memory)
        received = self._asked(lambda: self._replicas.catch_up(request, last_state.step))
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
        donor_groups = self._last.groups
        if len(self._replicas.units) < len(donor_groups):
            # Otherwise no round was left out, and the script may have been edited.
            self._renumber_groups(donor_groups)
        buckets.put_orders(ddp_modules(), self._last.orders)

    def _renumber_groups(self, donor_groups: Sequence[tuple[str, bool]]) -> None:
        """Match the local process groups to the donor's by call site, newest first. Raises ResumeError."""
        replicas = self._replicas
        unmatched: dict[str, list[Units]] = {}
        for tracker in replicas.units:
            unmatched.setdefault(tracker.call_site, []).append(tracker)

        for call_site, is_required in donor_groups:
            if is_required and call_site not in unmatched:
                raise ResumeError(
                    f"the other replicas have a process group or DDP module that this one has not created: {call_site}"
                )

        trackers = []
        for call_site, _ in reversed(donor_groups):
            if unmatched.get(call_site):
                trackers.append(unmatched[call_site].pop())
            else:
                trackers.append(Units(replicas, 0, call_site))  # a placeholder that only reserves the number
        if any(unmatched.values()):
            raise ResumeError("this replica created a process group or DDP module that the others do not have")
        trackers.reverse()
        replicas.renumber(trackers)

    def take_part(self) -> None:
        self._last = None
        self._stored = None
        self._memory = None
        self._replicas.stop_giving()
        self._replicas.take_part()

    def _enter(self, request: Entering) -> DonorState | None:
        """Join the others with the stored snapshot. ``request``: for the case that there is none."""
        snapshot = self._stored
        if snapshot is None:
            return self._asked(lambda: self._replicas.enter(request))

        def load_snapshot() -> DonorState:
            parts = []
            for buffer in (snapshot.own, snapshot.shared):
                if buffer:
                    parts.append(torch.frombuffer(bytearray(buffer), dtype=torch.uint8))
                else:
                    parts.append(torch.empty(0, device="cpu"))
            return DonorState(snapshot.step, tuple(parts))

        request = replace(request, holds=HeldState.STORED, stored=load_snapshot)
        return self._asked(lambda: self._replicas.enter(request, snapshot.step))

    def _asked(self, ask: Callable[[], object]) -> DonorState | None:
        try:
            received = ask()
        except StateLost:
            self._records.note_begun(False)
            raise
        if not isinstance(received, DonorState):
            return None
        self._last = received
        return received

"""Hand the state of an unchanged program to new replicas (``receiver.py``), at the head of its loop."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence

import torch

from lmres.adapters.replica import buckets
from lmres.adapters.replica.boundary import LiveSnapshot, StepBoundary
from lmres.adapters.replica.engine import ReplicaEngine
from lmres.quorum.collectives.copies import equalize_copies
from lmres.quorum.collectives.first_results import FirstResults
from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.gradients import ddp_modules
from lmres.quorum.collectives.hand_over import ReplicatedProgram
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.transport import JoinedTensors
from lmres.quorum.healing import groups
from lmres.quorum.healing.digests import digests
from lmres.quorum.healing.precopy import PreCopySender
from lmres.quorum.healing.records import ForNewcomer, TrainingRecords
from lmres.quorum.healing.updates import largest_update, repeatable_bytes

log = logging.getLogger("lmres")

ORDERING_STEPS = 2
"""DDP orders its buckets in the forward after its first step, with ``static_graph`` after its second."""


class HealSender(ReplicatedProgram):
    """An unchanged program as the replicas see it. It meets them between its steps, from its creation on.

    Args:
        engine: Follows the program.
        replicas: This process among the replicas.
        records: Get the route of the program.
        first_results: End with the program's set-up.
        at_boundary: Called with the step at each boundary, before the replicas meet.
        before_giving: Called with the step before a newcomer may get the state.
    """

    sends_precopy = True

    def __init__(
        self,
        engine: ReplicaEngine,
        replicas: Replicas,
        records: TrainingRecords,
        first_results: FirstResults,
        *,
        at_boundary: Sequence[Callable[[int], None]] = (),
        before_giving: Sequence[Callable[[int], None]] = (),
    ) -> None:
        self._engine, self._replicas, self._records, self._first_results = engine, replicas, records, first_results
        self._at_boundary, self._before_giving = at_boundary, before_giving
        self._boundary: StepBoundary | None = None
        self._published: set[object] = set()
        self._first_step: int | None = None
        self._precopy: PreCopySender | None = None
        self._digested: tuple[LiveSnapshot, dict[str, str]] | None = None
        """The state in the present meeting, with its digests."""
        engine.follow_with(self)
        replicas.serve(self)

    # -- called by the engine ------------------------------------------------------------------------------------------

    def at_boundary(self, step: int, boundary: StepBoundary) -> None:
        self._first_results.end()
        for call in self._at_boundary:
            call(step)
        if not self._engine.is_protected:
            self._replicas.refuse("its protection is off (its event protection_off has the reason)")
        elif boundary.is_reachable:
            self._boundary = boundary
            try:
                self._meet(step, boundary)
            finally:  # the program's variables change from now on
                self._boundary = self._digested = None
                self._replicas.stop_giving()
        if self._precopy is not None and (self._precopy.is_over or not self._engine.is_protected):
            self._precopy.stop()
            self._precopy = None  # it may hold an update

    def _meet(self, step: int, boundary: StepBoundary) -> None:
        if (route := boundary.route()) not in self._published:  # two loops may take turns
            self._publish(route)
        if self._precopy is not None:
            self._precopy.at_boundary(step)
        if self._first_step is None:
            self._first_step = step
        # A newcomer as the first rank would give all a slow order. That is better than a step of too few replicas.
        may_order_later = self._replicas.rules.least > 1
        if step >= self._first_step + ORDERING_STEPS or buckets.are_ordered(ddp_modules(), or_will_be=may_order_later):
            self._replicas.at_boundary(step)

    def _publish(self, route: object) -> None:
        def write() -> None:
            try:
                self._records.write_route(route)
            except RuntimeError as error:  # a newcomer learns it from its first answer
                log.debug("the route of the program can not be stored: %s", error)

        self._published.add(route)
        self._replicas.threads.start(write, "lmres-route")

    def before_change(self, optimizer: torch.optim.Optimizer | None) -> None:
        self._replicas.stop_giving()
        self._first_results.end()
        if self._replicas.ranks.size > 1 and optimizer is not None:  # first, because a pre-copy sends them
            equalize_copies(each.grad for group in optimizer.param_groups for each in group["params"])
        if self._precopy is not None and optimizer is not None:
            self._precopy.before_step(optimizer)

    # -- called by the replicas ----------------------------------------------------------------------------------------

    def steps_made(self) -> int:
        return self._engine.steps

    def call_site(self) -> str:
        return self._engine.call_site()

    def before_giving(self, step: int) -> None:
        for call in self._before_giving:
            call(step)

    def before_beginning_again(self) -> None:
        self._records.note_begun(False)

    def begin_precopy(self, link: GlooGroup) -> None:
        self._precopy = PreCopySender(self._engine, self._replicas, link)

    def before_meeting(self, epoch: int) -> None:
        self._digested = None
        if (precopy := self._precopy) is not None:
            with precopy.guarded():
                precopy.before_meeting(epoch)
                if precopy.is_complete and self._replicas.can_give:  # while the newcomer makes its last optimizer step
                    self.digests()

    def digests(self) -> dict[str, str]:
        """Return the digests of the tensors that this replica would send in the present meeting."""
        if self._digested is None:
            assert self._boundary is not None
            snapshot = self._boundary.snapshot()
            self._digested = snapshot, digests(snapshot.large_tensors())
        return self._digested[1]

    def state(self, digests: Mapping[str, str], *, is_far: bool) -> ForNewcomer:
        assert self._boundary is not None
        equal = frozenset(name for name, _ in self.digests().items() & digests.items()) if digests else frozenset()
        snapshot = self._digested[0] if self._digested is not None else self._boundary.snapshot()
        left_out = snapshot.beside_variables() if is_far else equal
        parts = tuple(map(JoinedTensors, snapshot.pieces(left_out)))
        answer = ForNewcomer(self._replicas.step, parts, not is_far, left_out)
        if not is_far:
            return answer._replace(orders=buckets.orders(ddp_modules()), groups=groups.call_sites(self._replicas))
        self._publish(self._boundary.route())
        return answer._replace(
            state_bytes=snapshot.nbytes,
            update_bytes=largest_update(self._engine.optimizers),
            repeatable_bytes=repeatable_bytes(self._engine.optimizers),
        )

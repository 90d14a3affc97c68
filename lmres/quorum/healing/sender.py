"""Hand the state of an unchanged program to new replicas (``receiver.py``), at the head of its loop."""

import json
import logging
from collections.abc import Callable, Sequence

import torch
from torch.distributed import distributed_c10d

from lmres.adapters.replica import buckets
from lmres.adapters.replica.boundary import DonorState, StepBoundary
from lmres.adapters.replica.engine import ReplicaEngine
from lmres.quorum.collectives.gradients import GradientGroup, ddp_modules, equalize_copies
from lmres.quorum.collectives.hand_over import ReplicatedProgram
from lmres.quorum.collectives.program_group import FirstResults, ProgramGroup
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.collectives.transport import JoinedTensors
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.records import Begun, Keys
from lmres.store.api import Store

log = logging.getLogger("lmres")

ORDERING_STEPS = 2
"""DDP orders its buckets in the forward after its first step, with ``static_graph`` after its second."""


class TrainingRecords:
    """What a new process must know before its program begins: whether the others have begun, and in which loops they
    train. ``rank``: its place within its replica. All calls raise RuntimeError if the store fails."""

    def __init__(self, store: Store, keys: Keys, rank: int) -> None:
        self._begun = RunStore(store.clone(), "")
        self._key = keys.of(Begun)
        self._routes = RunStore(store.clone(), f"{keys.quorum}program/route/")
        self._rank = str(rank)

    def has_begun(self) -> bool:
        record = self._begun.find(self._key)
        return record is not None and decode(Begun, record.decode()).has_begun

    def note_begun(self, has_begun: bool) -> None:
        if has_begun != self.has_begun():  # each write wakes agents
            self._begun.set(self._key, encode(Begun(has_begun=has_begun)))

    def route(self) -> object:
        """Return the route as JSON has it, None if no replica has made a step yet."""
        return json.loads(self._routes.find(self._rank) or "null")

    def write_route(self, route: object) -> None:
        self._routes.set(self._rank, json.dumps(route))


class HealSender(ReplicatedProgram):
    """An unchanged program as the replicas see it. It meets them between its steps, from its creation on.

    Args:
        at_boundary: Called with the step at each boundary, before the replicas meet.
        before_giving: Called with the step before a newcomer may get the state.
    """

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
        self._engine = engine
        self._replicas = replicas
        self._records = records
        self._first_results = first_results
        self._at_boundary = at_boundary
        self._before_giving = before_giving
        self._boundary: StepBoundary | None = None
        self._published: set[object] = set()
        self._first_step: int | None = None
        engine.follow_with(self.at_boundary, self.before_change)
        replicas.serve(self)

    # -- called by the engine ------------------------------------------------------------------------------------------

    def at_boundary(self, step: int, boundary: StepBoundary) -> None:
        self._first_results.end()
        for hook in self._at_boundary:
            hook(step)
        if not self._engine.is_protected:
            self._replicas.refuse("its training state cannot be captured (see its protection_off event for the reason)")
        elif boundary.is_reachable:
            self._boundary = boundary
            try:
                self._meet(step, boundary)
            finally:  # the program's variables change from now on
                self._boundary = None
                self._replicas.stop_giving()

    def _meet(self, step: int, boundary: StepBoundary) -> None:
        call_path = boundary.route()
        if call_path not in self._published:  # two loops may take turns
            self._publish(call_path)

        if self._first_step is None:
            self._first_step = step
        is_past_bucket_rebuild = step >= self._first_step + ORDERING_STEPS
        # A newcomer as the first rank would give all a slow order. That is better than a step of too few replicas.
        may_order_later = self._replicas.rules.least > 1
        if is_past_bucket_rebuild or buckets.are_ordered(ddp_modules(), or_will_be=may_order_later):
            self._replicas.at_boundary(step)

    def _publish(self, route: object) -> None:
        def write() -> None:
            try:
                self._records.write_route(route)
            except RuntimeError as error:  # a newcomer learns it from its first answer
                log.debug("failed to store the training loop's location; joining replicas get it later: %s", error)

        self._published.add(route)
        self._replicas.threads.start(write, "lmres-route")

    def before_change(self, optimizer: torch.optim.Optimizer | None) -> None:
        self._replicas.stop_giving()
        self._first_results.end()
        if self._replicas.ranks.size > 1 and optimizer is not None:
            equalize_copies(parameter.grad for group in optimizer.param_groups for parameter in group["params"])

    # -- called by the replicas ----------------------------------------------------------------------------------------

    def steps_made(self) -> int:
        return self._engine.steps

    def call_site(self) -> str:
        return self._engine.call_site()

    def before_giving(self, step: int) -> None:
        for hook in self._before_giving:
            hook(step)

    def before_beginning_again(self) -> None:
        self._records.note_begun(False)

    def state(self, *, is_far: bool) -> DonorState:
        assert self._boundary is not None
        snapshot = self._boundary.snapshot()
        omitted = snapshot.beside_variables() if is_far else frozenset()
        parts = tuple(map(JoinedTensors, snapshot.pieces(omitted)))
        donor_state = DonorState(self._replicas.step, parts, omitted)
        if is_far:
            self._publish(self._boundary.route())
            return donor_state._replace(is_complete=False, state_bytes=snapshot.nbytes)

        # A program destroys its own groups, but only drops an earlier DDP module.
        live_groups = (group for group in distributed_c10d._world.pg_map if isinstance(group, ProgramGroup))
        required = {group.units.group for group in live_groups if not isinstance(group, GradientGroup)}
        newest_ddp_group = max(ddp_modules(), default=None)
        if newest_ddp_group is not None:
            required.add(newest_ddp_group)
        groups = tuple((tracker.call_site, tracker.group in required) for tracker in self._replicas.units)
        return donor_state._replace(orders=buckets.orders(ddp_modules()), groups=groups)

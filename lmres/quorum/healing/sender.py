"""Hand the state of an unchanged program to new replicas (``receiver.py``), at the head of its loop."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any

import torch

from lmres.adapters.capture.layout import in_pieces, plan_layout
from lmres.adapters.capture.state import CollectedState
from lmres.adapters.program.engine import Arguments, Moment, ProgramEngine
from lmres.adapters.program.route import Route
from lmres.adapters.snapshots.contents import FIRST_GRAPH, FIRST_RNG, GRAPH
from lmres.gemini.client.mapped import Restored
from lmres.quorum.collectives.copies import equalize_copies
from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.transport import JoinedTensors
from lmres.quorum.epoch import MemberProgress
from lmres.quorum.healing import buckets, groups
from lmres.quorum.healing.digests import digests, large_tensors, without_items
from lmres.quorum.healing.own_variables import OwnVariables
from lmres.quorum.healing.precopy import PreCopySender
from lmres.quorum.healing.records import ForNewcomer, SharedRoute
from lmres.quorum.healing.updates import largest_update, repeatable_bytes

log = logging.getLogger("lmres")

ORDERING_STEPS = 2
"""DDP orders its buckets in the forward after its first step, with ``static_graph`` after its second."""
VARIABLE_BYTES = 1 << 20
"""A larger tensor in the program's variables is sent only with the whole state."""


def give(
    engine: ProgramEngine,
    replicas: Replicas,
    snapshot: Callable[[Moment], CollectedState],
    route: SharedRoute,
    *before: Callable[[int], None],
    variables: OwnVariables | None = None,
) -> None:
    """Let this program hand its state to newcomers, between two steps. ``before`` are called there first."""
    sender = HealSender(engine, replicas, snapshot, route, before, variables)
    engine.follow_with(sender)
    replicas.hand_over.state, replicas.hand_over.on_link = sender.state, sender.begin_precopy
    replicas.on_reconfiguration = sender.at_reconfiguration
    replicas.steps_made = lambda: engine.steps if engine.phase == "live" else 0


class HealSender:
    """What a program that trains does for newcomers."""

    def __init__(
        self,
        engine: ProgramEngine,
        replicas: Replicas,
        snapshot: Callable[[Moment], CollectedState],
        route: SharedRoute,
        before: Sequence[Callable[[int], None]],
        variables: OwnVariables | None,
    ) -> None:
        self._engine, self._replicas, self._before, self._variables = engine, replicas, before, variables
        self._take_snapshot, self._route = snapshot, route
        self._moment: Moment | None = None
        self._told: set[tuple[Any, ...]] = set()
        self._first_step: int | None = None
        self._sender: PreCopySender | None = None
        self._digested: tuple[CollectedState, dict[str, str]] | None = None
        """The state in the present reconfiguration, with its digests."""

    def at_boundary(self, step: int, frame: FrameType, arguments: Arguments | None) -> None:
        engine, replicas = self._engine, self._replicas
        replicas.first_results = None
        if self._variables is not None and engine.is_protected:
            self._variables.at_boundary(step, frame)
        for call in self._before:
            call(step)
        if not engine.is_protected:
            replicas.refuse("its protection is off (its event protection_off has the reason)")
        elif engine.attempts and (arguments is None or engine.loops.problem):  # else no newcomer could be brought here
            self._moment = frame, arguments
            try:
                self._meet(step)
            finally:  # the program's variables change from now on
                self._moment, self._digested, replicas.can_give = None, None, False
        if self._sender is not None and (self._sender.is_over or not engine.is_protected):  # it may hold an update
            self._sender.stop()
            self._sender = None

    def _meet(self, step: int) -> None:
        self._tell_route(is_asked=False)
        if self._sender is not None:
            self._sender.at_boundary(step)
        self._first_step = step if self._first_step is None else self._first_step
        # A newcomer as the first rank would give all a slow order. That is better than a step of too few replicas.
        if step >= self._first_step + ORDERING_STEPS or buckets.are_ordered(or_will_be=self._replicas.least > 1):
            self._replicas.at_boundary(step)

    def _tell_route(self, *, is_asked: bool) -> None:
        assert self._moment is not None
        frame, arguments = self._moment
        running, ended = self._engine.loops.route(frame)[0][:2] if arguments is None else ((), ())
        key = tuple(running), tuple(ended)
        if is_asked or key not in self._told:  # two loops may take turns
            self._told.add(key)
            self._replicas.threads.start(functools.partial(self._write_route, Route(running, ended)), "lmres-route")

    def _write_route(self, route: Route) -> None:
        try:
            self._route.write(route)
        except RuntimeError as error:  # a newcomer learns it from its first answer
            log.debug("the route of the program can not be stored: %s", error)

    def before_change(self, optimizer: Any) -> None:
        self._replicas.can_give, self._replicas.first_results = False, None
        if self._replicas.local is not None and optimizer is not None:  # first, because a pre-copy sends them
            equalize_copies(each.grad for group in optimizer.param_groups for each in group["params"])
        if self._sender is not None and optimizer is not None:
            self._sender.before_step(optimizer)

    def begin_precopy(self, link: GlooGroup) -> None:
        self._sender = PreCopySender(self._engine, self._replicas, link)

    def at_reconfiguration(self, epoch: int) -> None:
        self._digested = None
        sender = self._sender
        if sender is not None:
            with sender.guarded():
                sender.at_reconfiguration(epoch)
                if sender.is_complete and self._replicas.can_give:  # while the newcomer makes its last optimizer step
                    self.digests()

    def digests(self) -> dict[str, str]:
        """Return those of the state in the present reconfiguration."""
        if self._digested is None:
            snapshot = self._snapshot()
            self._digested = snapshot, digests(large_tensors(snapshot))
        return self._digested[1]

    def _snapshot(self) -> CollectedState:
        assert self._moment is not None
        return self._digested[0] if self._digested is not None else self._take_snapshot(self._moment)

    def state(self, newcomer: MemberProgress, far: bool) -> object:
        """Return the state. A newcomer that is ``far`` from entering gets only the variables."""
        mine = self.digests() if newcomer.digests else {}
        whole, optimizers = self._snapshot(), self._engine.objects.optimizers
        left_out = (
            _beside_variables(whole) if far else frozenset(name for name, _ in mine.items() & newcomer.digests.items())
        )
        sent = without_items(whole, left_out)
        answer = ForNewcomer(
            self._replicas.step, tuple(map(JoinedTensors, in_pieces(sent, plan_layout(sent)))), not far, left_out
        )
        if not far:
            return answer._replace(orders=buckets.orders(), groups=groups.origins(self._replicas))
        self._tell_route(is_asked=True)
        return answer._replace(
            state_bytes=plan_layout(whole).total_bytes,
            update_bytes=largest_update(optimizers),
            repeatable_bytes=repeatable_bytes(optimizers),
        )


def _beside_variables(snapshot: CollectedState) -> frozenset[str]:
    items = dict(snapshot.meta["extra_tensors"])
    notes, variables = {items[name] for name in (GRAPH, FIRST_GRAPH, FIRST_RNG)}, set(items.values())
    return frozenset(
        item.name
        for item in (*snapshot.shared, *snapshot.own)
        if item.name not in notes and (item.name not in variables or item.tensor.nbytes > VARIABLE_BYTES)
    )


def stored_state(stored: Restored, newcomer: MemberProgress, far: bool) -> object:
    """Return what another replica needs to continue from a stored state."""
    return ForNewcomer(stored.step, (_as_tensor(stored.own), _as_tensor(stored.shared)))


def _as_tensor(memory: memoryview) -> torch.Tensor:
    """Return a copy of these bytes."""
    return torch.frombuffer(bytearray(memory), dtype=torch.uint8) if memory else torch.empty(0, device="cpu")

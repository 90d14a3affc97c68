"""Bugs of quorum mode, planted on purpose. Each must be found by the invariant that is named with it."""

from __future__ import annotations

from typing import Any
from unittest import mock

from lmres.quorum import epoch
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.control_cycle import CycleInputs, StopWorkers
from lmres.rendezvous.protocol.leases import LeaseTable
from lmres.rendezvous.protocol.planner.replica_rules import GroupRules
from lmres.rendezvous.protocol.records import Epoch
from lmres.system.silence import SilenceTimer
from tests.sim.mutants import Patch

_orders_for_workers, _let_leave = Agent._worker_commands, GroupRules._request_leave


def _stop_for_any_plan(self: Agent, inputs: CycleInputs) -> Any:
    if self.pending_exit is None and inputs.workers_generation < self.view.generation:
        return (StopWorkers(generation=inputs.workers_generation),)
    return _orders_for_workers(self, inputs)


def _drain_at_once(self: Any, head: Any, slots: Any, going: Any) -> Any:
    return None if going or slots.filled else _let_leave(self, head, slots, going)


def _on_plain_clock(self: SilenceTimer, now_ms: int) -> bool:
    return now_ms - self.last_check_ms >= self.limit_ms


def _patch(owner: object, name: str, new: object) -> Patch:
    return lambda: mock.patch.object(owner, name, new)


PLANTED: dict[str, tuple[Patch, str, int]] = {
    "any_plan_stops_all": (_patch(Agent, "_worker_commands", _stop_for_any_plan), "groups_apart", 2),
    "one_group_ends_the_run": (_patch(GroupRules, "donors", ()), "groups_apart", 52),
    "drained_without_asking": (_patch(GroupRules, "_request_leave", _drain_at_once), "last_state_stays", 72),
    "the_last_one_leaves": (
        _patch(epoch, "leaving_members", lambda now, present: tuple(i for i in present if now.members[i].leaves)),
        "last_state_stays",
        72,
    ),
    "replicas_count_their_stop": (_patch(SilenceTimer, "is_expired", _on_plain_clock), "stops_are_no_silence", 29),
    "agents_count_their_stop": (
        _patch(LeaseTable, "_discount_read_gap", lambda *_, **__: None),
        "stops_are_no_silence",
        99,
    ),
    "latecomer_trains_alone": (_patch(Epoch, "is_training_finished", False), "one_result", 261),
    "newcomer_removes_the_last": (
        _patch(epoch, "STOPPED_MEMBER_TIMEOUT_S", epoch.UNREACHABLE_TIMEOUT_S),
        "newest_state_wins",
        60,
    ),
    "the_last_sender_gives_up": (_patch(epoch, "has_alternative_donor", lambda *_: True), "newest_state_wins", 8),
    "sender_has_no_limit": (_patch(epoch, "donor_timeout_s", lambda *_: 1e9), "hand_overs_end", 12),
    "newcomer_spares_any_sender": (_patch(epoch, "eviction_timeout_s", lambda **_: 45.0), "hand_overs_end", 16),
    "variables_only_at_averages": (
        _patch(epoch, "entry_step", lambda earliest, sync_every, **_: earliest + -earliest % sync_every),
        "prompt_return",
        76,
    ),
    "all_timelines_are_equal": (_patch(epoch, "continued_timeline_id", lambda *_: epoch.NO_TIMELINE), "one_result", 97),
}
"""Name to patch, invariant, and the seed at which the search begins: the one that found the bug last time."""
MUTANTS = {name: patch for name, (patch, _, _) in PLANTED.items()}

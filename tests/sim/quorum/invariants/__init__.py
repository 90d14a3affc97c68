"""The properties of quorum mode, one a file, and which of the others hold for the run and for each group."""

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Done, LeaveRequest
from tests.sim import invariants as known
from tests.sim.oracle import Invariant
from tests.sim.quorum.invariants.groups_apart import GroupsApart
from tests.sim.quorum.invariants.last_state_stays import LastStateStays
from tests.sim.quorum.invariants.one_result import OneResult
from tests.sim.quorum.invariants.stops_are_no_silence import StopsAreNoSilence


class QuietStandbys(known.QuietStandbys):
    """A group also starts again if it has left the training, or has ended before the others."""

    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if previous is not None:
            asked = LeaveRequest(generation=previous.generation, group=plan.group or 0)
            done = {d.node_id for d in self.oracle.of_kind(Done) if d.generation == previous.generation}
            has_ended = done >= {n.node_id for n in previous.active}
            if plan.action == "stop" or has_ended or asked in self.oracle.of_kind(LeaveRequest):
                return
        super().planned(plan, previous)


class StateIsNewest(known.StateIsNewest):
    """A part with an empty slot starts no workers."""

    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if all(node.node_id for node in plan.active):
            super().planned(plan, previous)
        else:
            self.world.states.newest_safe = None


OF_RUN: tuple[type[Invariant], ...] = (
    known.OnePlan,
    known.NamesAreOwned,
    known.NoFalseLoss,
    known.WitnessesAndLease,
    known.QuarantineHolds,
    known.ExitCodes,
    known.NobodyForgotten,
    known.Liveness,
    known.OnlyTheFit,
    GroupsApart,
    LastStateStays,
    StopsAreNoSilence,
    OneResult,
)
OF_GROUP: tuple[type[Invariant], ...] = (
    known.CommittedFirst,
    known.StableSlots,
    known.OneOwner,
    known.OldWorkersGone,
    QuietStandbys,
    known.Budgets,
    known.EvidenceBeforeBlame,
    known.StateInReach,
    StateIsNewest,
    known.OtherHistoriesStay,
)

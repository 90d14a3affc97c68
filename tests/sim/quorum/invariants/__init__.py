"""The properties of quorum mode, one a file, and which of the others hold for the run and for each group."""

from tests.sim import invariants as known
from tests.sim.oracle import Invariant
from tests.sim.quorum.invariants.groups_apart import GroupsApart
from tests.sim.quorum.invariants.hand_overs_end import HandOversEnd
from tests.sim.quorum.invariants.last_state_stays import LastStateStays
from tests.sim.quorum.invariants.newest_state_wins import NewestStateWins
from tests.sim.quorum.invariants.one_result import OneResult
from tests.sim.quorum.invariants.prompt_return import PromptReturn
from tests.sim.quorum.invariants.quiet_standbys import QuietStandbys
from tests.sim.quorum.invariants.state_is_newest import StateIsNewest
from tests.sim.quorum.invariants.stops_are_no_silence import StopsAreNoSilence

OF_RUN: tuple[type[Invariant], ...] = (
    known.OnePlan,
    known.NamesAreOwned,
    known.NoFalseLoss,
    known.WitnessesAndLease,
    known.QuarantineHolds,
    known.ExitCodes,
    known.NoAgentForgotten,
    known.Liveness,
    known.OnlyTheFit,
    GroupsApart,
    LastStateStays,
    StopsAreNoSilence,
    OneResult,
    NewestStateWins,
    HandOversEnd,
    PromptReturn,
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

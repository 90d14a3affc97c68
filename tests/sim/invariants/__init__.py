"""One property a file."""

from tests.sim.invariants.alarm_before_hang import AlarmBeforeHang
from tests.sim.invariants.all_have_reported import AllHaveReported
from tests.sim.invariants.anchor_stays import AnchorStays
from tests.sim.invariants.budgets import Budgets
from tests.sim.invariants.committed_first import CommittedFirst
from tests.sim.invariants.evicted_after_failure import EvictedAfterFailure
from tests.sim.invariants.evidence_before_blame import EvidenceBeforeBlame
from tests.sim.invariants.exit_codes import ExitCodes
from tests.sim.invariants.failed_resume_ends_nothing import FailedResumeEndsNothing
from tests.sim.invariants.findings_cost_nothing import FindingsCostNothing
from tests.sim.invariants.grows_without_loss import GrowsWithoutLoss
from tests.sim.invariants.honest_success import HonestSuccess
from tests.sim.invariants.leaves_files import LeavesFiles
from tests.sim.invariants.liveness import Liveness
from tests.sim.invariants.names_are_owned import NamesAreOwned
from tests.sim.invariants.never_step_0 import NeverStep0
from tests.sim.invariants.no_agent_forgotten import NoAgentForgotten
from tests.sim.invariants.no_false_loss import NoFalseLoss
from tests.sim.invariants.no_step_lost import NoStepLost
from tests.sim.invariants.nothing_dropped import NothingDropped
from tests.sim.invariants.old_workers_gone import OldWorkersGone
from tests.sim.invariants.one_owner import OneOwner
from tests.sim.invariants.one_plan import OnePlan
from tests.sim.invariants.one_version import OneVersion
from tests.sim.invariants.only_the_fit import OnlyTheFit
from tests.sim.invariants.only_the_stuck import OnlyTheStuck
from tests.sim.invariants.only_trusted_states import OnlyTrustedStates
from tests.sim.invariants.other_histories_stay import OtherHistoriesStay
from tests.sim.invariants.protection_returns import ProtectionReturns
from tests.sim.invariants.quarantine_holds import QuarantineHolds
from tests.sim.invariants.quiet_standbys import QuietStandbys
from tests.sim.invariants.same_state import SameState
from tests.sim.invariants.slots_in_order import SlotsInOrder
from tests.sim.invariants.stable_slots import StableSlots
from tests.sim.invariants.state_in_reach import StateInReach
from tests.sim.invariants.state_is_newest import StateIsNewest
from tests.sim.invariants.store_ends_last import StoreEndsLast
from tests.sim.invariants.verdicts_cost_nothing import VerdictsCostNothing
from tests.sim.invariants.witnesses_and_lease import WitnessesAndLease
from tests.sim.oracle import Invariant

ALL: tuple[type[Invariant], ...] = (
    OnePlan,
    OneVersion,
    CommittedFirst,
    StableSlots,
    SlotsInOrder,
    OneOwner,
    OldWorkersGone,
    EvictedAfterFailure,
    NamesAreOwned,
    NoFalseLoss,
    WitnessesAndLease,
    QuarantineHolds,
    QuietStandbys,
    HonestSuccess,
    Budgets,
    EvidenceBeforeBlame,
    ExitCodes,
    NoAgentForgotten,
    Liveness,
    AllHaveReported,
    StateInReach,
    StateIsNewest,
    SameState,
    AlarmBeforeHang,
    OnlyTheStuck,
    FindingsCostNothing,
    OnlyTheFit,
    OnlyTrustedStates,
    NoStepLost,
    FailedResumeEndsNothing,
    NothingDropped,
    NeverStep0,
    VerdictsCostNothing,
    ProtectionReturns,
    GrowsWithoutLoss,
    OtherHistoriesStay,
    AnchorStays,
    LeavesFiles,
    StoreEndsLast,
)

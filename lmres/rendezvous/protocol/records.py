"""The records that agents write to the store. Each is declared once, with its key, its fields and its meaning.

``stored`` gives the key of a class below the run's folder, for example ``rep/ready/{generation}/{node_id}``. No other
module needs to know it: ``RunKeys.key`` builds the key, the view reads every declared class, and ``StoreCache.publish``
writes the facts of a host. There are three areas:

- ``ctl``: what every agent follows (plans, formations, the end of the run);
- ``reg``: what only the deciding agents must react to;
- ``rep``: the reports that every agent writes in each generation. Only the deciding agents read them.

Leases have their own area, and no agent waits for changes there. So the number of wake-ups grows only linearly with the
number of agents.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Literal, NamedTuple, TypeVar

from typing_extensions import dataclass_transform

from lmres.gemini.protocol.interval import IntervalChoice
from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.link.messages import Participation
from lmres.rendezvous.protocol.plan import ActiveNode, Cause, Plan
from lmres.scout.hangs.report import HangReport, RankTiming
from lmres.scout.health.pairs import PairCheck
from lmres.store.api import ROOT

T = TypeVar("T")
ProgressPoint = tuple[float, int]
"""A time in Unix seconds, and the step at that time."""

MAX_SMALL_RUN_AGENTS = 32
"""Up to this many agents all decide, and each vault reads the files of all ranks."""
MAX_SLOT = 1 << 16
"""A higher number in a record is damage: readers make lists of the slots."""


# -- where records are ------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyPattern:
    """The key of a record class. ``path``: area and name, such as ``rep/ready``. ``parts``: the fields that complete
    the key. ``outlives_generation``: the record is still useful after its generation."""

    path: str
    parts: tuple[str, ...]
    outlives_generation: bool

    @property
    def is_per_generation(self) -> bool:
        return self.parts[:1] == ("generation",)


KEY_PATTERNS: dict[type, KeyPattern] = {}
RECORD_TYPES: dict[str, type] = {}
"""Record classes by path."""


def register_record(key: str, kind: type, *, outlives_generation: bool = False) -> None:
    """Declare the key of a record class, with the names of its fields in braces."""
    path = key.partition("/{")[0]
    parts = tuple(re.findall(r"\{(\w+)\}", key))
    KEY_PATTERNS[kind] = KeyPattern(path=path, parts=parts, outlives_generation=outlives_generation)
    RECORD_TYPES[path] = kind


@dataclass_transform(frozen_default=True, kw_only_default=True)
def store_record(key: str, *, outlives_generation: bool = False) -> Callable[[type[T]], type[T]]:
    """Make a class a frozen dataclass, and declare its key."""

    def decorate(cls: type[T]) -> type[T]:
        kind = dataclass(frozen=True, slots=True, kw_only=True)(cls)
        register_record(key, kind, outlives_generation=outlives_generation)
        return kind

    return decorate


@lru_cache(maxsize=32_768)  # a decision asks for several keys of each node, again and again
def _relative_key(kind: type, parts: tuple[str | int, ...]) -> str:
    """Return the key below the run's folder."""
    pattern = KEY_PATTERNS[kind]
    segments = (part if isinstance(part, str) else f"{part:08d}" for part in parts)
    path = "/".join((pattern.path, *segments))
    if len(parts) == len(pattern.parts):
        return path
    return f"{path}/"


@dataclass(frozen=True, slots=True, kw_only=True)
class RunKeys:
    """The keys of one run. ``run``: the run id as key-safe text."""

    run: str
    root: str = ROOT

    @property
    def base(self) -> str:
        return f"{self.root}/{self.run}/"

    @property
    def ctl(self) -> str:
        return f"{self.base}ctl/"

    @property
    def reg(self) -> str:
        return f"{self.base}reg/"

    @property
    def reports(self) -> str:
        return f"{self.base}rep/"

    @property
    def leases(self) -> str:
        return f"{self.base}lease/"

    @property
    def webhook_claims(self) -> str:
        """The folder in which agents claim the messages to the webhook."""
        return f"{self.base}posted/"

    @property
    def quorum(self) -> str:
        """The folder in which the replicas of ``mode: quorum`` meet."""
        return f"{self.base}quorum/"

    def replica_start_prefix(self, generation: int) -> str:
        """Return the folder in which the ranks of each replica that this plan starts find each other."""
        return f"{self.quorum}starts/{generation}/"

    def lease(self, node_id: str) -> str:
        return f"{self.leases}{node_id}"

    def key(self, kind: type, *parts: str | int) -> str:
        """Return the key of a record. With only its first parts, return the prefix of all keys that have them."""
        return self.base + _relative_key(kind, parts)

    def record_key(self, record: object) -> str:
        kind = type(record)
        parts = (getattr(record, name) for name in KEY_PATTERNS[kind].parts)
        return self.key(kind, *parts)


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentRecord:
    """A record about one incarnation of a node's agent."""

    node_id: str
    incarnation: str


@dataclass(frozen=True, slots=True, kw_only=True)
class GenerationRecord(AgentRecord):
    """A record about its workers in one generation."""

    generation: int


# -- the run ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class ElasticRange:
    """The limits of a run in which every node trains, except for ``standbys`` (``planner/elastic.py``)."""

    min_nodes: int
    standbys: int


@store_record("reg/config")
class RunConfig:
    """The settings that all agents of the run must share. The first agent writes them; they never change.

    ``policy`` is the canonical policy as JSON text, or None. ``token`` is unique to this set of records, also among
    runs with the same id. A vault may still hold snapshots of an earlier run; their token shows that they are not from
    this one. ``role`` is that of the first agent; other agents may have their own. ``restarts_without_state``: see
    ``planner/restart_budget.py``.
    """

    min_nodes: int
    max_nodes: int
    local_world_size: int
    role: str
    heartbeat_interval_ms: int
    heartbeat_timeout_ms: int
    policy: str | None
    written_by: str
    version: str
    token: str = ""
    elastic: ElasticRange | None = None
    restarts_without_state: int | None = None

    @property
    def is_from_lmres_run(self) -> bool:
        """Whether ``lmres run`` has started the run. It always limits the restarts without a state."""
        return self.restarts_without_state is not None

    @property
    def is_large(self) -> bool:
        """Whether the run takes so many agents that they must spare the store and the file system."""
        return self.max_nodes > MAX_SMALL_RUN_AGENTS


register_record("ctl/plan/{generation}", Plan)


@store_record("ctl/formed/{generation}")
class Formed:
    """The address where the group meets. Slot 0 writes it when all nodes of the plan are ready; it never changes."""

    generation: int
    master_address: str
    master_port: int


@store_record("ctl/group/{generation}/{group}")
class GroupFormed(Formed):
    """The same for one group of ``mode: quorum``."""

    group: int


@store_record("ctl/call/{node_id}")
class DeciderRequest:
    """What the decision of a decider asks of the agents that do not decide (``decider.py``).

    - ``freeze``: vaults must report what they hold.
    - ``look_since``: active nodes must report on their workers, unless they have since this revision. 0: they need not.
    - ``pause``: workers must pause at the step ``target``. ``pause_at``: they must pause when they come to this step.
      ``beyond``: they save that step, and pause so many steps later.
    - ``going``: nodes that were told to end, and may end when they have saved the step ``target``.
    - ``parts``: in ``mode: quorum``, what it asks of single groups. Each names its ``group``, and the nodes without a
      slot that it ``takes``: their vaults must turn to that group.
    """

    TAG = "Call"

    generation: int
    node_id: str = ""
    incarnation: str = ""
    freeze: bool = False
    look_since: int = 0
    pause: bool = False
    target: int = 0
    pause_at: int | None = None
    beyond: int | None = None
    going: tuple[str, ...] = ()
    parts: tuple[DeciderRequest, ...] = ()
    group: int | None = None
    takes: tuple[str, ...] = ()


@store_record("ctl/finished")
class Finished:
    """The result of the run. Written once, by one agent.

    ``files``: a last plan, of which only the orders to write the final state count. Agents end when that is done.
    """

    outcome: Literal["succeeded", "failed"]
    exit_code: int
    reason: str
    generation: int
    files: Plan | None = None


@store_record("ctl/removed")
class RemovedKeys:
    """The last removal of old records (``removal.py``). ``number`` counts from 1. ``generation``: the newest whose
    details are not kept. ``paths``: the deleted keys below the run's folder; one that ends with "/" is a folder."""

    TAG = "Removed"

    number: int
    generation: int
    paths: tuple[str, ...]


@store_record("reg/stop")
class StopRequest:
    """A request to stop the run: the operator's, or that of the node ``store_host``, whose store ends ``within_ms``.

    ``discard``: without a durable directory, the state is dropped instead of set aside.
    """

    reason: str
    store_host: str = ""
    within_ms: int = 0
    discard: bool | None = None


@store_record("reg/own-checkpoint/{use}")
class UserCheckpointUse:
    """The program has ``saved`` a file of its own after a step of this job, or its set-up has ``loaded`` one."""

    TAG = "OwnCheckpoint"

    use: Literal["saved", "loaded"]


@store_record("reg/rehearsal")
class Rehearsal:
    """The operator's request to restart the workers of ``generation`` without a loss. ``number`` counts from 1."""

    number: int
    generation: int
    reason: str

    def declined(self, reason: str) -> RehearsalDeclined:
        return RehearsalDeclined(number=self.number, reason=reason)


@store_record("reg/declined/{number}")
class RehearsalDeclined:
    """The rehearsal with this number does not take place, and why."""

    TAG = "Declined"

    number: int
    reason: str


@store_record("reg/rollback")
class Rollback:
    """The operator's request to take the workers of ``generation`` back to ``step``, and to leave out the next
    ``skip`` updates. ``number`` counts from 1."""

    number: int
    generation: int
    step: int
    reason: str
    skip: int | None = None

    def declined(self, reason: str) -> RollbackDeclined:
        return RollbackDeclined(number=self.number, reason=reason)


@store_record("reg/no-rollback/{number}")
class RollbackDeclined:
    """The rollback with this number does not take place, and why."""

    number: int
    reason: str


# -- members ----------------------------------------------------------------------------------------------------------


@store_record("reg/member/{node_id}")
class Member(AgentRecord):
    """The registration of an agent, written by the agent itself. A new incarnation replaces it.

    ``boot_id``, ``pid`` and ``pid_start`` (clock ticks since boot) identify the process exactly. ``pulse_port``: the
    port at ``address`` to which neighbours connect, 0 if there is none. ``kernel``, ``lmres``, ``torch``, ``python``:
    versions, which should be the same on all hosts. ``join_timeout_s``: how long the agent waits for missing nodes,
    0 if not known. ``node_rank``, ``host_index``: its number from the user and from the scheduler, if it has one.
    ``worker_role``: torchrun's ``--role``, unless it is the default.
    """

    address: str
    host: str
    boot_id: str
    pid: int
    pid_start: int
    failure_domain: str
    state_dir: str = ""
    pulse_port: int = 0
    kernel: str = ""
    lmres: str = ""
    torch: str = ""
    python: str = ""
    join_timeout_s: int = 0
    node_rank: int | None = None
    host_index: int | None = None
    worker_role: str | None = None


@store_record("ctl/observers")
class FirstDeciders:
    """The deciding agents until the first plan. The other agents read no registrations but theirs."""

    TAG = "FirstObservers"

    node_ids: tuple[str, ...]


class RosterRow(NamedTuple):
    """``registered``: the revision of the node's ``Member``. ``vault``: address, port and group. The domain is empty
    if it is the node id, and the vault's address if it is the node's."""

    registered: int
    address: str
    pulse_port: int
    failure_domain: str
    vault: tuple[str, int, int | None] | None


@store_record("ctl/roster")
class Roster:
    """The members of the run at ``revision``, written with the first plan (``roster.py``).

    ``rows``: one for each active node of that plan, then one for each of ``others`` (node id and incarnation).
    """

    revision: int
    others: tuple[tuple[str, str], ...]
    rows: tuple[RosterRow, ...]


@store_record("reg/door")
class RegistrationFence(AgentRecord):
    """The agent that registered last. A deletion of records compares it, so that no new registration is lost."""

    TAG = "Door"


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultSummary:
    """What a node's vault keeps, for display. ``copies`` and ``copies_wanted`` include the node's own copy.

    ``interval_steps``: steps between two captures, 0 if not known. ``interval_choice``: of the rank that asks for the
    longest. ``overhead``: ``IntervalTuner.overhead`` of the rank that waits longest. ``bytes_per_s``: how fast a copy
    from another vault has arrived, 0 if not known.
    ``least_copy_s``: how long the limit on their rate lets the copies of a snapshot take. ``detour``: why they do not
    use their own network. ``write_s``: how long this node takes to write a checkpoint, None before the first one.

    The memory budget: ``state_bytes`` and ``copies_bytes`` are one buffer of the distinct local state and of the copies
    for other nodes. ``buffers``: how many of them fit, None if not known yet. ``lacks``: the first of "state", "copies"
    and "replay" that does not fit. ``shortage``: the numbers for that, and what to do.

    The lag (``gemini.protocol.lag``), None until a captured step is safe. ``safe_after_s``: from a capture until its
    step is safe. ``lag_s``, ``lag_steps``: the most that a fault would have cost lately.

    ``replayed_share``: the fraction of its parameters whose modules replay has compared with another rank, on the rank
    of the group where it is least. None if the vaults compare no replays. ``certified_step``: the newest kept step
    after which all these modules have passed.
    """

    memory_bytes: int
    memory_limit_bytes: int
    safe_step: int | None
    copies: int
    copies_wanted: int
    durable_step: int | None = None
    verified_step: int | None = None
    interval_steps: int = 0
    interval_choice: IntervalChoice | None = None
    overhead: dict[str, float] = field(default_factory=dict)
    bytes_per_s: int = 0
    least_copy_s: float = 0.0
    detour: str = ""
    write_s: float | None = None
    problem: str = ""
    state_bytes: int = 0
    copies_bytes: int = 0
    buffers: int | None = None
    lacks: str = ""
    shortage: str = ""
    safe_after_s: float | None = None
    lag_s: float | None = None
    lag_steps: int | None = None
    replayed_share: float | None = None
    certified_step: int | None = None


class LossPoint(NamedTuple):
    """The loss of one step, not a mean, so that a curve can be cut at any step. None: not finite, or absent."""

    generation: int
    step: int
    loss: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class LossCurve:
    """``points``: of the steps that count, in order. ``abandoned``: the newest ones from which the run has gone back.
    ``update``: the size of the newest update (``Losses.update``)."""

    points: tuple[LossPoint, ...] = ()
    abandoned: tuple[LossPoint, ...] = ()
    update: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Lease:
    """A counter that an agent increases with each heartbeat, and data that may be slightly old.

    ``step``: the newest step that a worker has completed. ``warm``: the number of warm workers that are ready, None if
    the node keeps none. ``paces``: the speed of the local ranks. ``clock_s``: what the host's clock showed (Unix
    seconds), to find clocks that differ. ``round_trips_us``: to some other nodes, by their ids. ``trail``: the
    steps over time, while the node has held the first slot. No decision uses it.
    """

    incarnation: str
    counter: int
    step: int | None = None
    warm: int | None = None
    keeping: VaultSummary | None = None
    paces: tuple[RankTiming, ...] = ()
    clock_s: float | None = None
    participation: Participation | None = None
    round_trips_us: dict[str, int] | None = None
    trail: tuple[ProgressPoint, ...] = ()
    facts: dict[str, str] | None = None
    """What the workers report for ``lmres status`` (``lmres.link.messages.WorkerStatusEntry``)."""
    worker_pids: tuple[int, ...] | None = None
    losses: LossCurve | None = None


@store_record("reg/gone/{node_id}")
class Gone(AgentRecord):
    """The final record of an incarnation that left or was declared lost. Written by its own agent or by a decider.

    ``how``: ``left`` by itself, declared ``lost`` by another agent, or ``refused`` when it joined. ``planned``: it was
    told to leave. ``quiet_ms``: how long its lease had not changed when it was declared lost. ``step``: the last step
    in its lease. ``witnesses``: the nodes whose closed connections led to the declaration.
    """

    how: Literal["left", "lost", "refused"]
    reason: str
    by: str
    planned: bool = False
    quiet_ms: int | None = None
    step: int | None = None
    witnesses: tuple[str, ...] = ()


@store_record("reg/refused/{node_id}")
class Refused:
    """An agent that could not join, and why. It writes this itself, so that the others can say why it is missing."""

    node_id: str
    host: str
    reason: str


@store_record("reg/parted/{node_id}/{by}")
class PeerLoss(AgentRecord):
    """A witness (``by``) reports that its connections to this incarnation broke (``peer_loss.py``). ``back``: they
    work again.

    ``number`` counts the breaks that this witness has seen, so each break gives a new record. ``refused``: nothing
    listens at the member's port any more, so its process has ended.
    """

    TAG = "Parted"

    by: str
    by_incarnation: str
    number: int
    refused: bool = False
    back: bool = False


@store_record("reg/hold/{node_id}")
class NodeOverride:
    """The operator drains or readmits a node; the latest record counts. ``generation``: the newest one at that time."""

    TAG = "Hold"

    node_id: str
    kind: Literal["drain", "readmit"]
    generation: int
    reason: str


@store_record("reg/leaving/{node_id}")
class PreemptionNotice(AgentRecord):
    """A signal told this agent to end. ``within_ms``: its time limit, counted from this record.

    Only an agent that holds a slot writes it, or one whose store ends with it.
    """

    TAG = "Leaving"

    reason: str
    within_ms: int


@store_record("reg/health/{node_id}")
class HostHealth(AgentRecord):
    """Whether the host of this incarnation is healthy enough to train. ``reason``: one line, empty if it is."""

    fit: bool
    reason: str = ""


register_record("rep/pair-check/{node_id}/{by}", PairCheck)


# -- a generation -----------------------------------------------------------------------------------------------------


@store_record("rep/ready/{generation}/{node_id}")
class Ready(GenerationRecord):
    """The node has stopped its old workers and waits for the new group.

    ``restarts_left``: torch's remaining restarts on this agent, None if not known.
    """

    address: str
    master_port: int
    restarts_left: int | None


@store_record("rep/done/{generation}/{node_id}")
class Done(GenerationRecord):
    """All workers of the node ended with exit code 0, and no signal has made them. ``step``: their last, if known.
    ``has_stopped_itself``: the program has left its loop by a clock, so its training is not over."""

    step: int | None = None
    has_stopped_itself: bool | None = None


@store_record("rep/recovered/{generation}/{node_id}", outlives_generation=True)
class Recovered:
    """How a recovery went on one node. ``phases``: the duration of each in seconds, None where not known.

    ``level``: the lowest that a worker here has reported (``exact``, ``state``, ``own_checkpoint``, ``start``), empty
    if not known. ``reason``: why it is not ``exact``. ``steps_lost``: None if not known. ``healed_from``: the
    replica that gave its state. ``verified``: what the workers have compared with the earlier run.
    ``start_parts``: the seconds of each of ``phases.START_PART_ADVICE``. ``proved_by``: as in ``ReportedResume``.
    """

    generation: int
    node_id: str
    cause: str
    phases: dict[str, float | None]
    level: str = ""
    reason: str = ""
    steps_lost: int | None = None
    healed_from: int | None = None
    verified: str = "none"
    start_parts: dict[str, float] | None = None
    proved_by: str | None = None


@store_record("reg/unprotected/{generation}/{node_id}")
class Unprotected:
    """Why the workers of a node train without captures that can be restored. Empty: they are protected again."""

    generation: int
    node_id: str
    reason: str


@store_record("reg/unsought/{generation}/{node_id}")
class ResumeWarning:
    """Which loop or object the workers of a node can not restore, and what a failure then costs. Empty: none now."""

    TAG = "Unsought"

    generation: int
    node_id: str
    warning: str


@store_record("reg/imports/{node_id}")
class ProgramImports(AgentRecord):
    """What the program imports, so that fork servers of standbys can import it in advance. Slot 0 writes it.

    ``names``: as packed by ``lmres.link.modules``; empty without warm workers. ``packages``: the installed
    packages that these modules belong to.
    """

    names: str
    packages: tuple[str, ...] = ()


@store_record("rep/equipment/{node_id}")
class HostFingerprint(AgentRecord):
    """What should be the same on all hosts, by name: the program's packages, the GPU driver, the active RDMA ports."""

    TAG = "Equipment"

    parts: dict[str, str]


# -- failures ---------------------------------------------------------------------------------------------------------


@store_record("rep/evidence/{generation}/{reporter}/{number}", outlives_generation=True)
class Evidence:
    """One failure as a witness saw it. ``number`` counts the evidence of this witness.

    ``reaction`` says what follows:

    - ``recover``: a new plan;
    - ``replace``: nothing has failed yet, but the suspect's node is replaced as soon as there is a standby;
    - ``report``: only an event.

    With ``recover``, ``evict`` quarantines the node if there is a standby, and ``trusted`` is the newest state (step,
    origin) that may be restored. If ``attributed`` is False, the guilty node is not known: no node gets a strike or is
    quarantined. If ``fit`` is False, the suspect's node can not continue at all.

    ``cause`` names node, rank, exit code or exception. ``at_ms`` is the witness's CLOCK_MONOTONIC; compare it only
    between records with the same ``boot_id``.
    """

    generation: int
    reporter: str
    incarnation: str
    weight: Literal["primary", "ambiguous", "secondary"]
    cause: Cause
    boot_id: str
    at_ms: int
    fit: bool = True
    reaction: Literal["recover", "replace", "report"] = "recover"
    evict: bool = False
    trusted: tuple[int, int] | None = None
    attributed: bool = True
    number: int = 0


@store_record("reg/output/{generation}/{node_id}", outlives_generation=True)
class LastOutput(GenerationRecord):
    """The last lines that rank 0 printed in a generation that failed, if torchrun writes them to a file."""

    lines: tuple[str, ...]


register_record("rep/sighting/{generation}/{node_id}", HangReport)


@store_record("rep/paused/{generation}/{node_id}")
class Paused(GenerationRecord):
    """Where the workers of a node are paused, or how far they may still run (``pausing.py``).

    ``reach``: the step that no worker here passes without a pause, 0 if they run again. ``step``: the boundary at which
    all of them are paused with their states captured, None before that. ``problem``: why they can not pause.
    """

    reach: int
    step: int | None = None
    problem: str = ""


@store_record("rep/signalled/{generation}/{node_id}")
class Signalled(GenerationRecord):
    """A worker of this node holds a signal back until the step is captured (``planner/signals.py``). ``number`` counts
    such signals from 1."""

    number: int
    name: str


@store_record("ctl/delivery")
class SignalDelivery:
    """The programs may get the signals that were reported up to this revision."""

    TAG = "Delivery"

    revision: int


@store_record("reg/growth/{generation}/{number}")
class Growth:
    """The workers must pause, so that these standbys get slots (``planner/growth.py``). ``number`` counts from 1."""

    generation: int
    number: int
    nodes: tuple[ActiveNode, ...]

    def declined(self, reason: str) -> GrowthDeclined:
        return GrowthDeclined(generation=self.generation, number=self.number, reason=reason)


@store_record("reg/no-growth/{generation}/{number}")
class GrowthDeclined:
    """The growth with this number does not take place, and why."""

    generation: int
    number: int
    reason: str


RestartRequest = Rehearsal | Rollback | Growth
"""A request to restart the workers although nothing has failed (``planner/restarts.py``)."""


# -- states -----------------------------------------------------------------------------------------------------------

register_record("rep/holdings/{node_id}", SnapshotInventory)


@store_record("reg/vault/{node_id}")
class VaultAddress(AgentRecord):
    """Where the vault of a node listens, for the agents that do not read all ``SnapshotInventory``."""

    address: str
    port: int
    group: int | None = None


@store_record("reg/saved/{generation}/{node_id}")
class SaveResult(GenerationRecord):
    """Whether this node wrote the states that it had to write to files. ``problem``: why not."""

    TAG = "Saved"

    step: int
    origin: int
    problem: str = ""


@store_record("reg/banned/{step}/{origin}")
class Banned:
    """A state that led to a failure or can not be restored. It is never restored again."""

    step: int
    origin: int
    reason: str


@store_record("reg/group-banned/{group}/{step}/{origin}")
class GroupBanned(Banned):
    """The same for one group of ``mode: quorum``. The others have states of their own with these numbers."""

    group: int


# -- replicas ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochMember:
    """A replica. ``slot``: the number of its group. ``life``: unique to one start of its processes. ``pulses``: for
    each of its ranks, the address (``host port``) at which the rank shows that it is alive. ``leaves``: it must leave
    between two steps.
    """

    slot: int
    life: str
    pulses: tuple[str, ...]
    leaves: bool = False

    def __post_init__(self) -> None:
        if not -1 <= self.slot <= MAX_SLOT:
            raise ValueError(f"a slot must be a number from 0 to {MAX_SLOT}, found {self.slot}")

    def heartbeat_address(self, rank: int) -> str:
        """Return the address of the process with this rank. A replica that has died may have had fewer."""
        return self.pulses[rank % len(self.pulses)]


@store_record("reg/epoch")
class Epoch:
    """The living replicas, as their workers have committed them (``lmres.quorum.epoch``). ``finished``: the slots whose
    replicas have completed the training."""

    number: int
    members: tuple[EpochMember, ...]
    finished: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        slots = self.slots
        if list(slots) != sorted(set(slots)):
            raise ValueError(f"epoch {self.number}: expected members with unique, ascending slots, found {slots}")

    @property
    def slots(self) -> tuple[int, ...]:
        return tuple(member.slot for member in self.members)

    @property
    def is_training_finished(self) -> bool:
        """Whether a replica has completed the training, so that newcomers have nothing to do."""
        return bool(self.finished)

    def index(self, incarnation: str) -> int | None:
        """Return the place of a replica among the members, None if it is not one."""
        return next((i for i, member in enumerate(self.members) if member.life == incarnation), None)


@store_record("reg/begun")
class TrainingStarted:
    """Whether the training has begun, so that a new worker needs the state of another. Until then all replicas wait for
    each other, to begin the program together. Workers write it."""

    TAG = "Begun"

    has_begun: bool


@store_record("rep/stepped/{generation}/{node_id}")
class Stepped(GenerationRecord):
    """In ``mode: quorum``, all workers of the node have the training state, and have made ``step`` with it."""

    step: int


@store_record("reg/asked/{generation}/{group}")
class LeaveRequest:
    """The workers of this group were asked to leave the training. It is written together with the epoch that asks.

    ``rehearsal``: the reason, if they only leave to test the resume."""

    generation: int
    group: int
    rehearsal: str = ""


PER_GENERATION_TYPES = tuple(
    kind for kind, pattern in KEY_PATTERNS.items() if not pattern.path.startswith("ctl/") and pattern.is_per_generation
)
"""The classes that are deleted when their generation is old."""

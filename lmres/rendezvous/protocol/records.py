"""The schema of the records that agents exchange through the store.

``store_record`` declares each record type together with its key relative to the run's prefix, for example
``rep/ready/{generation}/{node_id}``. No other module needs to know the key layout: ``RunKeys.key`` builds keys,
``StoreView`` decodes every declared type, and ``StoreCache.publish`` writes a node's reports.

The first segment of a key is its *area*:

- ``ctl``: records that every agent follows, such as plans, group formations and the result of the run.
- ``reg``: registrations and other records that only the deciders must react to.
- ``rep``: the reports that every agent writes in each generation. Only the deciders read all of them.

Leases are in a separate area in which no agent waits for changes, so the number of wake-ups grows only linearly with
the number of agents.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Literal, NamedTuple, TypeVar

from typing_extensions import dataclass_transform

from lmres.errors import ExitCode
from lmres.gemini.protocol.interval import IntervalChoice
from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.gemini.protocol.link_summary import LinkSummary
from lmres.link.messages import Participation
from lmres.rendezvous.protocol.plan import ActiveNode, Cause, Plan
from lmres.scout.hangs.in_force import HangTimeouts
from lmres.scout.hangs.report import HangReport, RankTiming
from lmres.scout.health.pairs import PairCheck
from lmres.scout.waits import WaitReason
from lmres.store.api import ROOT
from lmres.system.option_names import OptionNames, names_for

T = TypeVar("T")
ProgressPoint = tuple[float, int]
"""A time in Unix seconds, and the step at that time."""

MAX_SMALL_RUN_AGENTS = 32
"""In a run with at most this many agents, every agent is a decider and every vault scans all ranks' checkpoints."""
FILE_AREAS = ("code", "compiled")
"""The areas in which agents carry files to each other."""
MAX_SLOT = 1 << 16
"""The highest valid slot. Readers allocate lists by slot, so a record with a higher slot is treated as corrupt."""


# -- key layout -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyPattern:
    """The layout of the store keys of one record type.

    Attributes:
        path: The area and the record's name, such as ``rep/ready``.
        parts: The names of the record fields whose values complete the key.
        outlives_generation: Whether the record is still worth publishing after its generation has ended.
    """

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
    """Declare the store key of a record type.

    Args:
        key: The key template, with field names in braces, such as ``ctl/plan/{generation}``.
        kind: The record class.
        outlives_generation: Whether the record is still worth publishing after its generation has ended.
    """
    path = key.partition("/{")[0]
    parts = tuple(re.findall(r"\{(\w+)\}", key))
    KEY_PATTERNS[kind] = KeyPattern(path=path, parts=parts, outlives_generation=outlives_generation)
    RECORD_TYPES[path] = kind


@dataclass_transform(frozen_default=True, kw_only_default=True)
def store_record(key: str, *, outlives_generation: bool = False) -> Callable[[type[T]], type[T]]:
    """Return a decorator that turns a class into a frozen dataclass and passes it to ``register_record``."""

    def decorate(cls: type[T]) -> type[T]:
        kind = dataclass(frozen=True, slots=True, kw_only=True)(cls)
        register_record(key, kind, outlives_generation=outlives_generation)
        return kind

    return decorate


@lru_cache(maxsize=32_768)  # the planner looks up several keys per node for every decision
def _relative_key(kind: type, parts: tuple[str | int, ...]) -> str:
    """Return a record's key, or a key prefix if ``parts`` is incomplete, relative to the run's prefix."""
    pattern = KEY_PATTERNS[kind]
    segments = (part if isinstance(part, str) else f"{part:08d}" for part in parts)
    path = "/".join((pattern.path, *segments))
    if len(parts) == len(pattern.parts):
        return path
    return f"{path}/"


@dataclass(frozen=True, slots=True, kw_only=True)
class RunKeys:
    """Builds the store keys of one run.

    Attributes:
        run: The run id, encoded so that it is safe to use in a key.
        root: The prefix shared by all runs.
    """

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
        """The prefix under which agents claim the webhook messages that they post."""
        return f"{self.base}posted/"

    @property
    def outputs(self) -> str:
        """The prefix under which agents publish the journal of each rank's outputs."""
        return f"{self.base}outputs/"

    @property
    def site(self) -> str:
        """The key with the addresses of the agent that began its site check most recently."""
        return f"{self.base}site/newest"

    @property
    def quorum(self) -> str:
        """The prefix that replica groups use to rendezvous in quorum mode."""
        return f"{self.base}quorum/"

    @property
    def areas_besides_ctl(self) -> tuple[str, ...]:
        """The prefixes of all keys outside ``ctl``."""
        return tuple(f"{self.base}{area}/" for area in ("reg", "rep", "lease", "posted", "site", "quorum", *FILE_AREAS))

    def replica_start_prefix(self, generation: int) -> str:
        """Return the prefix under which the ranks of the replica groups started in ``generation`` rendezvous."""
        return f"{self.quorum}starts/{generation}/"

    def lease(self, node_id: str) -> str:
        return f"{self.leases}{node_id}"

    def key(self, kind: type, *parts: str | int) -> str:
        """Return the key of a record, or the common key prefix if only the leading ``parts`` are given."""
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
    """A record about an agent's workers in one generation."""

    generation: int


# -- the run ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class ElasticRange:
    """The size limits of an elastic run (see ``planner/elastic.py``).

    Attributes:
        min_nodes: The smallest number of nodes that the run may train with.
        standbys: The number of nodes reserved as standbys. All other nodes train.
    """

    min_nodes: int
    standbys: int


@store_record("reg/config")
class RunConfig:
    """The settings that all agents of a run must share. The first agent writes them, and they never change.

    Attributes:
        role: The first agent's ``--role``. Other agents may use a different role.
        policy: The policy as canonical JSON, or None if the run has no policy file.
        written_by: The node id of the first agent.
        token: Identifies this set of records, even among runs with the same run id. It distinguishes this run's
            snapshots from those that a vault still holds from an earlier run.
        elastic: The size limits, or None if the run is not elastic.
        restarts_without_state: The maximum number of restarts that restore no snapshot, or None for no limit (see
            ``planner/restart_budget.py``).
        has_auto_timeout: Whether ``SilenceTimeouts`` can shorten ``heartbeat_timeout_ms``.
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
    has_auto_timeout: bool | None = None

    @property
    def is_from_lmres_run(self) -> bool:
        """Whether the run was started by ``lmres run``, which always sets ``restarts_without_state``."""
        return self.restarts_without_state is not None

    @property
    def option_names(self) -> OptionNames:
        """The names for advice that all hosts of the run show."""
        return names_for(is_from_lmres_run=self.is_from_lmres_run)

    @property
    def is_large(self) -> bool:
        """Whether the run is large enough that agents must limit their load on the store and the file system."""
        return self.max_nodes > MAX_SMALL_RUN_AGENTS


register_record("ctl/plan/{generation}", Plan)


@store_record("ctl/formed/{generation}")
class Formed:
    """The master address of a generation's worker group. Slot 0 writes it once, when all active nodes are ready."""

    generation: int
    master_address: str
    master_port: int


@store_record("ctl/group/{generation}/{group}")
class GroupFormed(Formed):
    """The ``Formed`` record of one replica group in quorum mode."""

    group: int


@store_record("ctl/call/{node_id}")
class DeciderRequest:
    """The actions that a decider requests from the agents that are not deciders (see ``decider.py``).

    Attributes:
        freeze: Whether vaults must freeze and report their inventories.
        look_since: If nonzero, each active node must publish a ``HangReport`` with at least this store revision.
        pause: Whether workers must pause at step ``target``.
        target: The common step at which workers pause, and which preempted nodes save.
        pause_at: A future step at which workers must pause once they reach it.
        beyond: The number of steps that workers run between taking the snapshot and pausing.
        going: The preempted nodes that may exit once they have saved step ``target``.
        evicted: The nodes that have lost their slots, and must stop their workers without waiting for the next plan.
        parts: In quorum mode, the requests for individual replica groups.
        group: In an element of ``parts``, the replica group that it addresses.
        takes: In an element of ``parts``, the nodes without a slot that the group claims. Their vaults must switch to
            that group.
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
    evicted: tuple[str, ...] = ()
    parts: tuple[DeciderRequest, ...] = ()
    group: int | None = None
    takes: tuple[str, ...] = ()


@store_record("ctl/finished")
class Finished:
    """The result of the run. Written once, by one agent.

    Attributes:
        files: A plan that is used only to assign the writers of the final checkpoint. Agents exit once that checkpoint
            is written.
        step: The last step of a run in quorum mode, if it is known.
    """

    outcome: Literal["succeeded", "failed"]
    exit_code: int
    reason: str
    generation: int
    files: Plan | None = None
    step: int | None = None


@store_record("ctl/removed")
class RemovedKeys:
    """Announces the latest removal of old records (see ``removal.py``).

    Attributes:
        number: The sequence number of the removal, starting at 1.
        generation: The newest generation whose per-generation records are no longer retained.
        paths: The deleted keys, relative to the run's prefix. A path that ends with "/" is a key prefix.
    """

    TAG = "Removed"

    number: int
    generation: int
    paths: tuple[str, ...]


@store_record("ctl/restoration")
class Restoration:
    """Says that the agents of a run have carried its records over from a lost store (see ``restoration.py``).

    Attributes:
        id: Unique to this restoration.
        token: The ``RunConfig.token`` of the run.
        step: The newest step that the writer knew of.
        node_ids: The members to wait for.
        replaces_workers: Whether this store's own run had a plan, so that its workers may still be running.
        is_settled: Whether the wait is over.
    """

    id: str
    token: str
    step: int
    node_ids: tuple[str, ...]
    replaces_workers: bool = False
    is_settled: bool = False


@store_record("reg/stop")
class StopRequest:
    """A request to stop the run, from the operator or from an agent whose store is about to exit.

    Attributes:
        store_host: The node that hosts the exiting store. Empty in the operator's request.
        within_ms: The time until that store exits.
        discard: Whether a run without a durable directory drops its training state instead of setting it aside.
    """

    reason: str
    store_host: str = ""
    within_ms: int = 0
    discard: bool | None = None


@store_record("reg/checkpoint-request")
class SaveRequest:
    """The operator's request for a checkpoint (see ``planner/saves.py``). Requests are numbered from 1."""

    number: int
    reason: str


@store_record("ctl/save-order")
class SaveOrder:
    """Answers the ``SaveRequest`` with the same ``number``: the vaults write their first safe step from ``step`` on.

    The order is void once ``generation`` is no longer the run's newest.
    """

    number: int
    generation: int
    step: int


@store_record("reg/own-checkpoint/{use}")
class UserCheckpointUse:
    """Records that the program uses user checkpoints.

    Attributes:
        use: ``saved`` if the program wrote a checkpoint after a step of this job, ``loaded`` if its setup loaded one.
    """

    TAG = "OwnCheckpoint"

    use: Literal["saved", "loaded"]


@store_record("reg/rehearsal")
class Rehearsal:
    """The operator's request to test the resume by restarting the workers of ``generation`` without losing a step.

    Attributes:
        number: The sequence number of the request, starting at 1.
        from_disk: Whether the workers continue with the program's files as they are on disk.
    """

    number: int
    generation: int
    reason: str
    from_disk: bool | None = None

    def declined(self, reason: str) -> RehearsalDeclined:
        return RehearsalDeclined(number=self.number, reason=reason)


@store_record("reg/declined/{number}")
class RehearsalDeclined:
    """Declines the ``Rehearsal`` with the same ``number``."""

    TAG = "Declined"

    number: int
    reason: str


@store_record("reg/update")
class Update:
    """The operator's request to switch the workers of ``generation`` to the files on disk.

    Attributes:
        number: The sequence number of the request, starting at 1.
        version: The number that the new code version gets.
        arguments: The program's new arguments, or None to keep the current ones.
        same: Whether the new version must repeat some steps with the same results.
        dry_run: Whether the nodes only compare and compile the files.
        step_timeout_ms: Replaces the trial's automatic time limits for the start and for each step.
        allow_state_loss: Whether the new version may discard state, such as that of an optimizer.
    """

    number: int
    generation: int
    reason: str
    version: int
    arguments: tuple[str, ...] | None = field(default=None, repr=False)
    same: bool = False
    dry_run: bool = False
    step_timeout_ms: int | None = None
    allow_state_loss: bool | None = None

    def declined(self, reason: str) -> UpdateDeclined:
        return UpdateDeclined(generation=self.generation, number=self.number, reason=reason)


@store_record("reg/no-update/{generation}/{number}")
class UpdateDeclined:
    """Answers the ``Update`` with the same ``number`` without restarting the workers.

    Attributes:
        outcome: ``declined`` for a problem, ``checked`` after a dry run, or ``unchanged`` if there is nothing to do.
        changed: After a dry run, the files that differ from the running version.
    """

    generation: int
    number: int
    reason: str
    outcome: Literal["declined", "checked", "unchanged"] = "declined"
    changed: tuple[str, ...] = ()


@store_record("reg/updated/{generation}")
class UpdateAccepted:
    """Ends the trial of ``generation``. Its code version can no longer be rolled back (see ``planner/trials.py``).

    Attributes:
        applied: The changed settings that took effect.
        overridden: The changed settings that a user checkpoint or the restored state has replaced.
        problem: How the version failed, if it stays only because the previous version's snapshot is gone.
        not_restored: The parts of the training state that the restore has left out or reset.
        has_ended: Whether the program ended before the version had passed its trial.
    """

    generation: int
    applied: tuple[str, ...] = ()
    overridden: tuple[str, ...] = ()
    problem: str = ""
    not_restored: tuple[str, ...] | None = None
    has_ended: bool | None = None


@store_record("ctl/awaiting-update")
class AwaitingUpdate:
    """Suspends a run while ``generation`` is the newest one (see ``planner/update_wait.py``).

    Attributes:
        reason: Why the run would have ended.
        cause: The first cause of the last failure.
        step: The number of steps that the run had completed at that failure.
        exit_code: The exit code with which the run ends if no update arrives.
    """

    generation: int
    reason: str
    cause: Cause | None = None
    step: int = 0
    exit_code: int = int(ExitCode.NO_PROGRESS)

    def __post_init__(self) -> None:
        ExitCode(self.exit_code)  # raises ValueError for an unknown code


@store_record("reg/rollback")
class Rollback:
    """The operator's request to roll the workers of ``generation`` back to ``step``.

    Attributes:
        number: The sequence number of the request, starting at 1.
        skip: The number of optimizer updates to skip after ``step``.
        from_disk: Whether the workers continue with the program's files as they are on disk.
    """

    number: int
    generation: int
    step: int
    reason: str
    skip: int | None = None
    from_disk: bool | None = None

    def declined(self, reason: str) -> RollbackDeclined:
        return RollbackDeclined(number=self.number, reason=reason)


@store_record("reg/no-rollback/{number}")
class RollbackDeclined:
    """Declines the ``Rollback`` with the same ``number``."""

    number: int
    reason: str


# -- members ----------------------------------------------------------------------------------------------------------


@store_record("reg/member/{node_id}")
class Member(AgentRecord):
    """The registration of an agent, written by the agent itself. A new incarnation replaces it.

    ``boot_id``, ``pid`` and ``pid_start`` together identify the agent's process. ``kernel``, ``lmres``, ``torch`` and
    ``python`` are versions, which should match on all hosts.

    Attributes:
        pid_start: The start time of the process, in clock ticks since boot.
        pulse_port: The port at ``address`` that ring neighbours connect to (see ``peer_loss.py``), or 0 if none.
        join_timeout_s: How long the agent waits for missing nodes, or 0 if unknown.
        node_rank: torchrun's ``--node-rank``, if the user set it.
        host_index: The scheduler's index of the host, if there is one.
        worker_role: torchrun's ``--role``, or None for the default role.
        is_on_store_host: True if the agent runs on the host of the ``tcp`` store.
        has_rejoined: Whether this process has had an earlier incarnation in the run.
        prefers_standby: True if the node should train only when no other node can (see ``planner/store_host.py``).
        clock_offset_ms: How far this host's wall clock is ahead of the run's reference clock, which is that of the
            first agent. Only for display.
        other_addresses: Further addresses of the host, which the site check tries if ``address`` is blocked. The first
            host of a run writes its record again if it changes to one of them.
        command: A digest of the workers' arguments. It tells the same job at a new store from another one.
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
    is_on_store_host: bool | None = None
    prefers_standby: bool | None = None
    has_rejoined: bool | None = None
    clock_offset_ms: int = 0
    other_addresses: tuple[str, ...] = ()
    command: str | None = None


@store_record("ctl/local-directory")
class LocalDirectory:
    """The first finding of a site check that the hosts do not share the checkpoint directory."""

    problem: str


@store_record("ctl/observers")
class FirstDeciders:
    """Names the deciders before the first plan, so that the other agents need not read all registrations."""

    TAG = "FirstObservers"

    node_ids: tuple[str, ...]


class RosterRow(NamedTuple):
    """One member's entry in the ``Roster``.

    Attributes:
        registered: The store revision of the node's ``Member`` record.
        failure_domain: The node's failure domain. Empty if it equals the node id.
        vault: The vault's address, port and replica group, if known. The address is empty if it equals the node's.
    """

    registered: int
    address: str
    pulse_port: int
    failure_domain: str
    vault: tuple[str, int, int | None] | None


@store_record("ctl/roster")
class Roster:
    """A compact list of the run's members, committed together with the first plan (see ``roster.py``).

    Attributes:
        revision: The store revision that the list reflects.
        others: The node id and incarnation of each member that has no slot in the first plan.
        rows: One row per active node of the first plan, followed by one row per entry of ``others``.
    """

    revision: int
    others: tuple[tuple[str, str], ...]
    rows: tuple[RosterRow, ...]


@store_record("reg/door")
class RegistrationFence(AgentRecord):
    """Names the agent that registered most recently.

    Every transaction that deletes records requires this record to be unchanged, so it cannot delete a concurrent
    registration.
    """

    TAG = "Door"


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultSummary:
    """The status of a node's vault, sent with each heartbeat, mainly for display.

    ``safe_after_s``, ``lag_s`` and ``lag_steps`` are None until a snapshot is safe (see ``gemini.protocol.lag``).

    Attributes:
        copies: The number of copies of the node's snapshot, including the local copy.
        copies_wanted: The target for ``copies``.
        interval_steps: The snapshot interval, or 0 if unknown.
        interval_choice: The choice of the rank that requests the longest snapshot interval.
        overhead: ``IntervalTuner.overhead`` of the rank with the highest total.
        startup_cost_s: The highest ``IntervalTuner.startup_cost_s`` of the node's ranks.
        bytes_per_s: The measured transfer rate of an incoming peer copy, or 0 if unknown.
        least_copy_s: The minimum time to replicate a snapshot under the rate limit for peer copies.
        link: The link over which the vault fetches snapshots from another host, or None if none has been measured.
        detour: Why peer copies do not use ``checkpoint.copy_network``, or an empty string.
        written_step: The step of the newest complete checkpoint. Unlike ``durable_step``, it is never an abandoned one.
        write_s: How long this node takes to write a checkpoint, or None before the first checkpoint.
        is_write_failing: Whether this node's last attempt to write a checkpoint has failed.
        state_bytes: The size of one buffer for the node's deduplicated training state.
        copies_bytes: The size of one buffer for the peer copies that the vault holds.
        buffers: How many such buffers fit in the memory budget, or None if not known yet.
        lacks: The first of "state", "copies" and "replay" that does not fit in the memory budget.
        shortage: A message that quantifies the memory shortage and says what to do about it.
        safe_after_s: The time from capturing a snapshot until it is safe.
        lag_s: The most training time that a fault would recently have cost.
        lag_steps: The most steps that a fault would recently have cost.
        replayed_share: The fraction of a rank's parameters whose modules replay has compared with another rank, as the
            minimum over the group's ranks. None if the vaults do not compare replay results.
        certified_step: The newest retained step after which all of those modules have passed replay.
        certified_age_s: The time since the capture of that step, or None if this vault did not capture it.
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
    startup_cost_s: float | None = None
    bytes_per_s: int = 0
    least_copy_s: float = 0.0
    link: LinkSummary | None = None
    detour: str = ""
    written_step: int | None = None
    write_s: float | None = None
    is_write_failing: bool = False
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
    certified_age_s: float | None = None


class LossPoint(NamedTuple):
    """The loss of a single step. Losses are not averaged, so that a curve can be truncated at any step.

    Attributes:
        loss: The loss, or None if it is missing or not finite.
    """

    generation: int
    step: int
    loss: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class LossCurve:
    """A downsampled history of the training loss.

    Attributes:
        points: The losses of the steps that were not rolled back, in step order.
        abandoned: The most recent losses of steps that were rolled back.
        update: The magnitude of the latest optimizer update (``Losses.update``).
    """

    points: tuple[LossPoint, ...] = ()
    abandoned: tuple[LossPoint, ...] = ()
    update: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Lease:
    """An agent's heartbeat counter, together with status data that may be slightly stale.

    Attributes:
        counter: Incremented by each heartbeat.
        step: The newest step that a local worker has completed.
        warm: The number of warm workers that are ready, or None if the node does not use warm starts.
        cold_reason: Why no warm workers are ready.
        keeping: The status of the node's vault.
        paces: The timings of the local ranks.
        clock_s: The host's Unix time, used to detect clock skew.
        round_trips_us: The round-trip times to some other nodes, by node id.
        trail: The step over time, recorded while the node holds the first slot. The planner does not use it.
    """

    incarnation: str
    counter: int
    step: int | None = None
    warm: int | None = None
    cold_reason: str | None = None
    keeping: VaultSummary | None = None
    paces: tuple[RankTiming, ...] = ()
    clock_s: float | None = None
    participation: Participation | None = None
    round_trips_us: dict[str, int] | None = None
    trail: tuple[ProgressPoint, ...] = ()
    facts: dict[str, str] | None = None
    """The workers' entries for ``lmres status`` (see ``lmres.link.messages.WorkerStatusEntry``)."""
    worker_pids: tuple[int, ...] | None = None
    losses: LossCurve | None = None
    timeout_ms: int | None = None
    """How long the other agents wait for the next heartbeat. Set only while the workers have no snapshot."""
    hang_timeouts: HangTimeouts | None = None
    is_exiting: bool | None = None
    """True while killed workers are still releasing their memory (see ``lmres.rendezvous.workers.slow_exit``)."""
    stalled_s: int | None = None
    """For how long no step has ended, if that is unusually long (see ``stalls.py``)."""
    timeout_revision: int | None = None
    """The revision of the ``SilenceTimeouts`` by whose short timeout this agent stops its workers if it is cut off."""
    longest_silence_ms: int | None = None
    """For how long this agent's heartbeat has been overdue, at most (see ``silent_hosts.py``)."""
    recovery_s: int | None = None
    """The cost of a recovery, as this agent has measured or estimated it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SilenceTimeout:
    """How long a silence is awaited, and what has determined that."""

    ms: int
    reason: WaitReason | Literal["no_snapshot", "no_standby", "many"]


@store_record("ctl/silence-timeouts")
class SilenceTimeouts:
    """The timeouts in force under ``heartbeat.timeout_s: auto``, from the first safe snapshot on (``silent_hosts.py``).

    Attributes:
        host: After this silence, an active node is declared lost.
        replica: In quorum mode, after this silence the other replicas continue without a replica.
        longest_silence_ms: The longest silence of an active node that has ended by itself, or 0.
        longest_silence_of: That node.
    """

    host: SilenceTimeout
    replica: SilenceTimeout | None = None
    longest_silence_ms: int = 0
    longest_silence_of: str = ""


@store_record("reg/gone/{node_id}")
class Gone(AgentRecord):
    """Permanently marks an incarnation as no longer part of the run.

    Attributes:
        how: ``left`` if the agent deregistered, ``lost`` if another agent declared it lost, or ``refused`` if it was
            not admitted.
        by: The node whose agent wrote this record.
        planned: Whether the agent was asked to leave.
        quiet_ms: How long the lease had been unchanged when the agent was declared lost.
        step: The step in the agent's last lease.
        witnesses: The nodes whose ``PeerLoss`` reports caused the agent to be declared lost.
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
    """Written by an agent that could not join, so that the run's agents can report why the node is missing.

    Attributes:
        has_other_size: Whether the agent has another number of workers than the run's nodes.
    """

    node_id: str
    host: str
    reason: str
    has_other_size: bool = False


@store_record("reg/parted/{node_id}/{by}")
class PeerLoss(AgentRecord):
    """A witness's report that its connections to another agent broke (see ``peer_loss.py``).

    ``node_id`` and ``incarnation`` identify the unreachable agent.

    Attributes:
        by: The node id of the witness.
        number: Counts the disconnects that the witness has seen, so that each disconnect changes the record.
        refused: Whether the agent's port refuses connections, which means that its process has exited.
        back: Whether the connections work again. This withdraws the report.
    """

    TAG = "Parted"

    by: str
    by_incarnation: str
    number: int
    refused: bool = False
    back: bool = False


@store_record("reg/hold/{node_id}")
class NodeOverride:
    """The operator's request to drain or readmit a node. A later request replaces an earlier one.

    Attributes:
        generation: The newest generation at the time of the request.
    """

    TAG = "Hold"

    node_id: str
    kind: Literal["drain", "readmit"]
    generation: int
    reason: str


@store_record("reg/leaving/{node_id}")
class PreemptionNotice(AgentRecord):
    """Announces that an agent received a termination signal.

    An agent writes this record only if it holds a slot or if the store exits with it.

    Attributes:
        within_ms: The agent's grace period, counted from the time of this record.
    """

    TAG = "Leaving"

    reason: str
    within_ms: int


@store_record("reg/health/{node_id}")
class HostHealth(AgentRecord):
    """The result of the health checks on an agent's host.

    Attributes:
        fit: Whether the host is healthy enough to train.
        reason: A one-line description of the problem. Empty if the host is healthy.
        is_report_only: Whether the policy forbids acting on the problem.
    """

    fit: bool
    reason: str = ""
    is_report_only: bool | None = None


register_record("rep/pair-check/{node_id}/{by}", PairCheck)


# -- a generation -----------------------------------------------------------------------------------------------------


@store_record("rep/ready/{generation}/{node_id}")
class Ready(GenerationRecord):
    """Reports that a node has stopped its old workers and is waiting for the new worker group to form.

    Attributes:
        restarts_left: How many of its ``--max-restarts`` the agent has left, or None if unknown.
    """

    address: str
    master_port: int
    restarts_left: int | None


@store_record("rep/done/{generation}/{node_id}")
class Done(GenerationRecord):
    """Reports that all workers of a node exited with code 0, and not in response to a signal.

    Attributes:
        step: The last step that the workers completed, if known.
        has_stopped_itself: Whether the program left its loop because of a time limit, so that training is incomplete.
    """

    step: int | None = None
    has_stopped_itself: bool | None = None


@store_record("rep/recovered/{generation}/{node_id}", outlives_generation=True)
class Recovered:
    """The outcome of a recovery on one node.

    Attributes:
        phases: The duration of each recovery phase in seconds, or None where unknown.
        level: The lowest resume level that a local worker reported. Empty if unknown.
        reason: Why the level is not ``exact``.
        steps_lost: The number of steps that must be repeated, or None if unknown.
        healed_from: In quorum mode, the replica group that donated the training state.
        verified: What the workers compared with the first execution of the repeated steps.
        start_parts: The seconds spent on each startup activity in ``phases.START_PART_DESCRIPTIONS``.
        proved_by: See ``ReportedResume.proved_by``.
        step_s: The usual duration of a step, if this node has measured it.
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
    step_s: float | None = None


@store_record("reg/unprotected/{generation}/{node_id}")
class Unprotected:
    """Reports that a node's workers are training without restorable snapshots. An empty ``reason`` withdraws it."""

    generation: int
    node_id: str
    reason: str


@store_record("reg/unsought/{generation}/{node_id}")
class ResumeWarning:
    """Warns that a node's workers cannot restore some loop or object.

    Attributes:
        warning: Names the loop or object, and what a failure would cost. An empty string withdraws the warning.
        is_blocking: Whether the policy would not let the run continue from a snapshot.
    """

    TAG = "Unsought"

    generation: int
    node_id: str
    warning: str
    is_blocking: bool = False


@store_record("reg/imports/{node_id}")
class ProgramImports(AgentRecord):
    """The program's imports, published by slot 0 so that the fork servers of standbys can preload them.

    Attributes:
        names: The module names, encoded by ``lmres.link.modules``. Empty if warm starts are not used.
        packages: The installed packages that the modules belong to.
        is_partial: Whether the first worker is still starting, so that more names will follow.
        excluded: The modules that the node's fork server has found unsafe to preload, encoded like ``names``.
    """

    names: str
    packages: tuple[str, ...] = ()
    is_partial: bool = False
    excluded: str = ""


RDMA_PORTS = "RDMA ports"
NVLINKS = "NVLinks"
"""The keys of ``HostFingerprint.parts`` that describe the interconnect."""


@store_record("rep/equipment/{node_id}")
class HostFingerprint(AgentRecord):
    """The properties of a host that should match across the run.

    Attributes:
        parts: The program's package versions, the GPU driver and the active RDMA ports, by name.
    """

    TAG = "Equipment"

    parts: dict[str, str]


# -- failures ---------------------------------------------------------------------------------------------------------


@store_record("rep/evidence/{generation}/{reporter}/{number}", outlives_generation=True)
class Evidence:
    """One agent's report of a fault.

    Attributes:
        reporter: The node whose agent observed the fault.
        cause: The suspected node and rank, with the exit code or exception.
        at_ms: The time on the reporter's CLOCK_MONOTONIC. Comparable only between records with the same ``boot_id``.
        fit: False if the suspected node cannot continue at all.
        reaction: ``recover`` requires a new plan. ``replace`` means that nothing has failed yet, but the suspected node
            is replaced as soon as a standby is available. ``report`` only emits an event.
        evict: With ``recover``, whether to quarantine the suspected node if a standby is available.
        trusted: With ``recover``, the key (step, origin) of the newest snapshot that may be restored.
        attributed: False if the node at fault is unknown. No node then gets a strike or is quarantined.
        number: The sequence number among the reporter's evidence.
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
    """A node's progress in pausing its workers (see ``pausing.py``).

    Attributes:
        reach: The step limit: no local worker passes this step without pausing. 0 once the workers run again.
        step: The step boundary at which all local workers have taken a snapshot and paused. None until then.
        problem: Why the workers cannot pause, or an empty string.
    """

    reach: int
    step: int | None = None
    problem: str = ""


@store_record("rep/staged/{generation}/{node_id}")
class CodeStaged(GenerationRecord):
    """Reports that a node has copied the program's files from its disk for an ``Update``.

    Attributes:
        number: The number of the request.
        changes_digest: A digest of the paths and new contents of all changed files. Empty if nothing has changed.
        changed: The files that differ from the running version. A long list is truncated.
        problem: Why the files cannot be used, such as a syntax error. Empty if they can.
        longest_start_ms: The longest time that the node's workers have needed for their first step, or 0 if unknown.
        longest_step_ms: The longest time between two later steps, including any evaluation, or 0 if unknown.
    """

    number: int
    changes_digest: str = ""
    changed: tuple[str, ...] = ()
    problem: str = ""
    longest_start_ms: int = 0
    longest_step_ms: int = 0


@store_record("rep/trial/{generation}/{node_id}")
class TrialReport(GenerationRecord):
    """A node's findings about a new code version. The lists of lines are as in ``UpdateAccepted``.

    Attributes:
        has_passed: Whether the trial's last step is safe.
        problem: Why the version must be rolled back, although no worker has failed.
        is_overdue: Whether that problem is an exceeded time limit.
    """

    has_passed: bool = False
    problem: str = ""
    is_overdue: bool = False
    applied: tuple[str, ...] = ()
    overridden: tuple[str, ...] = ()
    not_restored: tuple[str, ...] | None = None


@store_record("rep/signalled/{generation}/{node_id}")
class Signalled(GenerationRecord):
    """Reports that a local worker is deferring a signal until a snapshot is taken (see ``planner/signals.py``).

    Attributes:
        number: The sequence number of the deferred signal, starting at 1.
        name: The name of the signal.
    """

    number: int
    name: str


@store_record("ctl/delivery")
class SignalDelivery:
    """Allows workers to deliver to the program all deferred signals that were reported up to ``revision``."""

    TAG = "Delivery"

    revision: int


@store_record("reg/growth/{generation}/{number}")
class Growth:
    """A request to pause the workers and add standbys to the worker group (see ``planner/growth.py``).

    Attributes:
        number: The sequence number of the request, starting at 1.
        nodes: The standbys to add, with their future slots.
    """

    generation: int
    number: int
    nodes: tuple[ActiveNode, ...]

    def declined(self, reason: str) -> GrowthDeclined:
        return GrowthDeclined(generation=self.generation, number=self.number, reason=reason)


@store_record("reg/no-growth/{generation}/{number}")
class GrowthDeclined:
    """Declines the ``Growth`` with the same ``generation`` and ``number``."""

    generation: int
    number: int
    reason: str


RestartRequest = Rehearsal | Rollback | Growth | Update
"""A request to restart the workers although nothing has failed (``planner/restarts.py``)."""


# -- snapshots --------------------------------------------------------------------------------------------------------

register_record("rep/holdings/{node_id}", SnapshotInventory)


@store_record("reg/vault/{node_id}")
class VaultAddress(AgentRecord):
    """The address of a node's vault, for agents that do not read every ``SnapshotInventory``."""

    address: str
    port: int
    group: int | None = None


@store_record("reg/saved/{generation}/{node_id}")
class SaveResult(GenerationRecord):
    """The result of persisting the snapshot that a node was asked to write.

    Attributes:
        problem: Why the write failed. Empty on success.
    """

    TAG = "Saved"

    step: int
    origin: int
    problem: str = ""


@store_record("ctl/save-summary")
class SaveSummary:
    """The result of the final checkpoint, for the agents that read no ``SaveResult`` (see ``store_cache.py``).

    A decider writes it once every live writer has reported.

    Attributes:
        problems: The first few failed writes, each with its node.
        unfinished: The writers that are gone without a result, formatted for a message.
        has_written: Whether any writer succeeded.
    """

    problems: tuple[str, ...]
    unfinished: str
    has_written: bool


@store_record("reg/banned/{step}/{origin}")
class Banned:
    """Excludes a snapshot from all future restores, because it caused a failure or cannot be restored."""

    step: int
    origin: int
    reason: str


@store_record("reg/group-banned/{group}/{step}/{origin}")
class GroupBanned(Banned):
    """Bans a snapshot of one replica group in quorum mode. Other groups' snapshots with this key are unaffected."""

    group: int


# -- replicas ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochMember:
    """One replica group in a membership epoch.

    Attributes:
        slot: The index of the replica group.
        life: The incarnation, which is unique to one start of the group's processes.
        pulses: The heartbeat address (``host port``) of each rank.
        leaves: Whether the replica must leave the quorum at a step boundary.
    """

    slot: int
    life: str
    pulses: tuple[str, ...]
    leaves: bool = False

    def __post_init__(self) -> None:
        if not -1 <= self.slot <= MAX_SLOT:
            raise ValueError(f"a slot must be a number from 0 to {MAX_SLOT}, found {self.slot}")

    def heartbeat_address(self, rank: int) -> str:
        """Return the heartbeat address of ``rank``. The index wraps, as a dead replica may have had fewer ranks."""
        return self.pulses[rank % len(self.pulses)]


@store_record("reg/epoch")
class Epoch:
    """A membership epoch: the live replica groups, as committed by their workers (see ``lmres.quorum.epoch``).

    Attributes:
        finished: The indices of the replica groups that have completed training.
        code_version: The only code version whose workers may join. Set by the agents from the first update on.
    """

    number: int
    members: tuple[EpochMember, ...]
    finished: tuple[int, ...] = ()
    code_version: int | None = None

    def __post_init__(self) -> None:
        slots = self.slots
        if list(slots) != sorted(set(slots)):
            raise ValueError(f"epoch {self.number}: expected members with unique, ascending slots, found {slots}")

    @property
    def slots(self) -> tuple[int, ...]:
        return tuple(member.slot for member in self.members)

    @property
    def is_training_finished(self) -> bool:
        """Whether any replica has completed training, which leaves nothing to do for a joining replica."""
        return bool(self.finished)

    def index(self, incarnation: str) -> int | None:
        """Return the position of an incarnation in ``members``, or None if it is not a member."""
        return next((i for i, member in enumerate(self.members) if member.life == incarnation), None)


@store_record("reg/begun")
class TrainingStarted:
    """Set by the workers in quorum mode once training has begun.

    Until then, all replicas wait for each other and start the program together. Afterwards, a new worker must be healed
    from another replica.

    Attributes:
        groups: The replica groups that start together after a change of the code version. Empty means all groups.
        awaits_all: Whether the training replicas wait for the missing ones, because an evaluation is due.
    """

    TAG = "Begun"

    has_begun: bool
    groups: tuple[int, ...] = ()
    awaits_all: bool = False


@store_record("reg/quorum-history")
class QuorumHistory:
    """How many replicas have trained the steps of a run in quorum mode (see ``quorum_history``). Workers write it.

    Attributes:
        epoch: The membership epoch of the newest reconciliation that was recorded.
        replicas: The number of replicas in a complete quorum.
        changes: The newest changes, oldest first. Each is a step, and the number of replicas that trained after it.
        totals: The steps before the oldest change, as pairs of a number of replicas and a number of steps.
    """

    epoch: int
    replicas: int
    changes: tuple[tuple[int, int], ...] = ()
    totals: tuple[tuple[int, int], ...] = ()


@store_record("rep/stepped/{generation}/{node_id}")
class Stepped(GenerationRecord):
    """Reports, in quorum mode, that all workers of a node have the training state and have completed ``step``."""

    step: int


@store_record("reg/asked/{generation}/{group}")
class LeaveRequest:
    """Records that a replica group was asked to leave the quorum. Committed with the epoch that carries the request.

    Attributes:
        rehearsal: The reason for the rehearsal, if the group leaves only to test the resume.
    """

    generation: int
    group: int
    rehearsal: str = ""


PER_GENERATION_TYPES = tuple(
    kind for kind, pattern in KEY_PATTERNS.items() if not pattern.path.startswith("ctl/") and pattern.is_per_generation
)
"""The record types outside ``ctl`` that are pruned when their generation is old."""

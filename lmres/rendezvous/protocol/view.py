"""An agent's local, decoded copy of the store's records, with the queries that the protocol runs on them.

If a value cannot be decoded, or is stored under the wrong key, the view keeps the last readable version of the record,
if any. It still tracks the new revision, so that a compare-and-set can replace the corrupt value.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from lmres.errors import RecordError
from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.rendezvous.protocol import records
from lmres.rendezvous.protocol.abbreviated_plans import expand
from lmres.rendezvous.protocol.codec import decode, tag_of
from lmres.rendezvous.protocol.plan import ActiveNode, Cause, Plan, UpdateTrial
from lmres.rendezvous.protocol.records import KEY_PATTERNS, RECORD_TYPES, Evidence, Gone, Member, PeerLoss, RunKeys
from lmres.scout.failures import FailureClass
from lmres.store.api import Compare, StoreEntry
from lmres.system.option_names import TORCHRUN, OptionNames

T = TypeVar("T")
REPORT_PAGE_SIZE = 256
"""The number of reports that one read of the store returns at most."""
AgentRecordT = TypeVar("AgentRecordT", bound=records.AgentRecord)


@dataclass(frozen=True, slots=True)
class StoredRecord:
    """A decoded record with its store metadata.

    Attributes:
        record: The last readable version of the record, or None if no version was readable.
        revision: The revision at which the key was last modified.
        create_revision: The revision at which the key was created, or 0 for a record derived from the roster.
        decode_error: Why the latest value could not be decoded, or an empty string.
        length: The length of the latest encoded value.
    """

    record: Any
    revision: int
    create_revision: int
    decode_error: str = ""
    length: int = 0


@dataclass(slots=True)
class StoreView:
    """The records of a run that an agent has read so far.

    Attributes:
        revision: The newest store revision that was read.
        stored: The records, by key.
        decode_errors: The error for each key whose latest value could not be decoded.
        group: The replica group that this view is restricted to, or None for the whole run.
        cached_group_views: The view of each replica group, with the inputs that it was built from (see ``groups.py``).
    """

    keys: RunKeys
    revision: int = 0
    stored: dict[str, StoredRecord] = field(default_factory=dict)
    decode_errors: dict[str, str] = field(default_factory=dict)
    group: int | None = None
    cached_group_views: dict[int, tuple[object, StoreView]] = field(default_factory=dict)
    _extra_vault_members: tuple[Member, ...] = ()
    _records_by_type: dict[type, dict[str, StoredRecord]] = field(default_factory=dict)
    _newest_plan: Plan | None = None
    _live: tuple[Member, ...] | None = None
    _live_incarnations: frozenset[tuple[str, str]] = frozenset()
    """The node id and incarnation of each member in ``_live``."""
    _memo: dict[Hashable, Any] = field(default_factory=dict)

    def memoize(self, name: Hashable, compute: Callable[[], T]) -> T:
        """Return ``compute()``, cached under ``name`` until a record changes. It must depend only on the records."""
        if name not in self._memo:
            self._memo[name] = compute()
        value: T = self._memo[name]
        return value

    @property
    def version(self) -> object:
        """A token whose identity changes whenever a record changes."""
        return self.memoize("version", object)

    def apply(self, entries: Iterable[StoreEntry], revision: int) -> None:
        """Decode the entries that were read at ``revision`` and add them to the view."""
        for entry in entries:
            self._apply_one(entry)
        self.revision = max(self.revision, revision)

    def _apply_one(self, entry: StoreEntry) -> None:
        key = entry.key
        path = "/".join(key.removeprefix(self.keys.base).split("/", 2)[:2])  # area and name, such as ``ctl/plan``
        kind = RECORD_TYPES.get(path)
        if kind is None or not key.startswith(self.keys.base):
            return

        try:
            record: Any = decode(kind, entry.value)
            if not self._matches_key(record, key):
                raise RecordError(f"the {tag_of(type(record))} record stored under {key} belongs to another key")
            if isinstance(record, Plan):
                record = expand(record, self.get(Plan, record.from_generation))
            self.decode_errors.pop(key, None)
        except RecordError as error:
            record = self.stored[key].record if key in self.stored else None
            self.decode_errors[key] = str(error)

        problem = self.decode_errors.get(key, "")
        self.insert(
            kind, key, StoredRecord(record, entry.mod_revision, entry.create_revision, problem, len(entry.value))
        )

    def insert(self, kind: type, key: str, stored: StoredRecord) -> None:
        """Add or replace a decoded record, and invalidate the cached query results."""
        record = stored.record
        self.stored[key] = stored
        self._memo.clear()
        self._records_by_type.setdefault(kind, {})[key] = stored
        if kind in (Member, Gone):
            self._live = None
        if isinstance(record, Plan) and record.generation >= self.generation:
            self._newest_plan = record

    def _matches_key(self, record: object, key: str) -> bool:
        return self.keys.record_key(record) == key

    def drop(self, keys: Iterable[str]) -> None:
        """Forget records that were deleted from the store."""
        for key in [k for k in keys if k in self.stored]:
            del self.stored[key]
            for section in self._records_by_type.values():
                section.pop(key, None)
            self.decode_errors.pop(key, None)
        self._memo.clear()
        self._live = None

    # -- generic lookups ----------------------------------------------------------------------------------------------

    def get(self, kind: type[T], *parts: str | int) -> T | None:
        """Return the record of this class with these key parts, or None."""
        stored = self.stored.get(self.keys.key(kind, *parts))
        if stored is not None and isinstance(stored.record, kind):
            return stored.record
        return None

    def get_current(self, kind: type[AgentRecordT], *parts: str | int) -> AgentRecordT | None:
        """Like ``get``, but return None if the record does not belong to its node's newest incarnation."""
        record = self.get(kind, *parts)
        if record is None:
            return None
        member = self.member(record.node_id)
        if member is not None and record.incarnation == member.incarnation:
            return record
        return None

    def revision_of(self, kind: type, *parts: str | int) -> int:
        """Return the revision of the record's last change, 0 if there is none."""
        return self.mod_revision(self.keys.key(kind, *parts))

    def mod_revision(self, key: str) -> int:
        stored = self.stored.get(key)
        return stored.revision if stored is not None else 0

    def compare_unchanged(self, key: str) -> Compare:
        """Return a transaction condition that holds if ``key`` has not changed since this view read it."""
        return Compare(key=key, mod_revision=self.mod_revision(key))

    def has_record(self, record: object) -> bool:
        """Return whether the store has exactly this record, in readable form."""
        stored = self.stored.get(self.keys.record_key(record))
        return stored is not None and not stored.decode_error and stored.record == record

    def scan(self, kind: type[T], *parts: str | int) -> Iterator[tuple[StoredRecord, T]]:
        """Yield the readable records of a class whose keys begin with these parts, in key order."""
        section = self._records_by_type.get(kind, {})
        prefix = self.keys.key(kind, *parts) if parts else ""
        sorted_keys = self.memoize((kind, prefix), lambda: sorted(key for key in section if key.startswith(prefix)))
        for key in sorted_keys:
            stored = section[key]
            if isinstance(stored.record, kind):
                yield stored, stored.record

    def by_node(self, kind: type[T], generation: int) -> dict[str, T]:
        """Return a generation's records by node id. ``kind`` must be keyed by generation and node id."""
        assert KEY_PATTERNS[kind].parts == ("generation", "node_id")
        return {getattr(record, "node_id"): record for _, record in self.scan(kind, generation)}  # noqa: B009

    # -- protocol queries ---------------------------------------------------------------------------------------------

    @property
    def config(self) -> records.RunConfig | None:
        return self.get(records.RunConfig)

    @property
    def option_names(self) -> OptionNames:
        """The names for advice about this run."""
        return TORCHRUN if self.config is None else self.config.option_names

    @property
    def finished(self) -> records.Finished | None:
        return self.get(records.Finished)

    def newest_plan(self) -> Plan | None:
        return self._newest_plan

    @property
    def generation(self) -> int:
        """The newest generation, or 0 before the first plan."""
        if self._newest_plan is None:
            return 0
        return self._newest_plan.generation

    @property
    def active_generations(self) -> frozenset[int]:
        """The generations whose workers may still be running: the newest generation of each group."""
        if self._newest_plan is not None:
            group_generations = self._newest_plan.generations
        else:
            group_generations = ()
        return self.memoize("in force", lambda: frozenset(group_generations or (self.generation,)))

    @property
    def removed_generation(self) -> int:
        """The newest generation whose reports were pruned, or 0 if none. Only a few older plans are retained."""
        removed = self.get(records.RemovedKeys)
        if removed is None:
            return 0
        return max(0, min(removed.generation, self.generation - 1))

    def plans_after(self, generation: int) -> tuple[Plan, ...]:
        """Return the plans of newer generations that were not removed, oldest first."""
        newer = (plan for _, plan in self.scan(Plan) if plan.generation > generation)
        return self.memoize(("plans", generation), lambda: tuple(newer))

    def formed(self, generation: int) -> records.Formed | None:
        return self.get(records.Formed, generation)

    def member(self, node_id: str) -> Member | None:
        return self.get(Member, node_id)

    def gone(self, node_id: str) -> Gone | None:
        return self.get_current(Gone, node_id)

    def make_cause(self, node: ActiveNode | Gone, failure_class: FailureClass, detail: str, **fields: Any) -> Cause:
        """Build a ``Cause`` that blames ``node``. Extra keyword arguments are passed on to ``Cause``."""
        member = self.member(node.node_id)
        return Cause(
            failure_class=failure_class,
            node_id=node.node_id,
            incarnation=node.incarnation,
            host=member.host if member is not None else "unknown",
            detail=detail,
            **fields,
        )

    def gone_cause(self, gone: Gone) -> Cause:
        """Build the ``Cause`` for a node that was lost or left as planned."""
        failure_class: FailureClass = "drain" if gone.planned else "node_lost"
        return self.make_cause(gone, failure_class, gone.reason, step=gone.step, detect_ms=gone.quiet_ms)

    def is_live(self, node_id: str, incarnation: str) -> bool:
        self.live_members()
        return (node_id, incarnation) in self._live_incarnations

    def live_members(self) -> tuple[Member, ...]:
        """Return the members that are not gone, in order of registration."""
        if self._live is None:
            gone_ids = {gone.node_id for _, gone in self.scan(Gone) if self.gone(gone.node_id) is not None}
            registrations = [stored for stored, member in self.scan(Member) if member.node_id not in gone_ids]
            registrations.sort(key=lambda stored: stored.revision)
            self._live = tuple(stored.record for stored in registrations)
            self._live_incarnations = frozenset((member.node_id, member.incarnation) for member in self._live)
        return self._live

    def vault_members(self) -> tuple[Member, ...]:
        """Return the live members whose vaults serve this group, and whose inventories its next plan needs."""
        if self.group is None:
            return self.live_members()

        node_ids: set[str] = set()
        if self._newest_plan is not None:
            node_ids = {node.node_id for node in self._newest_plan.active}
        for _, inventory in self.scan(SnapshotInventory):
            if self.is_live(inventory.node_id, inventory.incarnation):
                node_ids.add(inventory.node_id)

        extra_members = (member for member in self._extra_vault_members if member.node_id not in node_ids)
        return (*self.live_among(sorted(node_ids)), *extra_members)

    def with_vault_members(self, members: tuple[Member, ...]) -> StoreView:
        """Return a shallow copy of this group view in which ``vault_members`` also includes ``members``."""
        return replace(self, _extra_vault_members=members, _memo={})

    def live_among(self, node_ids: Iterable[str]) -> tuple[Member, ...]:
        members = map(self.member, node_ids)
        return tuple(
            member for member in members if member is not None and self.is_live(member.node_id, member.incarnation)
        )

    def decider_order(self) -> tuple[str, ...]:
        """Return the node ids of the live members: active nodes in slot order, then standbys."""
        live = dict.fromkeys(member.node_id for member in self.live_members())
        plan = self.newest_plan()
        if plan is not None:
            active = dict.fromkeys(node.node_id for node in plan.active if node.node_id in live)
        else:
            active = {}
        standbys = (node_id for node_id in live if node_id not in active)
        return (*active, *standbys)

    def peer_losses(self) -> dict[str, dict[int, PeerLoss]]:
        """Return the open ``PeerLoss`` reports between live members, by unreachable node and then by revision."""
        return self.memoize("peer losses", self._collect_peer_losses)

    def _collect_peer_losses(self) -> dict[str, dict[int, PeerLoss]]:
        reports_by_node: dict[str, dict[int, PeerLoss]] = {}
        for stored, report in self.scan(PeerLoss):
            if report.back or stored.decode_error or report.by == report.node_id:
                continue
            if self.is_live(report.node_id, report.incarnation) and self.is_live(report.by, report.by_incarnation):
                reports_by_node.setdefault(report.node_id, {})[stored.revision] = report
        return reports_by_node

    def refusals(self) -> tuple[records.Refused, ...]:
        """Return the agents that could not join since the newest plan, and have not joined later."""
        plan_revision = self.revision_of(Plan, self.generation)
        return tuple(
            refusal
            for stored, refusal in self.scan(records.Refused)
            if stored.revision > max(plan_revision, self.revision_of(Member, refusal.node_id))
        )

    def unreadable_members(self) -> tuple[str, ...]:
        """Return the node ids whose registration could never be read. An agent may be running there."""
        section = self._records_by_type.get(Member, {})
        prefix = self.keys.key(Member)
        return tuple(key[len(prefix) :] for key in sorted(section) if section[key].record is None)

    def evidence(self, generation: int) -> tuple[Evidence, ...]:
        """Return the evidence of a generation in order of arrival."""
        entries = [stored for stored, _ in self.scan(Evidence, generation)]
        entries.sort(key=lambda stored: stored.create_revision)
        return tuple(stored.record for stored in entries)

    def failures(self, generation: int) -> list[Evidence]:
        """Return the evidence of a generation that requires a recovery."""
        return [evidence for evidence in self.evidence(generation) if evidence.reaction == "recover"]

    def has_failed(self) -> bool:
        """Return whether the newest generation has evidence that requires a recovery."""
        return bool(self.failures(self.generation))

    def preemption_notice(self, node_id: str) -> records.PreemptionNotice | None:
        return self.get_current(records.PreemptionNotice, node_id)

    def unhealthy_reason(self, node_id: str, *, is_report_only: bool = False) -> str | None:
        """Return why the node's current agent reports its host as unhealthy, or None if it does not.

        A problem on which the policy forbids acting is returned only if ``is_report_only`` asks for those.
        """
        health = self.get_current(records.HostHealth, node_id)
        if health is None or health.fit or bool(health.is_report_only) != is_report_only:
            return None
        return health.reason or "a health check failed"

    def banned_snapshots(self) -> tuple[records.Banned, ...]:
        return tuple(ban for _, ban in self.scan(records.Banned))

    @property
    def is_over(self) -> bool:
        """Whether the run has finished, or its newest plan stops it."""
        return self.finished is not None or (self._newest_plan is not None and self._newest_plan.action == "stop")

    def open_trial(self) -> UpdateTrial | None:
        """Return the newest plan's trial of a new code version, unless that version has been accepted."""
        plan = self._newest_plan
        if plan is None or plan.trial is None or self.group is not None:  # a trial concerns the whole run
            return None
        if self.get(records.UpdateAccepted, plan.generation) is not None:
            return None
        return plan.trial

    def awaited_update(self) -> records.AwaitingUpdate | None:
        """Return the record of the run's wait for ``lmres update``, or None if the run is not waiting."""
        awaited = self.get(records.AwaitingUpdate)
        if awaited is None or awaited.generation != self.generation:
            return None
        return awaited

    def stop_request(self) -> records.StopRequest | None:
        return self.get(records.StopRequest)

    def node_override(self, node_id: str) -> records.NodeOverride | None:
        return self.get(records.NodeOverride, node_id)

    def quarantine_reason(self, node_id: str) -> str | None:
        """Return why the node is quarantined or drained, or None if it is neither."""
        override = self.node_override(node_id)
        plan = self.newest_plan()
        if override is not None and override.kind == "drain":
            return f"drained by the operator: {override.reason}"
        if plan is None:
            return None

        for quarantine in plan.quarantined:
            if quarantine.node_id != node_id:
                continue
            was_readmitted = override is not None and override.generation >= quarantine.generation
            if not was_readmitted:
                return quarantine.reason
        return None

    def reserve_ids(self) -> tuple[str, ...]:
        """Return the quarantined nodes that may still take an empty slot (``Quarantined.is_reserve``)."""
        plan = self.newest_plan()
        if plan is None:
            return ()

        node_ids = []
        for quarantine in plan.quarantined:
            override = self.node_override(quarantine.node_id)
            is_overridden = override is not None and (
                override.kind == "drain" or override.generation >= quarantine.generation
            )
            if quarantine.is_reserve and not is_overridden:
                node_ids.append(quarantine.node_id)
        return tuple(node_ids)

    def usable_members(self) -> list[Member]:
        """Return the live members that are neither quarantined nor drained, in order of registration."""
        return [member for member in self.live_members() if self.quarantine_reason(member.node_id) is None]

    def standbys(self) -> tuple[Member, ...]:
        """Return the usable members that the newest plan neither uses nor dismisses."""
        plan = self.newest_plan()
        if plan is None:
            return tuple(self.usable_members())
        active = {(node.node_id, node.incarnation) for node in plan.active}
        plan_revision = self.revision_of(Plan, plan.generation)  # a dismissal does not apply to later registrations
        dismissed = {node_id for node_id in plan.dismissed if self.revision_of(Member, node_id) < plan_revision}
        return tuple(
            member
            for member in self.usable_members()
            if (member.node_id, member.incarnation) not in active and member.node_id not in dismissed
        )

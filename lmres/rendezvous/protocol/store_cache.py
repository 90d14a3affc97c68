"""An agent's access to the store: incremental reads, guarded writes, heartbeats and lease monitoring.

The same rules apply to runs of every size:

1. Every write of a registered agent is conditional on its registration. A delayed request therefore fails if another
   agent has taken the node id or if the run's records were deleted.
2. The *deciders* watch all leases and run the planner. They are the first ``NUM_DECIDERS`` members, or all members if
   the run has a plan and at most ``MAX_SMALL_RUN_AGENTS`` members. Other agents watch only the deciders' leases,
   and if they have no slot, those of the first ``NUM_DECIDERS`` standbys (see ``cut_off.py``).
3. Only deciders read the reports of all agents, in pages of ``REPORT_PAGE_SIZE``. Any other agent reads back the
   reports that it wrote and, for each plan, the inventories that its vault needs. A new decider first reads everything
   that it has missed, so that it decides on the records of a single revision.
4. Only deciders read all registrations. Before the first plan, any other agent reads just its own registration and
   those of the ``FirstDeciders``. It then loads the members from the roster (see ``roster.py``) and follows the
   changes. It reads all registrations only if the roster is unusable or if it may have to delete the run's records.
5. A *follower*, which is a registered agent that is not a decider, reads no other agent's ``PreemptionNotice`` or
   ``SaveResult``. Once the run is over, it reads only the deciders' ``Gone`` records. Every agent writes these three
   in a preemption, so the traffic would otherwise grow with the square of the number of agents.
6. The store does not report deletions, so an unregistered agent discards its view whenever records may have been
   deleted.
"""

import hashlib
from collections.abc import Generator, Iterable, Sequence
from dataclasses import dataclass, field, is_dataclass, replace
from typing import Literal, TypeVar

from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.rendezvous.protocol import records
from lmres.rendezvous.protocol.abbreviated_plans import abbreviate
from lmres.rendezvous.protocol.codec import encode, encode_compressed
from lmres.rendezvous.protocol.control_cycle import CycleInputs, StoreAttempt, StoreRequests
from lmres.rendezvous.protocol.cut_off import spared_nodes
from lmres.rendezvous.protocol.leases import LeaseTable
from lmres.rendezvous.protocol.peer_loss import loss_reason
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import (
    KEY_PATTERNS,
    MAX_SMALL_RUN_AGENTS,
    Gone,
    Member,
    PeerLoss,
    RunConfig,
    RunKeys,
)
from lmres.rendezvous.protocol.roster import NON_ROSTER_TYPES, apply_roster, usable_roster
from lmres.rendezvous.protocol.silent_hosts import short_timeout
from lmres.rendezvous.protocol.vault_commands import inventories_to_fetch
from lmres.rendezvous.protocol.view import REPORT_PAGE_SIZE, StoredRecord, StoreView
from lmres.store.api import Compare, DeletePrefix, Get, Op, Put, Range, StoreEntry, Txn, TxnResult

NUM_DECIDERS = 8
_MAX_GETS = 64
RecordT = TypeVar("RecordT")
_OWN_RECORD_TYPES = (Member, Gone, records.NodeOverride, records.HostHealth, records.VaultAddress)
_FOLLOWED_TYPES = tuple(
    kind
    for kind, pattern in KEY_PATTERNS.items()
    if pattern.path.startswith("reg/") and kind not in (records.PreemptionNotice, records.SaveResult)
)
"""The record types in ``reg`` that followers read."""
_IMMUTABLE_RECORD_TYPES = (RunConfig, Plan, records.Formed, records.Finished, records.Banned)


@dataclass(slots=True)
class StoreCache:
    """Builds an agent's store transactions and keeps its ``StoreView`` and ``LeaseTable`` up to date.

    Methods that access the store are generators that yield transactions (see ``StoreRequests``).

    Attributes:
        me: This agent's current registration.
        registered: Whether the store has this incarnation's registration, as far as the agent knows.
        needs_all_leases: Whether the agent, while unregistered, needs to know the liveness of every member.
    """

    keys: RunKeys
    me: Member
    leases: LeaseTable
    view: StoreView = field(init=False)
    registered: bool = False
    needs_all_leases: bool = False
    _heartbeat_counter: int = 0
    _cached_deciders: tuple[object, object, tuple[str, ...]] | None = None
    """The live members, the plan, and the deciders derived from both. Each cycle needs the deciders several times."""
    _inputs: CycleInputs | None = None
    """The current cycle's inputs, used to send heartbeats while paging through reports."""
    has_all_leases: bool = False
    """Whether the latest read of leases covered all nodes."""
    _leases_read: tuple[str, ...] = ()
    """The nodes that the latest read of leases covered, if ``has_all_leases`` is False."""
    _seen_deletion_markers: tuple[StoredRecord, StoredRecord | None] | None = None
    """The result of ``_deletion_markers`` when the unregistered agent last read the records from scratch."""
    _known_members: Literal["few", "roster", "all"] = "few"
    """How much of ``reg`` the view has: this agent and the first deciders, what a follower needs, or everything."""
    _followed_revision: int = 0
    """The revision up to which the records of ``_FOLLOWED_TYPES`` were read."""
    _has_unread_changes: bool = False
    """Whether ``reg`` is known to have changed after ``_followed_revision``."""
    _has_left: bool = False
    _seen_decider_revisions: object = None
    """The result of ``_decider_revisions`` when the first deciders' registrations were last read."""
    _leases_revision: int = 0
    """The revision up to which all leases were read, 0 if they must be read again."""
    _reports_revision: int = 0
    """The revision up to which all reports were read."""
    _inventories_generation: int = 0
    """The newest generation for which the inventories that the local vault needs were read."""
    _unconfirmed_writes: dict[str, int] = field(default_factory=dict)
    """Maps the key of each report whose write got no response, but may still be applied, to its generation."""

    def __post_init__(self) -> None:
        self.view = StoreView(keys=self.keys)

    # -- requests -----------------------------------------------------------------------------------------------------

    @property
    def reads_reports(self) -> bool:
        """Whether this agent reads the reports of all agents.

        After the run has ended, each decider that leaves promotes another agent. An agent that is promoted this late
        does not start reading reports.
        """
        is_needed = self._reports_revision > 0 or not self.view.is_over
        return self.registered and is_needed and self.decider_index() is not None

    @property
    def has_all_reports(self) -> bool:
        return self._reports_revision >= self.view.revision

    @property
    def knows_all_members(self) -> bool:
        """Whether the view has all members. Otherwise it has only this agent and the first deciders."""
        return self._known_members != "few"

    def _is_follower(self) -> bool:
        """Return whether the agent reads only a part of the changes in ``reg``. It does so after leaving, too."""
        if not self.knows_all_members or self.needs_all_leases:
            return False
        return self._has_left or (self.registered and self.decider_index() is None)

    def _needs_registrations(self) -> bool:
        """Return whether the next request must read the whole of ``reg``."""
        if self._known_members == "all":
            return False
        lacks_roster = not self.knows_all_members and self.view.generation > 0 and usable_roster(self.view) is None
        if lacks_roster or self.needs_all_leases:
            return True
        return self.registered and self.decider_index() is not None

    def _lacks_members(self) -> bool:
        """Return whether another transaction is required to read registrations that this agent needs."""
        if self._needs_registrations():
            return True
        if self.knows_all_members:
            return self._has_unread_changes and self._is_follower()
        if self.view.newest_plan() is not None:
            return True
        return self.registered and self._seen_decider_revisions != self._decider_revisions()

    def _first_deciders(self) -> tuple[str, ...]:
        record = self.view.get(records.FirstDeciders)
        if record is None:
            return ()
        return record.node_ids[:NUM_DECIDERS]

    def _decider_revisions(self) -> tuple[int, ...]:
        """Return a tuple of revisions that changes whenever the first deciders' registrations must be reread."""
        gone_revisions = (self.view.revision_of(Gone, node_id) for node_id in self._first_deciders())
        return self.view.revision_of(records.FirstDeciders), *gone_revisions

    def _registration_keys(self, touched: Iterable[str]) -> list[str]:
        """Return the keys in ``reg`` that an agent reads while it does not know all members.

        Args:
            touched: The keys that the same transaction writes or compares. Those in ``reg`` are read back.
        """
        keys = self.keys
        needed_keys = [keys.key(kind, self.me.node_id) for kind in _OWN_RECORD_TYPES]

        deciders_changed = self._seen_decider_revisions != self._decider_revisions()
        for node_id in self._first_deciders():
            needed_keys.append(keys.key(Gone, node_id))
            if deciders_changed:
                needed_keys.append(keys.key(Member, node_id))

        needed_keys += [key for key in touched if key.startswith(keys.reg)]
        return list(dict.fromkeys(needed_keys))

    def _follower_reads(self, touched: Iterable[str]) -> list[Op]:
        """Return a follower's reads in ``reg``, given the keys that the same transaction writes or compares."""
        keys = self.keys
        own_registration = keys.key(Member, self.me.node_id)  # every heartbeat compares it
        needed_keys = [key for key in touched if key.startswith(keys.reg) and key != own_registration]
        kinds = _FOLLOWED_TYPES if self._has_unread_changes else ()
        if self.view.is_over:
            kinds = tuple(kind for kind in kinds if kind is not Gone)
            needed_keys += [keys.key(Gone, node_id) for node_id in (self.me.node_id, *self.deciders())]
        ranges = (Range(prefix=keys.key(kind), min_mod_revision=self._followed_revision + 1) for kind in kinds)
        return [*(Get(key=key) for key in dict.fromkeys(needed_keys)), *ranges]

    def _transact(
        self,
        puts: Sequence[Op],
        compares: tuple[Compare, ...],
        *,
        gets: Iterable[str] = (),
        extra_reads: Iterable[Op] = (),
    ) -> Generator[Txn, TxnResult, tuple[TxnResult, tuple[tuple[StoreEntry, ...], ...]]]:
        """Run one transaction that also reads the latest changes into the view, whether or not it succeeds.

        Args:
            puts: The write operations, which are applied only if all conditions hold.
            compares: The conditions of the transaction.
            gets: Additional keys to read into the view.
            extra_reads: Read operations whose results are returned instead of being added to the view.

        Returns:
            The transaction's result, and the entries that each of ``extra_reads`` returned.
        """
        keys = self.keys
        next_revision = self.view.revision + 1
        reads_all_registrations = self._needs_registrations()
        reads: list[Op] = [Get(key=key) for key in gets]
        reads.append(Range(prefix=keys.ctl, min_mod_revision=next_revision))

        roster = None
        decider_revisions = self._seen_decider_revisions
        touched_keys = (op.key for op in (*puts, *compares) if isinstance(op, Put | Compare))
        is_follower = self._is_follower()
        reads_changes = not is_follower or self._has_unread_changes
        if reads_all_registrations:
            reads.append(Range(prefix=keys.reg, min_mod_revision=1))
        elif is_follower:
            reads += self._follower_reads(touched_keys)
        elif self.knows_all_members:
            reads.append(Range(prefix=keys.reg, min_mod_revision=self._followed_revision + 1))
        else:
            reads += [Get(key=key) for key in self._registration_keys(touched_keys)]
            roster = usable_roster(self.view)
            decider_revisions = self._decider_revisions()
        if roster is not None:
            reads += [Range(prefix=keys.key(kind)) for kind in NON_ROSTER_TYPES]
            reads.append(Range(prefix=keys.reg, min_mod_revision=roster.revision + 1))

        reads_report_page = self.reads_reports
        if reads_report_page:
            reads.append(
                Range(prefix=self.keys.reports, min_mod_revision=self._reports_revision + 1, limit=REPORT_PAGE_SIZE)
            )

        # A follower first asks only whether anything has changed, because the same reply may end the run.
        probes = (
            () if reads_changes else (Range(prefix=keys.reg, min_mod_revision=self._followed_revision + 1, limit=1),)
        )
        all_reads = (*reads, *extra_reads, *probes)
        result = yield Txn(compares=compares, success=(*puts, *all_reads), failure=all_reads)

        is_first_read = not self.view.stored
        for entries in result.reads[: len(reads)]:
            self.view.apply(entries, result.revision)
        # Only an agent that watches all leases would notice that many hosts are silent.
        self.leases.short_timeout = short_timeout(self.view) if self.has_all_leases else None
        self._seen_decider_revisions = decider_revisions
        self._has_unread_changes = bool(probes and result.reads[-1])
        if not self._has_unread_changes:
            self._followed_revision = result.revision
        if reads_all_registrations:
            self._known_members = "all"
        elif is_follower:
            self._known_members = "roster"
        elif roster is not None and usable_roster(self.view) is roster:
            self._known_members = "roster"
            apply_roster(self.view, roster)
        if is_first_read:
            self._seen_deletion_markers = self._deletion_markers()

        if reads_report_page:
            self._record_report_page(result.reads[len(reads) - 1], result.revision)
        return result, result.reads[len(reads) : len(all_reads) - len(probes)]

    def _record_report_page(self, page: Sequence[StoreEntry], revision: int) -> None:
        """Note how far the reports have been read, after a page that was read at ``revision``."""
        if len(page) >= REPORT_PAGE_SIZE:
            self._reports_revision = max(entry.mod_revision for entry in page)
        else:
            self._reports_revision = revision

    def catch_up(self) -> StoreRequests:
        """Read any reports, registrations and inventories that this agent's role requires and the view still lacks."""
        while self.registered and self._inputs is not None:
            if self.reads_reports and (not self.has_all_reports or self._lacks_members()):
                # Send a heartbeat with each page, because paging can take longer than the heartbeat interval.
                # A new decider must also read the leases that it has not been watching.
                heartbeat = self.heartbeat_op(self._inputs)
                lease_reads = []
                if not self.has_all_leases:
                    lease_reads.append(Range(prefix=self.keys.leases))
                _, lease_entries = yield from self._transact(
                    (heartbeat,), (self._registration_compare(),), extra_reads=lease_reads
                )
                self._heartbeat_counter += 1
                if lease_reads:
                    self._observe_leases(lease_entries, self._inputs.now_ms, has_all=True)
            elif self._lacks_members():
                yield from self._transact((), ())
            elif self._inventories_generation < self.view.generation:
                generation = self.view.generation
                if not self.has_all_reports:
                    node_ids = inventories_to_fetch(self.view, self.me)
                    yield from self.fetch([self.keys.key(SnapshotInventory, node_id) for node_id in node_ids])
                self._inventories_generation = generation
            else:
                return

    def read_registrations(self) -> StoreRequests:
        """Read every registration, unless the view has them."""
        self.needs_all_leases = True
        if self._needs_registrations():
            yield from self._transact((), ())

    def fetch(self, keys: Sequence[str]) -> StoreRequests:
        """Read the given keys into the view, in batches."""
        for start in range(0, len(keys), _MAX_GETS):
            yield from self._transact((), (), gets=keys[start : start + _MAX_GETS])

    def write(self, *puts: Op, compares: tuple[Compare, ...] = ()) -> StoreAttempt:
        """Apply ``puts`` if all ``compares`` hold, and return whether they did. The view is updated either way."""
        if self.registered:
            compares = (self._registration_compare(), *compares)

        report_keys = [put.key for put in puts if isinstance(put, Put) and put.key.startswith(self.keys.reports)]
        previously_unconfirmed = self._unconfirmed_writes
        self._unconfirmed_writes = previously_unconfirmed | dict.fromkeys(report_keys, self.view.generation)
        read_back_keys = () if self.reads_reports else report_keys
        result, _ = yield from self._transact(puts, compares, gets=read_back_keys)
        self._unconfirmed_writes = previously_unconfirmed

        yield from self.catch_up()
        return result.succeeded

    def put_op(self, record: object) -> Put:
        if isinstance(record, Plan) and self.view.config is not None and self.view.config.is_large:
            record = abbreviate(record, self.view.get(Plan, record.from_generation))
        return Put(key=self.keys.record_key(record), value=encode_compressed(record))

    def with_identity(self, record: RecordT) -> RecordT:
        """Return the report with this agent's node id and incarnation filled in, if it has fields for its writer."""
        if isinstance(record, PeerLoss):
            node_field = "by"
            incarnation_field = "by_incarnation"
        else:
            node_field = "node_id"
            incarnation_field = "incarnation"

        if not hasattr(record, node_field) or not hasattr(record, incarnation_field):
            return record
        assert is_dataclass(record) and not isinstance(record, type)
        return replace(record, **{node_field: self.me.node_id, incarnation_field: self.me.incarnation})

    def publish(self, record: object) -> StoreAttempt:
        """Write a record unless the store already has it. Return False if this agent has lost its registration."""
        if self.view.has_record(record):
            return True
        key_names_writer = not {"node_id", "reporter", "by"}.isdisjoint(KEY_PATTERNS[type(record)].parts)
        if not key_names_writer and self.view.mod_revision(self.keys.record_key(record)):
            return True  # a record that any agent may write is never replaced
        return (yield from self.write(self.put_op(record)))

    def compare_and_set(self, *changes: object, unless_changed: tuple[str, ...] = ()) -> StoreAttempt:
        """Write records atomically, provided that their keys have not changed since this agent read them.

        Args:
            *changes: The records to write.
            unless_changed: Additional keys that must be unchanged.

        Returns:
            Whether the records were written.
        """
        keys = [self.keys.record_key(record) for record in changes]
        if unless_changed:
            keys += unless_changed
            keys.append(self.keys.key(records.RemovedKeys))  # detects a key that was written and then pruned

        puts = [self.put_op(record) for record in changes]
        compares = tuple(map(self.view.compare_unchanged, keys))
        return (yield from self.write(*puts, compares=compares))

    def _registration_compare(self) -> Compare:
        return self.view.compare_unchanged(self.keys.key(Member, self.me.node_id))

    def refresh(self, inputs: CycleInputs) -> StoreRequests:
        """Send a heartbeat if the agent is registered, and read the changed records and the watched leases.

        Raises:
            StoreReset: If the store has lost its records.
            RegistrationLost: If the store no longer has this incarnation's registration.
        """
        self._inputs = inputs
        if inputs.address and inputs.address != self.me.address:
            others = tuple(other for other in self.me.other_addresses if other != inputs.address)
            self.me = replace(self.me, address=inputs.address, other_addresses=(self.me.address, *others))
        if not self.registered:
            yield from self._refresh_unregistered(inputs.now_ms)
            return

        self._seen_deletion_markers = None
        known_revision = self.view.revision
        registration = self.view.member(self.me.node_id)
        is_outdated = registration is not None and registration.address != self.me.address
        is_decider = self.decider_index() is not None
        self._unconfirmed_writes = {
            key: generation
            for key, generation in self._unconfirmed_writes.items()
            if generation >= self.view.generation - 1
        }
        result, lease_entries = yield from self._transact(
            (self.heartbeat_op(inputs),),
            (self._registration_compare(),),
            gets=sorted(self._unconfirmed_writes)[:_MAX_GETS],
            extra_reads=self._lease_reads(None if is_decider else self._followed_leases(), after=self._leases_revision),
        )
        if result.revision < known_revision:
            raise StoreReset

        is_registered = result.succeeded
        if not is_registered and self._has_unread_changes:  # a follower has yet to read what became of its registration
            yield from self._transact((), ())
        is_corrupt = self.keys.key(Member, self.me.node_id) in self.view.decode_errors
        # If the reply to an earlier rewrite was lost, the heartbeat has failed although the record is this agent's.
        if is_corrupt or (is_outdated and self.view.is_live(self.me.node_id, self.me.incarnation)):
            is_registered = yield from self.write(self.put_op(self.me), self.heartbeat_op(inputs))
        if not is_registered:
            raise RegistrationLost

        self._heartbeat_counter += 1
        self._leases_revision = result.revision if is_decider else 0
        self._observe_leases(lease_entries, inputs.now_ms, has_all=is_decider)
        yield from self.catch_up()

    def _refresh_unregistered(self, now_ms: int) -> StoreRequests:
        """Read the changes since the last join attempt, or rebuild the view if records may have been deleted."""
        reuses_view = (
            self._seen_deletion_markers is not None and self._seen_deletion_markers == self._deletion_markers()
        )
        if not reuses_view:
            self._reset_view()

        known_revision = self.view.revision
        reads_all_leases = self.needs_all_leases
        if reads_all_leases:
            lease_reads = self._lease_reads(None)
        else:
            lease_reads = self._lease_reads((self.me.node_id, *self._followed_leases()))
        config_read = Get(key=self.keys.key(RunConfig))
        result, extra_results = yield from self._transact((), (), extra_reads=(config_read, *lease_reads))
        config_entries, *lease_entries = extra_results
        self.view.apply(config_entries, result.revision)  # a store that was restarted may use the same revision again

        if not reuses_view:
            self._seen_deletion_markers = self._deletion_markers()
        elif (
            not config_entries
            or result.revision < known_revision
            or self._seen_deletion_markers != self._deletion_markers()
        ):
            self._reset_view()
            yield from self._refresh_unregistered(now_ms)
            return

        while self._lacks_members():
            yield from self._transact((), ())
        self._observe_leases(tuple(lease_entries), now_ms, has_all=reads_all_leases)

    def read_new_store(self, inputs: CycleInputs) -> StoreRequests:
        """Forget all that was read from a store that has been replaced, and read its successor."""
        self.registered = False
        self.leases = LeaseTable(interval_ms=self.leases.interval_ms, timeout_ms=self.leases.timeout_ms)
        self._unconfirmed_writes = {}
        self._reset_view()
        yield from self.refresh(inputs)
        self.registered = self.view.is_live(self.me.node_id, self.me.incarnation)

    def _deletion_markers(self) -> tuple[StoredRecord, StoredRecord | None] | None:
        """Return the stored ``RunConfig`` and ``RemovedKeys``, or None if the run has no configuration yet.

        Every deletion changes at least one of these two records.
        """
        config = self.view.stored.get(self.keys.key(RunConfig))
        if config is None:
            return None
        return (config, self.view.stored.get(self.keys.key(records.RemovedKeys)))

    def _reset_view(self) -> None:
        self.view = StoreView(keys=self.keys)
        self._reports_revision = 0
        self._inventories_generation = 0
        self._seen_deletion_markers = None
        self._known_members = "few"
        self._followed_revision = 0
        self._has_unread_changes = False
        self._has_left = False
        self._seen_decider_revisions = None
        self._leases_revision = 0

    def repair_immutable_records(self) -> StoreRequests:
        """Rewrite any immutable record whose stored value was corrupted after this agent read it."""
        for key in sorted(self.view.decode_errors):
            stored = self.view.stored[key]
            if isinstance(stored.record, _IMMUTABLE_RECORD_TYPES):
                yield from self.compare_and_set(stored.record)

    def heartbeat_op(self, inputs: CycleInputs) -> Put:
        lease = replace(inputs.lease, incarnation=self.me.incarnation, counter=self._heartbeat_counter + 1)
        return Put(key=self.keys.lease(self.me.node_id), value=encode(lease))

    def _lease_reads(self, node_ids: tuple[str, ...] | None, *, after: int = 0) -> list[Op]:
        """Build the reads for the leases of ``node_ids`` or, if None, for all leases newer than revision ``after``."""
        if node_ids is None:
            min_revision = after + 1 if after else 0
            return [Range(prefix=self.keys.leases, min_mod_revision=min_revision)]
        return [Get(key=self.keys.lease(node_id)) for node_id in node_ids]

    def has_lease_of(self, node_id: str) -> bool:
        """Return whether the latest read of leases covered this node."""
        return self.has_all_leases or node_id in self._leases_read

    def _observe_leases(self, reads: tuple[tuple[StoreEntry, ...], ...], now_ms: int, *, has_all: bool) -> None:
        self.has_all_leases = has_all
        prefix_length = len(self.keys.leases)
        entry_by_node = {entry.key[prefix_length:]: entry for entries in reads for entry in entries}
        self._leases_read = () if has_all else tuple(entry_by_node)
        self.leases.observe(entry_by_node.items(), now_ms)
        self.leases.start_tracking((member.node_id for member in self.watched_members()), now_ms)
        self.update_spared()

    def update_spared(self) -> None:
        watched = self.view.memoize("watched ids", lambda: tuple(member.node_id for member in self.watched_members()))
        claimed = () if self.registered else (self.me.node_id,)
        self.leases.spared = spared_nodes(self.view, self.leases, self.me, (*watched, *claimed))

    def declare_lost(
        self, member: Member, reason: str, quiet_ms: int | None = None, witnesses: tuple[str, ...] = ()
    ) -> StoreAttempt:
        """Permanently declare an incarnation lost by writing its ``Gone`` record.

        The write succeeds only if the following are unchanged since this agent read them: the member's lease,
        registration and ``Gone`` record, each witness's report and ``Gone`` record, and the ``SilenceTimeouts``.

        Args:
            member: The registration of the lost agent.
            reason: A human-readable explanation.
            quiet_ms: How long the member's lease has been unchanged.
            witnesses: The nodes whose ``PeerLoss`` reports support the declaration.

        Returns:
            Whether the record was written.
        """
        last_seen = self.leases.last_seen(member.node_id)
        gone = Gone(
            node_id=member.node_id,
            incarnation=member.incarnation,
            how="lost",
            reason=reason,
            by=self.me.node_id,
            quiet_ms=quiet_ms,
            step=last_seen.lease.step,
            witnesses=witnesses,
        )

        lease_unchanged = Compare(key=self.keys.lease(member.node_id), mod_revision=last_seen.revision)
        keys = [self.keys.key(kind, member.node_id) for kind in (Member, Gone)]
        keys += [self.keys.key(PeerLoss, member.node_id, witness) for witness in witnesses]
        keys += [self.keys.key(Gone, witness) for witness in witnesses]
        keys.append(self.keys.key(records.SilenceTimeouts))
        compares = (lease_unchanged, *map(self.view.compare_unchanged, keys))

        committed = yield from self.write(self.put_op(gone), compares=compares)
        if committed:
            self.leases.forget(member.node_id)
            self._leases_revision = 0
        return committed

    def deregister(self, how: Literal["left", "refused"], reason: str, *, planned: bool) -> StoreRequests:
        """Write the ``Gone`` record of this agent's own incarnation."""
        gone = Gone(node_id="", incarnation="", how=how, reason=reason, by=self.me.node_id, planned=planned)
        yield from self.compare_and_set(self.with_identity(gone))
        self.registered = False
        self._has_left = how == "left"

    def may_be_last(self) -> StoreAttempt:
        """Return whether all members that this agent knows are gone, after it has deregistered.

        A follower has not read who left after the end of the run. It looks members up, in doubling batches, until it
        finds one that is still there. The order is its own, so that all agents together need O(N log N) lookups.
        """
        if self._known_members != "roster":
            return not self.deciders()

        unchecked = [member.node_id for member in self.view.live_members()]
        unchecked.sort(key=lambda node_id: hashlib.sha256(f"{self.me.incarnation}/{node_id}".encode()).digest())
        batch_size = 1
        while unchecked:
            batch = unchecked[:batch_size]
            unchecked = unchecked[batch_size:]
            yield from self.fetch([self.keys.key(Gone, node_id) for node_id in batch])
            if self.view.live_among(batch):
                return False
            batch_size *= 2
        return True

    def delete_run(self) -> StoreRequests:
        """Delete the run's records, unless an agent has registered since they were read."""
        compares = (self.view.compare_unchanged(self.keys.key(records.RegistrationFence)),)
        yield Txn(compares=compares, success=(DeletePrefix(prefix=self.keys.base),))
        self._reset_view()

    # -- deciders -----------------------------------------------------------------------------------------------------

    def deciders(self) -> tuple[str, ...]:
        """Return the node ids of the deciders: active nodes in slot order, then standbys."""
        if not self.knows_all_members:
            return tuple(member.node_id for member in self.view.live_among(self._first_deciders()))

        members = self.view.live_members()
        plan = self.view.newest_plan()
        if self._cached_deciders is not None:
            cached_members, cached_plan, cached_deciders = self._cached_deciders
            if cached_members is members and cached_plan is plan:
                return cached_deciders

        deciders = self.view.decider_order()
        if plan is None or len(deciders) > MAX_SMALL_RUN_AGENTS:
            deciders = deciders[:NUM_DECIDERS]
        self._cached_deciders = (members, plan, deciders)
        return deciders

    def publish_first_deciders(self) -> StoreRequests:
        """Keep ``FirstDeciders`` up to date until the first plan.

        If none of the listed deciders is alive, this agent nominates itself. Only one agent wins that compare-and-set,
        and only the winner reads all registrations to determine the actual deciders.
        """
        while self.registered and not self.view.generation:
            deciders = self.deciders()
            if deciders and not self.knows_all_members:
                return

            record = records.FirstDeciders(node_ids=deciders or (self.me.node_id,))
            if self.view.has_record(record):
                return
            committed = yield from self.compare_and_set(record)
            if not committed:
                return

    def peers(self) -> tuple[Member, ...]:
        """Return the live members that know each other: the deciders before the first plan, and all members after."""
        if self.view.generation:
            return self.view.live_members()
        return self.view.memoize("peers", lambda: self.view.live_among(self.deciders()))

    def decider_index(self) -> int | None:
        """Return this agent's position among the deciders, or None if it is not a decider."""
        deciders = self.deciders()
        if self.me.node_id in deciders:
            return deciders.index(self.me.node_id)
        return None

    def watched_members(self) -> tuple[Member, ...]:
        """Return the other members whose leases this agent watches."""
        return self.view.memoize("watched", self._compute_watched_members)

    def _compute_watched_members(self) -> tuple[Member, ...]:
        others = (member for member in self.view.live_members() if member.node_id != self.me.node_id)
        if self.decider_index() is not None:
            return tuple(others)
        followed = set(self._followed_leases())
        return tuple(member for member in others if member.node_id in followed)

    def _followed_leases(self) -> tuple[str, ...]:
        """Return the nodes whose leases this agent reads if it is not a decider."""
        return self.view.memoize(("followed", self.me.incarnation, self._known_members), self._compute_followed_leases)

    def _compute_followed_leases(self) -> tuple[str, ...]:
        plan = self.view.newest_plan()
        if plan is None or self.view.is_over or plan.slot_of(self.me.node_id, self.me.incarnation) is not None:
            return self.deciders()
        active = {node.node_id for node in plan.active}
        standbys = [member.node_id for member in self.view.live_members() if member.node_id not in active]
        return tuple(dict.fromkeys((*self.deciders(), *standbys[:NUM_DECIDERS])))

    def declare_silent_lost(self, member: Member, now_ms: int, witnesses: tuple[str, ...] = ()) -> StoreAttempt:
        """Declare a member lost because its lease has expired, or is late after its connections have closed."""
        quiet_ms = self.leases.silence_ms(member.node_id, now_ms)
        return (yield from self.declare_lost(member, loss_reason(quiet_ms, witnesses), quiet_ms, witnesses))


class StoreReset(Exception):
    """The store's revision is lower than before, so it has lost its records."""


class RegistrationLost(Exception):
    """The agent's registration is gone, or another incarnation has replaced it."""

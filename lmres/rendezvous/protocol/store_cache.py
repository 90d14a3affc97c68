"""An agent's access to the store: what it has read, what it writes, and whose leases it watches.

The cache owns the view and the leases. It makes all requests: read the changes, write if nothing relevant has changed,
send a heartbeat, declare a member lost. The rules are the same for a run of any size:

1. Every write of a registered agent compares its registration. So a late request fails if another agent has taken the
   node id, or if the records were deleted.
2. The *deciders* watch all leases and decide. They are the first ``DECIDERS`` members, or all of a run that has a plan
   and at most ``FEW_AGENTS`` members. The other agents watch only the deciders.
3. Only deciders read the reports of all agents, ``PAGE`` of them in one request. Any other agent reads back its own
   reports, and with each plan the ``Holdings`` that its vault needs. An agent that becomes a decider first reads all
   that it has missed, so it decides on the records of one revision.
4. Only deciders read all registrations. Until the first plan, any other agent reads its own and those in
   ``FirstDeciders``. Then it takes the members from the roster (``roster.py``), and follows the changes. It reads all
   registrations only if it can not use the roster, or may delete the records.
5. The store does not report deletions. So an agent that is not registered keeps what it has read only as long as
   nothing can have been deleted.
"""

from collections.abc import Generator, Iterable, Sequence
from dataclasses import dataclass, field, is_dataclass, replace
from typing import Literal, TypeVar

from lmres.gemini.protocol.inventory import Holdings
from lmres.rendezvous.protocol import records
from lmres.rendezvous.protocol.codec import encode, packed
from lmres.rendezvous.protocol.leases import LeaseTable
from lmres.rendezvous.protocol.peer_loss import loss_reason
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import FEW_AGENTS, PLACES, Gone, Keys, Member, PeerLoss, RunConfig
from lmres.rendezvous.protocol.roster import OTHER_KINDS, add_members, usable_roster
from lmres.rendezvous.protocol.rounds import Asked, Inputs, Requests
from lmres.rendezvous.protocol.vault_orders import nodes_needed
from lmres.rendezvous.protocol.view import Stored, View
from lmres.store.api import Compare, DeletePrefix, Get, Op, Put, Range, StoreEntry, Txn, TxnResult

DECIDERS = 8
PAGE = 256
_MAX_GETS = 64
Record = TypeVar("Record")
_OWN = (Member, Gone, records.Hold, records.HostHealth, records.VaultAddress)
_LASTING = (RunConfig, Plan, records.Formed, records.Finished, records.Banned)


@dataclass(slots=True)
class StoreCache:
    """``registered``: as far as this agent knows, the store has the registration of its incarnation.

    ``wants_all_leases``: it is not registered, and must know of every member whether it is alive.
    """

    keys: Keys
    me: Member
    leases: LeaseTable
    view: View = field(init=False)
    registered: bool = False
    wants_all_leases: bool = False
    _counter: int = 0
    _order: tuple[object, object, tuple[str, ...]] | None = None
    """The deciders, with the records that they follow from. Kept because a round needs them several times."""
    _inputs: Inputs | None = None
    """Those of this round, for heartbeats between two pages."""
    has_all_leases: bool = False
    """The last read of leases had all of them."""
    _leases_read: tuple[str, ...] = ()
    """Otherwise it had those of these nodes."""
    _basis: tuple[Stored, Stored | None] | None = None
    """``_deletion_marks`` when this agent, not yet registered, read all records."""
    _members: Literal["few", "roster", "all"] = "few"
    """What the view has of the registrations."""
    _looked_up: object = None
    """``_decider_marks`` when the registrations of the first deciders were read."""
    _leases_revision: int = 0
    """The revision up to which all leases were read, 0 if they must be read again."""
    _reports_read: int = 0
    """The revision up to which all reports were read."""
    _fetched: int = 0
    """The newest generation for whose plan the needed ``Holdings`` were read."""
    _unsure: dict[str, int] = field(default_factory=dict)
    """The keys of own reports whose write got no answer and may still arrive, each with its generation."""

    def __post_init__(self) -> None:
        self.view = View(keys=self.keys)

    # -- requests -----------------------------------------------------------------------------------------------------

    @property
    def reads_reports(self) -> bool:
        """Whether this agent reads the reports of all others.

        When the run is over, each agent that leaves makes another one a decider. That one does not begin to read.
        """
        is_needed = self._reports_read > 0 or not self.view.is_over
        return self.registered and is_needed and self.decider_index() is not None

    @property
    def has_all_reports(self) -> bool:
        return self._reports_read >= self.view.revision

    @property
    def knows_members(self) -> bool:
        """Whether the view has all members. Otherwise it has only this agent and the first deciders."""
        return self._members != "few"

    def _needs_registrations(self) -> bool:
        """Return whether the next request must read the whole of ``reg``."""
        if self._members == "all":
            return False
        lacks_roster = not self.knows_members and self.view.generation > 0 and usable_roster(self.view) is None
        if lacks_roster or self.wants_all_leases:
            return True
        return self.registered and self.decider_index() is not None

    def _lacks_members(self) -> bool:
        """Return whether the next request brings registrations that this agent needs."""
        if self._needs_registrations():
            return True
        if self.knows_members:
            return False
        if self.view.newest_plan() is not None:
            return True
        return self.registered and self._looked_up != self._decider_marks()

    def _first_deciders(self) -> tuple[str, ...]:
        record = self.view.get(records.FirstDeciders)
        if record is None:
            return ()
        return record.node_ids[:DECIDERS]

    def _decider_marks(self) -> tuple[int, ...]:
        """Return revisions of which one changes if a first decider has another registration."""
        gone_revisions = (self.view.revision_of(Gone, node_id) for node_id in self._first_deciders())
        return self.view.revision_of(records.FirstDeciders), *gone_revisions

    def _single_keys(self, touched: Iterable[str]) -> list[str]:
        """Return what an agent that does not know all members reads of ``reg``. ``touched``: by the same request."""
        keys = self.keys
        needed_keys = [keys.of(kind, self.me.node_id) for kind in _OWN]

        deciders_changed = self._looked_up != self._decider_marks()
        for node_id in self._first_deciders():
            needed_keys.append(keys.of(Gone, node_id))
            if deciders_changed:
                needed_keys.append(keys.of(Member, node_id))

        needed_keys += [key for key in touched if key.startswith(keys.reg)]
        return list(dict.fromkeys(needed_keys))

    def _ask(
        self, puts: Sequence[Op], compares: tuple[Compare, ...], *, gets: Iterable[str] = (), more: Iterable[Op] = ()
    ) -> Generator[Txn, TxnResult, tuple[TxnResult, tuple[tuple[StoreEntry, ...], ...]]]:
        """Make one request that also reads ``gets`` and the changes into the view. Also return what ``more`` read."""
        keys = self.keys
        next_revision = self.view.revision + 1
        reads_all_registrations = self._needs_registrations()
        reads: list[Op] = [Get(key=key) for key in gets]
        reads.append(Range(prefix=keys.ctl, min_mod_revision=next_revision))

        roster = None
        decider_revisions = self._looked_up
        if reads_all_registrations:
            reads.append(Range(prefix=keys.reg, min_mod_revision=1))
        elif self.knows_members:
            reads.append(Range(prefix=keys.reg, min_mod_revision=next_revision))
        else:
            touched_keys = (op.key for op in (*puts, *compares) if isinstance(op, Put | Compare))
            reads += [Get(key=key) for key in self._single_keys(touched_keys)]
            roster = usable_roster(self.view)
            decider_revisions = self._decider_marks()
        if roster is not None:
            reads += [Range(prefix=keys.of(kind)) for kind in OTHER_KINDS]
            reads.append(Range(prefix=keys.reg, min_mod_revision=roster.revision + 1))

        reads_report_page = self.reads_reports
        if reads_report_page:
            reads.append(Range(prefix=self.keys.reports, min_mod_revision=self._reports_read + 1, limit=PAGE))

        all_reads = (*reads, *more)
        result = yield Txn(compares=compares, success=(*puts, *all_reads), failure=all_reads)

        is_first_read = not self.view.stored
        for entries in result.reads[: len(reads)]:
            self.view.apply(entries, result.revision)
        self._looked_up = decider_revisions
        if reads_all_registrations:
            self._members = "all"
        elif roster is not None and usable_roster(self.view) is roster:
            self._members = "roster"
            add_members(self.view, roster)
        if is_first_read:
            self._basis = self._deletion_marks()

        if reads_report_page:
            page = result.reads[len(reads) - 1]
            if len(page) >= PAGE:
                self._reports_read = max(entry.mod_revision for entry in page)
            else:
                self._reports_read = result.revision
        return result, result.reads[len(reads) :]

    def catch_up(self) -> Requests:
        """Read what the agent's part in the run needs and the last request has not brought."""
        while self.registered and self._inputs is not None:
            if self.reads_reports and (not self.has_all_reports or self._lacks_members()):
                # A new decider has not followed the leases either. Many pages take longer than a heartbeat.
                heartbeat = self.beat(self._inputs)
                lease_reads = []
                if not self.has_all_leases:
                    lease_reads.append(Range(prefix=self.keys.leases))
                _, lease_entries = yield from self._ask((heartbeat,), (self._registration(),), more=lease_reads)
                self._counter += 1
                if lease_reads:
                    self._observe(lease_entries, self._inputs.now_ms, has_all=True)
            elif self._lacks_members():
                yield from self._ask((), ())
            elif self._fetched < self.view.generation:
                generation = self.view.generation
                if not self.has_all_reports:
                    node_ids = nodes_needed(self.view, self.me)
                    yield from self.fetch([self.keys.of(Holdings, node_id) for node_id in node_ids])
                self._fetched = generation
            else:
                return

    def read_registrations(self) -> Requests:
        """Read every registration, unless the view has them."""
        self.wants_all_leases = True
        if self._needs_registrations():
            yield from self._ask((), ())

    def fetch(self, keys: Sequence[str]) -> Requests:
        """Read these reports of other agents."""
        for start in range(0, len(keys), _MAX_GETS):
            yield from self._ask((), (), gets=keys[start : start + _MAX_GETS])

    def write(self, *puts: Op, compares: tuple[Compare, ...] = ()) -> Asked:
        """Write if the compares hold, and read the changes in any case. Return whether the write was done."""
        if self.registered:
            compares = (self._registration(), *compares)

        report_keys = [put.key for put in puts if isinstance(put, Put) and put.key.startswith(self.keys.reports)]
        previously_unconfirmed = self._unsure
        self._unsure = previously_unconfirmed | dict.fromkeys(report_keys, self.view.generation)
        read_back_keys = () if self.reads_reports else report_keys
        result, _ = yield from self._ask(puts, compares, gets=read_back_keys)
        self._unsure = previously_unconfirmed

        yield from self.catch_up()
        return result.succeeded

    def put(self, record: object) -> Put:
        return Put(key=self.keys.of_record(record), value=packed(record))

    def signed(self, record: Record) -> Record:
        """Return a fact of this host with the agent's node id and current incarnation, if it names its writer."""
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

    def publish(self, record: object) -> Asked:
        """Write a record unless the store already has it. Return False if this agent may not write any more."""
        if self.view.holds(record):
            return True
        key_names_writer = not {"node_id", "reporter", "by"}.isdisjoint(PLACES[type(record)].parts)
        if not key_names_writer and self.view.mod_revision(self.keys.of_record(record)):
            return True  # a record that any agent may write is never replaced
        return (yield from self.write(self.put(record)))

    def compare_and_set(self, *changes: object, unless_changed: tuple[str, ...] = ()) -> Asked:
        """Write these records together, unless one of their keys or of ``unless_changed`` was written since this agent
        read it. Return whether that was done."""
        keys = [self.keys.of_record(record) for record in changes]
        if unless_changed:
            keys += unless_changed
            keys.append(self.keys.of(records.Removed))  # or they were written and removed

        puts = [self.put(record) for record in changes]
        compares = tuple(map(self.view.unchanged, keys))
        return (yield from self.write(*puts, compares=compares))

    def _registration(self) -> Compare:
        return self.view.unchanged(self.keys.of(Member, self.me.node_id))

    def refresh(self, inputs: Inputs) -> Requests:
        """Send a heartbeat, read the changes and check the leases.

        Raises StoreReset if the store has lost its records, Displaced if it no longer has the registration of this
        incarnation.
        """
        self._inputs = inputs
        if not self.registered:
            yield from self._read_to_join(inputs.now_ms)
            return

        self._basis = None
        known_revision = self.view.revision
        is_decider = self.decider_index() is not None
        self._unsure = {
            key: generation for key, generation in self._unsure.items() if generation >= self.view.generation - 1
        }
        result, lease_entries = yield from self._ask(
            (self.beat(inputs),),
            (self._registration(),),
            gets=sorted(self._unsure)[:_MAX_GETS],
            more=self._lease_reads(None if is_decider else self.deciders(), after=self._leases_revision),
        )
        if result.revision < known_revision:
            raise StoreReset

        is_registered = result.succeeded
        if self.keys.of(Member, self.me.node_id) in self.view.problems:  # its text is damaged, so it is written again
            is_registered = yield from self.write(self.put(self.me), self.beat(inputs))
        if not is_registered:
            raise Displaced

        self._counter += 1
        self._leases_revision = result.revision if is_decider else 0
        self._observe(lease_entries, inputs.now_ms, has_all=is_decider)
        yield from self.catch_up()

    def _read_to_join(self, now_ms: int) -> Requests:
        """Read the changes since the last try. Read all records if some may have been deleted since."""
        reuses_view = self._basis is not None and self._basis == self._deletion_marks()
        if not reuses_view:
            self._forget()

        known_revision = self.view.revision
        reads_all_leases = self.wants_all_leases
        if reads_all_leases:
            lease_reads = self._lease_reads(None)
        else:
            lease_reads = self._lease_reads((self.me.node_id, *self.deciders()))
        config_read = Get(key=self.keys.of(RunConfig))
        result, extra_results = yield from self._ask((), (), more=(config_read, *lease_reads))
        config_entries, *lease_entries = extra_results
        self.view.apply(config_entries, result.revision)  # a store that was restarted may use the same revision again

        if not reuses_view:
            self._basis = self._deletion_marks()
        elif not config_entries or result.revision < known_revision or self._basis != self._deletion_marks():
            self._forget()
            yield from self._read_to_join(now_ms)
            return

        while self._lacks_members():
            yield from self._ask((), ())
        self._observe(tuple(lease_entries), now_ms, has_all=reads_all_leases)

    def _deletion_marks(self) -> tuple[Stored, Stored | None] | None:
        """Return the records of which one changes with each deletion. None before the run has begun."""
        config = self.view.stored.get(self.keys.of(RunConfig))
        if config is None:
            return None
        return (config, self.view.stored.get(self.keys.of(records.Removed)))

    def _forget(self) -> None:
        self.view = View(keys=self.keys)
        self._reports_read = 0
        self._fetched = 0
        self._basis = None
        self._members = "few"
        self._looked_up = None
        self._leases_revision = 0

    def restore_lasting(self) -> Requests:
        """Repair records that never change, if their text was damaged after this agent had read them."""
        for key in sorted(self.view.problems):
            stored = self.view.stored[key]
            if isinstance(stored.record, _LASTING):
                yield from self.compare_and_set(stored.record)

    def beat(self, inputs: Inputs) -> Put:
        lease = replace(inputs.lease, incarnation=self.me.incarnation, counter=self._counter + 1)
        return Put(key=self.keys.lease(self.me.node_id), value=encode(lease))

    def _lease_reads(self, node_ids: tuple[str, ...] | None, *, after: int = 0) -> list[Op]:
        """Return the reads of these nodes' leases. None stands for all that have changed ``after`` this revision."""
        if node_ids is None:
            min_revision = after + 1 if after else 0
            return [Range(prefix=self.keys.leases, min_mod_revision=min_revision)]
        return [Get(key=self.keys.lease(node_id)) for node_id in node_ids]

    def has_lease_of(self, node_id: str) -> bool:
        """Return whether the last read of leases had that of this node."""
        return self.has_all_leases or node_id in self._leases_read

    def _observe(self, reads: tuple[tuple[StoreEntry, ...], ...], now_ms: int, *, has_all: bool) -> None:
        self.has_all_leases = has_all
        prefix_length = len(self.keys.leases)
        entry_by_node = {entry.key[prefix_length:]: entry for entries in reads for entry in entries}
        self._leases_read = () if has_all else tuple(entry_by_node)
        self.leases.observe(entry_by_node.items(), now_ms)
        self.leases.expect((member.node_id for member in self.watched()), now_ms)

    def give_up(
        self, member: Member, reason: str, quiet_ms: int | None = None, witnesses: tuple[str, ...] = ()
    ) -> Asked:
        """Declare an incarnation lost, which is final. Return whether that was done.

        It is done only if nothing has changed since this agent read the lease, the registration and the ``Gone`` record
        of the member, the reports of its witnesses, and their ``Gone`` records.
        """
        last_seen = self.leases.seen(member.node_id)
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
        keys = [self.keys.of(kind, member.node_id) for kind in (Member, Gone)]
        keys += [self.keys.of(PeerLoss, member.node_id, witness) for witness in witnesses]
        keys += [self.keys.of(Gone, witness) for witness in witnesses]
        compares = (lease_unchanged, *map(self.view.unchanged, keys))

        committed = yield from self.write(self.put(gone), compares=compares)
        if committed:
            self.leases.forget(member.node_id)
            self._leases_revision = 0
        return committed

    def resign(self, how: Literal["left", "refused"], reason: str, *, planned: bool) -> Requests:
        """Write the ``Gone`` record of this agent's own incarnation."""
        gone = Gone(node_id="", incarnation="", how=how, reason=reason, by=self.me.node_id, planned=planned)
        yield from self.compare_and_set(self.signed(gone))
        self.registered = False

    def clear(self) -> Requests:
        """Delete the run's records, unless an agent has registered since they were read."""
        compares = (self.view.unchanged(self.keys.of(records.RegistrationFence)),)
        yield Txn(compares=compares, success=(DeletePrefix(prefix=self.keys.base),))
        self._forget()

    # -- deciders -----------------------------------------------------------------------------------------------------

    def deciders(self) -> tuple[str, ...]:
        """Return the node ids of the deciders: active nodes in slot order, then standbys."""
        if not self.knows_members:
            return tuple(member.node_id for member in self.view.live_among(self._first_deciders()))

        members = self.view.live_members()
        plan = self.view.newest_plan()
        if self._order is not None:
            cached_members, cached_plan, cached_deciders = self._order
            if cached_members is members and cached_plan is plan:
                return cached_deciders

        deciders = self.view.deciding_order()
        if plan is None or len(deciders) > FEW_AGENTS:
            deciders = deciders[:DECIDERS]
        self._order = (members, plan, deciders)
        return deciders

    def name_deciders(self) -> Requests:
        """Keep ``FirstDeciders`` up to date. If none of them lives, this agent names itself. One such write wins, and
        only the winner reads all registrations to find the true deciders."""
        while self.registered and not self.view.generation:
            deciders = self.deciders()
            if deciders and not self.knows_members:
                return

            record = records.FirstDeciders(node_ids=deciders or (self.me.node_id,))
            if self.view.holds(record):
                return
            committed = yield from self.compare_and_set(record)
            if not committed:
                return

    def peers(self) -> tuple[Member, ...]:
        """Return the live members that know of each other: all, or the deciders before the first plan."""
        if self.view.generation:
            return self.view.live_members()
        return self.view.derived("peers", lambda: self.view.live_among(self.deciders()))

    def decider_index(self) -> int | None:
        deciders = self.deciders()
        if self.me.node_id in deciders:
            return deciders.index(self.me.node_id)
        return None

    def watched(self) -> tuple[Member, ...]:
        """Return the other members whose leases this agent watches."""
        return self.view.derived("watched", self._watched)

    def _watched(self) -> tuple[Member, ...]:
        deciders = set(self.deciders())
        others = (member for member in self.view.live_members() if member.node_id != self.me.node_id)
        if self.me.node_id in deciders:
            return tuple(others)
        return tuple(member for member in others if member.node_id in deciders)

    def give_up_silent(self, member: Member, now_ms: int, witnesses: tuple[str, ...] = ()) -> Asked:
        """Declare a member lost because its lease has expired, or is late after its connections have closed."""
        quiet_ms = self.leases.quiet_ms(member.node_id, now_ms)
        return (yield from self.give_up(member, loss_reason(quiet_ms, witnesses), quiet_ms, witnesses))


class StoreReset(Exception):
    """The store's revision is lower than before, so it has lost its records."""


class Displaced(Exception):
    """The agent's registration is gone, or another incarnation has replaced it."""

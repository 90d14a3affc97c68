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
        return lacks_roster or self.wants_all_leases or (self.registered and self.decider_index() is not None)

    def _lacks_members(self) -> bool:
        """Return whether the next request brings registrations that this agent needs."""
        if self.knows_members or self._needs_registrations():
            return self._needs_registrations()
        return self.view.newest_plan() is not None or (self.registered and self._looked_up != self._decider_marks())

    def _first_deciders(self) -> tuple[str, ...]:
        named = self.view.get(records.FirstDeciders)
        if named is None:
            return ()
        return named.node_ids[:DECIDERS]

    def _decider_marks(self) -> tuple[int, ...]:
        """Return revisions of which one changes if a first decider has another registration."""
        gone = (self.view.revision_of(Gone, node_id) for node_id in self._first_deciders())
        return self.view.revision_of(records.FirstDeciders), *gone

    def _single_keys(self, touched: Iterable[str]) -> list[str]:
        """Return what an agent that does not know all members reads of ``reg``. ``touched``: by the same request."""
        keys = self.keys
        named = self._first_deciders()
        found = [keys.of(kind, self.me.node_id) for kind in _OWN]
        kinds = (Gone,) if self._looked_up == self._decider_marks() else (Gone, Member)
        found += [keys.of(kind, node_id) for node_id in named for kind in kinds]
        return list(dict.fromkeys((*found, *(key for key in touched if key.startswith(keys.reg)))))

    def _ask(
        self, puts: Sequence[Op], compares: tuple[Compare, ...], *, gets: Iterable[str] = (), more: Iterable[Op] = ()
    ) -> Generator[Txn, TxnResult, tuple[TxnResult, tuple[tuple[StoreEntry, ...], ...]]]:
        """Make one request that also reads ``gets`` and the changes into the view. Also return what ``more`` read."""
        keys = self.keys
        first = self.view.revision + 1
        reads_all = self._needs_registrations()
        reads: list[Op] = [*(Get(key=key) for key in gets), Range(prefix=keys.ctl, min_mod_revision=first)]
        roster = None
        marks = self._looked_up
        if reads_all or self.knows_members:
            reads.append(Range(prefix=keys.reg, min_mod_revision=1 if reads_all else first))
        else:
            touched = (each.key for each in (*puts, *compares) if isinstance(each, Put | Compare))
            reads += [Get(key=key) for key in self._single_keys(touched)]
            roster = usable_roster(self.view)
            marks = self._decider_marks()
        if roster is not None:
            reads += [Range(prefix=keys.of(kind)) for kind in OTHER_KINDS]
            reads.append(Range(prefix=keys.reg, min_mod_revision=roster.revision + 1))
        has_page = self.reads_reports
        if has_page:
            reads.append(Range(prefix=self.keys.reports, min_mod_revision=self._reports_read + 1, limit=PAGE))
        every = (*reads, *more)
        result = yield Txn(compares=compares, success=(*puts, *every), failure=every)
        is_first = not self.view.stored
        for entries in result.reads[: len(reads)]:
            self.view.apply(entries, result.revision)
        self._looked_up = marks
        if reads_all:
            self._members = "all"
        elif roster is not None and usable_roster(self.view) is roster:
            self._members = "roster"
            add_members(self.view, roster)
        if is_first:
            self._basis = self._deletion_marks()
        if has_page:
            page = result.reads[len(reads) - 1]
            self._reports_read = max(e.mod_revision for e in page) if len(page) >= PAGE else result.revision
        return result, result.reads[len(reads) :]

    def catch_up(self) -> Requests:
        """Read what the agent's part in the run needs and the last request has not brought."""
        while self.registered and self._inputs is not None:
            if self.reads_reports and (not self.has_all_reports or self._lacks_members()):
                # A new decider has not followed the leases either. Many pages take longer than a heartbeat.
                beat = (self.beat(self._inputs),)
                leases = (Range(prefix=self.keys.leases),)
                more = leases if not self.has_all_leases else ()
                _, read = yield from self._ask(beat, (self._registration(),), more=more)
                self._counter += 1
                if more:
                    self._observe(read, self._inputs.now_ms, has_all=True)
            elif self._lacks_members():
                yield from self._ask((), ())
            elif self._fetched < self.view.generation:
                generation = self.view.generation
                nodes = () if self.has_all_reports else nodes_needed(self.view, self.me)
                yield from self.fetch([self.keys.of(Holdings, node_id) for node_id in nodes])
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
        for at in range(0, len(keys), _MAX_GETS):
            yield from self._ask((), (), gets=keys[at : at + _MAX_GETS])

    def write(self, *puts: Op, compares: tuple[Compare, ...] = ()) -> Asked:
        """Write if the compares hold, and read the changes in any case. Return whether the write was done."""
        if self.registered:
            compares = (self._registration(), *compares)
        own = [put.key for put in puts if isinstance(put, Put) and put.key.startswith(self.keys.reports)]
        before, self._unsure = self._unsure, self._unsure | dict.fromkeys(own, self.view.generation)
        result, _ = yield from self._ask(puts, compares, gets=() if self.reads_reports else own)
        self._unsure = before
        yield from self.catch_up()
        return result.succeeded

    def put(self, record: object) -> Put:
        return Put(key=self.keys.of_record(record), value=packed(record))

    def signed(self, record: Record) -> Record:
        """Return a fact of this host with the agent's node id and current incarnation, if it names its writer."""
        node_id, incarnation = ("by", "by_incarnation") if isinstance(record, PeerLoss) else ("node_id", "incarnation")
        if not hasattr(record, node_id) or not hasattr(record, incarnation):
            return record
        assert is_dataclass(record) and not isinstance(record, type)
        return replace(record, **{node_id: self.me.node_id, incarnation: self.me.incarnation})

    def publish(self, record: object) -> Asked:
        """Write a record unless the store already has it. Return False if this agent may not write any more."""
        is_shared = not {"node_id", "reporter", "by"} & set(PLACES[type(record)].parts)  # its key names no writer
        if self.view.holds(record) or (is_shared and self.view.mod_revision(self.keys.of_record(record))):
            return True  # a record that any agent may write is never replaced
        return (yield from self.write(self.put(record)))

    def compare_and_set(self, *changes: object, unless_changed: tuple[str, ...] = ()) -> Asked:
        """Write these records together, unless one of their keys or of ``unless_changed`` was written since this agent
        read it. Return whether that was done."""
        removed = (self.keys.of(records.Removed),) if unless_changed else ()  # or they were written and removed
        keys = (*map(self.keys.of_record, changes), *unless_changed, *removed)
        return (yield from self.write(*map(self.put, changes), compares=tuple(map(self.view.unchanged, keys))))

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
        known = self.view.revision
        has_all = self.decider_index() is not None
        self._unsure = {key: when for key, when in self._unsure.items() if when >= self.view.generation - 1}
        result, leases = yield from self._ask(
            (self.beat(inputs),),
            (self._registration(),),
            gets=sorted(self._unsure)[:_MAX_GETS],
            more=self._lease_reads(None if has_all else self.deciders(), after=self._leases_revision),
        )
        if result.revision < known:
            raise StoreReset
        is_registered = result.succeeded
        if self.keys.of(Member, self.me.node_id) in self.view.problems:  # its text is damaged, so it is written again
            is_registered = yield from self.write(self.put(self.me), self.beat(inputs))
        if not is_registered:
            raise Displaced
        self._counter += 1
        self._leases_revision = result.revision if has_all else 0
        self._observe(leases, inputs.now_ms, has_all=has_all)
        yield from self.catch_up()

    def _read_to_join(self, now_ms: int) -> Requests:
        """Read the changes since the last try. Read all records if some may have been deleted since."""
        is_kept = self._basis is not None and self._basis == self._deletion_marks()
        if not is_kept:
            self._forget()
        known = self.view.revision
        has_all = self.wants_all_leases
        leases = self._lease_reads(None if has_all else (self.me.node_id, *self.deciders()))
        result, (config, *read) = yield from self._ask((), (), more=(Get(key=self.keys.of(RunConfig)), *leases))
        self.view.apply(config, result.revision)  # a store that was restarted may use the same revision again
        self._basis = self._basis if is_kept else self._deletion_marks()
        if is_kept and (not config or result.revision < known or self._basis != self._deletion_marks()):
            self._forget()
            yield from self._read_to_join(now_ms)
            return
        while self._lacks_members():
            yield from self._ask((), ())
        self._observe(tuple(read), now_ms, has_all=has_all)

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
            return [Range(prefix=self.keys.leases, min_mod_revision=after and after + 1)]
        return [Get(key=self.keys.lease(node_id)) for node_id in node_ids]

    def has_lease_of(self, node_id: str) -> bool:
        """Return whether the last read of leases had that of this node."""
        return self.has_all_leases or node_id in self._leases_read

    def _observe(self, reads: tuple[tuple[StoreEntry, ...], ...], now_ms: int, *, has_all: bool) -> None:
        self.has_all_leases = has_all
        prefix = len(self.keys.leases)
        found = {e.key[prefix:]: e for entries in reads for e in entries}
        self._leases_read = () if has_all else tuple(found)
        self.leases.observe(found.items(), now_ms)
        self.leases.expect((m.node_id for m in self.watched()), now_ms)

    def give_up(
        self, member: Member, reason: str, quiet_ms: int | None = None, witnesses: tuple[str, ...] = ()
    ) -> Asked:
        """Declare an incarnation lost, which is final. Return whether that was done.

        It is done only if nothing has changed since this agent read the lease, the registration and the ``Gone`` record
        of the member, the reports of its witnesses, and their ``Gone`` records.
        """
        gone = Gone(
            node_id=member.node_id,
            incarnation=member.incarnation,
            how="lost",
            reason=reason,
            by=self.me.node_id,
            quiet_ms=quiet_ms,
            step=self.leases.seen(member.node_id).lease.step,
            witnesses=witnesses,
        )
        lease = Compare(key=self.keys.lease(member.node_id), mod_revision=self.leases.seen(member.node_id).revision)
        keys = [self.keys.of(kind, member.node_id) for kind in (Member, Gone)]
        keys += [self.keys.of(PeerLoss, member.node_id, by) for by in witnesses]
        keys += [self.keys.of(Gone, by) for by in witnesses]
        won = yield from self.write(self.put(gone), compares=(lease, *map(self.view.unchanged, keys)))
        if won:
            self.leases.forget(member.node_id)
            self._leases_revision = 0
        return won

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
            return tuple(m.node_id for m in self.view.live_among(self._first_deciders()))
        members = self.view.live_members()
        plan = self.view.newest_plan()
        if self._order is None or self._order[0] is not members or self._order[1] is not plan:
            order = self.view.deciding_order()
            all_decide = len(order) <= FEW_AGENTS and plan is not None
            self._order = members, plan, order if all_decide else order[:DECIDERS]
        return self._order[2]

    def name_deciders(self) -> Requests:
        """Keep ``FirstDeciders`` up to date. If none of them lives, this agent names itself. One such write wins, and
        only the winner reads all registrations to find the true deciders."""
        while not self.view.generation and self.registered and (self.knows_members or not self.deciders()):
            named = records.FirstDeciders(node_ids=self.deciders() or (self.me.node_id,))
            if self.view.holds(named) or not (yield from self.compare_and_set(named)):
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
        me = self.me.node_id
        others = (m for m in self.view.live_members() if m.node_id != me)
        return tuple(m for m in others if me in deciders or m.node_id in deciders)

    def give_up_silent(self, member: Member, now_ms: int, witnesses: tuple[str, ...] = ()) -> Asked:
        """Declare a member lost because its lease has expired, or is late after its connections have closed."""
        quiet_ms = self.leases.quiet_ms(member.node_id, now_ms)
        return (yield from self.give_up(member, loss_reason(quiet_ms, witnesses), quiet_ms, witnesses))


class StoreReset(Exception):
    """The store's revision is lower than before, so it has lost its records."""


class Displaced(Exception):
    """The agent's registration is gone, or another incarnation has replaced it."""

"""An agent's access to the store: what it has read, what it writes, and whose leases it watches.

The cache owns the view and the leases. It makes all requests: read the changes, write if nothing relevant has changed,
send a heartbeat, declare a member lost. Every write of a registered agent compares its registration. So a late request
fails if another agent has taken the node id or the records were deleted. An agent that is not registered reads all
records each time, because the store does not report deletions.

With more than ``ALL_OBSERVE_UP_TO`` members, only the first ``OBSERVERS`` watch all members and decide. The others
watch the observers, so the number of records that an agent reads does not grow with the run.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any, Literal

from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.leases import LeaseTable
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import (
    DETAILS,
    PLACES,
    Banned,
    Finished,
    Formed,
    Gone,
    Keys,
    Member,
    PeerLoss,
    RegistrationFence,
    RunConfig,
)
from lmres.rendezvous.protocol.rounds import Asked, Inputs, Requests
from lmres.rendezvous.protocol.view import View
from lmres.store.api import Compare, DeletePrefix, Get, Op, Put, Range, StoreEntry, Txn, TxnResult

ALL_OBSERVE_UP_TO = 32
OBSERVERS = 8
_LASTING = (RunConfig, Plan, Formed, Finished, Banned)


@dataclass(slots=True)
class StoreCache:
    """``registered``: as far as this agent knows, the store has the registration of its incarnation."""

    keys: Keys
    me: Member
    leases: LeaseTable
    view: View = field(init=False)
    registered: bool = False
    _counter: int = 0
    _order: tuple[object, object, tuple[str, ...]] | None = None
    """The observers, with the records that they follow from. Kept because a round needs them several times."""

    def __post_init__(self) -> None:
        self.view = View(keys=self.keys)

    # -- requests -----------------------------------------------------------------------------------------------------

    def _changes(self) -> tuple[Op, ...]:
        since = self.view.revision + 1
        return tuple(Range(prefix=p, min_mod_revision=since) for p in (self.keys.ctl, self.keys.reg))

    def _learn(self, result: TxnResult) -> None:
        for entries in result.reads[:2]:
            self.view.apply(entries, result.revision)

    def write(self, *puts: Put, compares: tuple[Compare, ...] = ()) -> Asked:
        """Write if the compares hold, and read the changes in any case. Return whether the write was done."""
        reads = self._changes()
        if self.registered:
            compares = (self._registration(), *compares)
        result = yield Txn(compares=compares, success=(*puts, *reads), failure=reads)
        self._learn(result)
        return result.succeeded

    def put(self, record: object) -> Put:
        return Put(key=self.keys.of_record(record), value=encode(record))

    def signed(self, record: Any) -> Any:
        """Return a fact of this host with the agent's node id and current incarnation, if the record names its
        writer."""
        if isinstance(record, PeerLoss):
            return replace(record, by=self.me.node_id, by_incarnation=self.me.incarnation)
        if not hasattr(record, "node_id") or not hasattr(record, "incarnation"):
            return record
        return replace(record, node_id=self.me.node_id, incarnation=self.me.incarnation)

    def publish(self, record: object) -> Asked:
        """Write a record unless the store already has it. Return False if this agent may not write any more.

        A record that any agent may write is never replaced.
        """
        if self.view.holds(record):
            return True
        if PLACES[type(record)].is_shared and self.view.mod_revision(self.keys.of_record(record)):
            return True
        return (yield from self.write(self.put(record)))

    def create(self, key: str, value: str, *, unless_changed: tuple[str, ...] = ()) -> Asked:
        """Write a key, if neither it nor any of ``unless_changed`` was written since this agent last read them."""
        compares = tuple(self.unchanged(k) for k in (key, *unless_changed))
        return (yield from self.write(Put(key=key, value=value), compares=compares))

    def unchanged(self, key: str) -> Compare:
        return Compare(key=key, mod_revision=self.view.mod_revision(key))

    def _registration(self) -> Compare:
        return self.unchanged(self.keys.of(Member, self.me.node_id))

    def refresh(self, inputs: Inputs) -> Requests:
        """Send a heartbeat, read the changes and check the leases.

        Raises StoreReset if the store has lost its records, Displaced if it no longer has the registration of this
        incarnation.
        """
        if not self.registered:
            self.view = View(keys=self.keys)
        reads = (*self._changes(), *self._lease_reads())
        if not self.registered:
            result = yield Txn(success=reads)
        else:
            result = yield Txn(compares=(self._registration(),), success=(self.beat(inputs), *reads), failure=reads)
        if result.revision < self.view.revision:
            raise StoreReset
        self._learn(result)
        damaged = self.registered and self.keys.of(Member, self.me.node_id) in self.view.problems
        if (damaged or not result.succeeded) and not (yield from self._restore_registration(inputs)):
            raise Displaced
        self._counter += 1
        self._observe(result.reads[2:], inputs.now_ms)

    def _restore_registration(self, inputs: Inputs) -> Asked:
        """Write the own registration again if its text is damaged. Return whether that was done."""
        key = self.keys.of(Member, self.me.node_id)
        stored = self.view.stored.get(key)
        if stored is None or not stored.problem:
            return False
        return (yield from self.write(Put(key=key, value=encode(self.me)), self.beat(inputs)))

    def restore_lasting(self) -> Requests:
        """Repair records that never change, if their text was damaged after this agent had read them."""
        for key in sorted(self.view.problems):
            stored = self.view.stored[key]
            if isinstance(stored.record, _LASTING):
                yield from self.create(key, encode(stored.record))

    def beat(self, inputs: Inputs) -> Put:
        """Return the next heartbeat."""
        lease = replace(inputs.lease, incarnation=self.me.incarnation, counter=self._counter + 1)
        return Put(key=self.keys.lease(self.me.node_id), value=encode(lease))

    def _lease_reads(self) -> tuple[Op, ...]:
        few = len(self.view.live_members()) <= ALL_OBSERVE_UP_TO
        if few or not self.registered or self.observer_index() is not None:
            return (Range(prefix=self.keys.leases),)
        return tuple(Get(key=self.keys.lease(n)) for n in self.observers())

    def _observe(self, reads: tuple[tuple[StoreEntry, ...], ...], now_ms: int) -> None:
        prefix = len(self.keys.leases)
        self.leases.observe(((e.key[prefix:], e) for entries in reads for e in entries), now_ms)
        self.leases.expect((m.node_id for m in self.watched()), now_ms)

    def give_up(
        self, member: Member, reason: str, *, quiet_ms: int | None = None, witnesses: tuple[str, ...] = ()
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
        won = yield from self.write(
            Put(key=self.keys.of(Gone, member.node_id), value=encode(gone)),
            compares=(
                lease,
                *(self.unchanged(self.keys.of(kind, member.node_id)) for kind in (Member, Gone)),
                *(self.unchanged(self.keys.of(PeerLoss, member.node_id, by)) for by in witnesses),
                *(self.unchanged(self.keys.of(Gone, by)) for by in witnesses),
            ),
        )
        if won:
            self.leases.forget(member.node_id)
        return won

    def resign(self, how: Literal["left", "refused"], reason: str, *, planned: bool) -> Requests:
        """Write the ``Gone`` record of this agent's own incarnation."""
        me = self.me
        gone = Gone(
            node_id=me.node_id, incarnation=me.incarnation, how=how, reason=reason, by=me.node_id, planned=planned
        )
        yield from self.create(self.keys.of(Gone, me.node_id), encode(gone))
        self.registered = False

    def forget(self, generation: int, *, for_all: bool) -> Requests:
        """Forget the details of an old generation, and delete them from the store if ``for_all``. Its plan stays."""
        prefixes = tuple(self.keys.of(kind, generation) for kind in DETAILS)
        if for_all:
            yield Txn(compares=(self._registration(),), success=tuple(DeletePrefix(prefix=p) for p in prefixes))
        self.view.drop(prefixes)

    def clear(self) -> Requests:
        """Delete the run's records, unless an agent has registered since they were read."""
        compares = (self.unchanged(self.keys.of(RegistrationFence)), *self.no_other_mode())
        yield Txn(compares=compares, success=(DeletePrefix(prefix=self.keys.base),))
        self.view = View(keys=self.keys)

    def no_other_mode(self) -> tuple[Compare, ...]:
        """Return the condition that no job in ``mode: quorum`` has this run id. A run that has begun needs none."""
        has_begun = self.keys.of(RunConfig) in self.view.stored
        return () if has_begun else (Compare(key=self.keys.quorum_agents, mod_revision=0),)

    # -- observers ----------------------------------------------------------------------------------------------------

    def observers(self) -> tuple[str, ...]:
        """Return the node ids of the agents that watch all members and decide: active nodes in slot order, then
        standbys."""
        members, head = self.view.live_members(), self.view.head()
        if self._order is None or self._order[0] is not members or self._order[1] is not head:
            live = dict.fromkeys(m.node_id for m in members)
            active = dict.fromkeys(n.node_id for n in head.active if n.node_id in live) if head is not None else {}
            order = (*active, *(n for n in live if n not in active))
            self._order = members, head, order if len(order) <= ALL_OBSERVE_UP_TO else order[:OBSERVERS]
        return self._order[2]

    def observer_index(self) -> int | None:
        observers = self.observers()
        return observers.index(self.me.node_id) if self.me.node_id in observers else None

    def watched(self) -> tuple[Member, ...]:
        """Return the other members whose leases this agent watches."""
        return self.view.derived("watched", self._watched)

    def _watched(self) -> tuple[Member, ...]:
        live = self.view.live_members()
        if self.observer_index() is None:
            observers = set(self.observers())
            live = tuple(m for m in live if m.node_id in observers)
        return tuple(m for m in live if m.node_id != self.me.node_id)

    def give_up_silent(self, member: Member, now_ms: int) -> Asked:
        """Declare a member lost because its lease has expired."""
        quiet_ms = self.leases.quiet_ms(member.node_id, now_ms)
        return (yield from self.give_up(member, f"no heartbeat for {quiet_ms / 1000:.1f} s", quiet_ms=quiet_ms))


class StoreReset(Exception):
    """The store's revision is lower than before, so it has lost its records."""


class Displaced(Exception):
    """The agent's registration is gone, or another incarnation has replaced it."""

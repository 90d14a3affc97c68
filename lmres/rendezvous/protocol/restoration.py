"""Carry a run over to a new store that answers at the endpoint, as after a reboot of the store's host.

Each agent has a copy of the records that matter. The surviving agents write these into the new store, and register
under their old incarnations. The run keeps its token and its plans, so no vault is lost, and workers that still train
need no restart. The endpoint stays the only authority: whatever answers there replaces the old store.

| the new store has | a surviving agent |
| --- | --- |
| this run, with the same plans | adds the records that the store lacks, and registers |
| the same job, with a vacant place and less progress | replaces all records, and writes ``Restoration`` |
| the same job with at least as much progress | starts over, like an agent that has just been launched |
| another job, or no run with this id | waits, as if no store answered |

The new store's own agents find the ``Restoration`` and start over. The first write may also replace the store's secret,
which would restart the agents of any other run there. So nothing is written before an agent has begun this job.

No plan is made and no group forms until the restoration is *settled*: all earlier members have registered, or a
heartbeat timeout has passed. Until then a missing node may only be slow, and may know a newer plan. If the replaced run
had a plan, the timeout always applies, so that its workers are gone. It begins only when a host of a group that may
train without the store has registered (``cut_off.py``).
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from lmres.errors import RunSuperseded, StoreReplaced
from lmres.rendezvous.protocol import cut_off, records
from lmres.rendezvous.protocol.control_cycle import CycleInputs, StoreAttempt, StoreRequests
from lmres.rendezvous.protocol.joining import describe_config_mismatch
from lmres.rendezvous.protocol.leases import LeaseTable
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import (
    KEY_PATTERNS,
    Finished,
    Member,
    RegistrationFence,
    Restoration,
    RunConfig,
)
from lmres.rendezvous.protocol.store_cache import StoreCache
from lmres.rendezvous.protocol.view import StoreView
from lmres.store.api import Compare, DeletePrefix, Get, Range, Txn

_BATCH_SIZE = 48
_MAX_ATTEMPTS = 8
_NOT_COPIED = (
    Restoration,
    records.FirstDeciders,
    records.RemovedKeys,
    records.Roster,
    records.SignalDelivery,
)
"""The run-wide records that only make sense in the store that they were written to."""
_OWN_TYPES = (records.Ready, records.VaultAddress)
"""The records about an agent that its reports do not bring back."""


@dataclass(slots=True)
class RunRestorer:
    """One agent's part in a restoration.

    Attributes:
        new_id: Returns a new, unique id.
        remembered: The records of the old store, while this agent has not joined the new one.
        joined_id: The ``Restoration.id`` that the store had when this agent registered, if any.
    """

    cache: StoreCache
    new_id: Callable[[], str]
    remembered: StoreView | None = None
    joined_id: str | None = None
    _was_registered: bool = False
    _step: int = 0
    _unsettled_ms: int | None = None
    _unheard_ms: int = 0

    def on_store_replaced(self) -> None:
        """Keep the records of the old store. If the next store is replaced too before that is done, keep the first."""
        if self.remembered is None:
            self.remembered = self.cache.view
            self._was_registered = self.cache.registered
            self._step = _progress(self.cache.view, self.cache.leases)

    def on_registered(self) -> None:
        self.joined_id = self._stored_id()
        self._unsettled_ms = None

    def _stored_id(self) -> str:
        restoration = self.cache.view.get(Restoration)
        return restoration.id if restoration is not None else ""

    @property
    def is_superseded(self) -> bool:
        """Whether surviving agents have replaced the run that this agent has joined."""
        return self.remembered is None and self.joined_id is not None and self._stored_id() not in ("", self.joined_id)

    @property
    def is_settling(self) -> bool:
        restoration = self.cache.view.get(Restoration)
        return restoration is not None and not restoration.is_settled

    def settle_if_due(self, inputs: CycleInputs, join_timeout_ms: int) -> StoreRequests:
        """As a decider, end the wait for the surviving agents. A preemption leaves no time for it."""
        cache = self.cache
        restoration = cache.view.get(Restoration)
        if restoration is None or restoration.is_settled or cache.decider_index() is None:
            return
        online_ms = cache.leases.online_ms(inputs.now_ms)
        if self._unsettled_ms is None:
            self._unsettled_ms = online_ms
            self._unheard_ms = online_ms
        if cut_off.is_group_absent(cache.view) and inputs.notice is None:
            self._unheard_ms = online_ms
            if (waited_ms := online_ms - self._unsettled_ms) >= join_timeout_ms:
                yield from cache.compare_and_set(cut_off.give_up(cache.view, waited_ms))
            return
        is_overdue = online_ms - self._unheard_ms >= cache.leases.timeout_ms
        is_complete = inputs.notice is not None or all(map(cache.view.member, restoration.node_ids))
        if is_overdue or (is_complete and not restoration.replaces_workers):
            yield from cache.compare_and_set(replace(restoration, is_settled=True, node_ids=()))

    def rejoin(self, inputs: CycleInputs) -> StoreRequests:
        """Apply the table in the module's docstring. Afterwards, the cache has read the new store.

        Raises:
            RunSuperseded: If this agent must start over.
            StoreReplaced: If the store serves another job, or other agents keep changing its records.
        """
        mine = self.remembered
        assert mine is not None
        if mine.config is None or mine.newest_plan() is None:
            raise RunSuperseded("the store was replaced before the run had begun")
        if mine.is_over:
            raise StoreReplaced("a new store answers at the endpoint, but this run has ended")
        keeping = inputs.lease.keeping
        self._step = max(self._step, inputs.lease.step or 0, (keeping and keeping.safe_step) or 0)

        keys = self.cache.keys
        for _ in range(_MAX_ATTEMPTS):
            theirs = StoreView(keys=keys)
            gets = (keys.key(RunConfig), keys.key(RegistrationFence), keys.key(Member, self.cache.me.node_id))
            result = yield Txn(success=(Range(prefix=keys.ctl), *(Get(key=key) for key in gets)))
            theirs.apply((entry for entries in result.reads for entry in entries), result.revision)

            restoration = theirs.get(Restoration)
            if _has_same_history(mine, theirs):
                if (yield from self._add_records(mine, theirs, inputs)):
                    yield from self.cache.read_new_store(inputs)
                    self.remembered = None
                    self.on_registered()
                    return
            elif theirs.config is None and restoration is None:
                raise StoreReplaced("a new store answers at the endpoint, but no agent has begun this job in it")
            elif theirs.config is None and restoration is not None and restoration.token == mine.config.token:
                puts = (self.cache.put_op(mine.config), self.cache.put_op(mine.newest_plan()))
                yield Txn(compares=_unchanged(theirs, RunConfig, Restoration), success=puts)
            elif theirs.config is None or (yield from self._is_ahead(mine, theirs, inputs)):
                yield from self._clear_store(mine, theirs)
            else:
                raise RunSuperseded("the store was replaced, and the run in the new one is not behind this agent")
        raise StoreReplaced("other agents are still writing the run's records to the new store")

    def _is_ahead(self, mine: StoreView, theirs: StoreView, inputs: CycleInputs) -> StoreAttempt:
        """Return whether this agent's run has more progress than the store's. Raises StoreReplaced for another job."""
        keys = self.cache.keys
        me = self.cache.me
        reads = (Range(prefix=keys.key(Member)), Range(prefix=keys.key(records.Gone)), Range(prefix=keys.leases))
        result = yield Txn(success=reads)
        members, gone, lease_entries = result.reads
        theirs.apply((*members, *gone), result.revision)
        leases = LeaseTable(interval_ms=0, timeout_ms=0)
        leases.observe(((entry.key.removeprefix(keys.leases), entry) for entry in lease_entries), inputs.now_ms)

        assert mine.config is not None
        commands = {member.command for _, member in mine.scan(Member)}
        live = theirs.live_members()
        has_place = len(live) < mine.config.max_nodes and all(member.node_id != me.node_id for member in live)
        is_same_command = not live or any(member.command in commands for member in live)
        if (
            theirs.is_over
            or describe_config_mismatch(mine.config, theirs.config)
            or not (has_place and is_same_command)
        ):
            raise StoreReplaced("the new store at the endpoint serves another job with this run id")
        return theirs.newest_plan() is None or self._step > _progress(theirs, leases)

    def _clear_store(self, mine: StoreView, theirs: StoreView) -> StoreRequests:
        """Replace all records by the ``Restoration``. No transaction may both delete a key and put it."""
        keys = self.cache.keys
        assert mine.config is not None
        earlier = theirs.get(Restoration)
        restoration = Restoration(
            id=self.new_id(),
            token=mine.config.token,
            step=self._step,
            node_ids=tuple(member.node_id for member in mine.live_members()),
            replaces_workers=theirs.generation > 0 or (earlier is not None and earlier.replaces_workers),
        )
        kinds = (kind for kind in KEY_PATTERNS if keys.key(kind).startswith(keys.ctl) and kind is not Restoration)
        prefixes = (*keys.areas_besides_ctl, *map(keys.key, kinds))
        yield Txn(
            compares=_unchanged(theirs, RunConfig, Restoration, RegistrationFence),
            success=(*(DeletePrefix(prefix=prefix) for prefix in prefixes), self.cache.put_op(restoration)),
        )

    def _add_records(self, mine: StoreView, theirs: StoreView, inputs: CycleInputs) -> StoreAttempt:
        """Write the records that the store lacks, and register. Return False if the store has changed meanwhile."""
        cache = self.cache
        keys = cache.keys
        restoration = theirs.get(Restoration)
        is_needed = mine.generation > theirs.generation or (restoration is not None and not restoration.is_settled)
        missing = list(self._own_records(mine))
        if is_needed and not theirs.is_over:
            missing += [record for record in _run_records(mine) if keys.record_key(record) not in theirs.stored]

        guards = _unchanged(theirs, RunConfig, Finished)
        for start in range(0, len(missing), _BATCH_SIZE):
            batch = {keys.record_key(record): record for record in missing[start : start + _BATCH_SIZE]}
            result = yield Txn(success=tuple(Get(key=key) for key in batch))
            for entries in result.reads:
                for entry in entries:
                    if isinstance(batch.pop(entry.key), Plan):  # it may differ from this agent's plan
                        return False
            absent = (Compare(key=key, mod_revision=0) for key in batch)
            result = yield Txn(compares=(*guards, *absent), success=tuple(map(cache.put_op, batch.values())))
            if not result.succeeded:
                return False

        me = cache.me
        if not self._was_registered or theirs.member(me.node_id) is not None:
            return True
        fence = RegistrationFence(node_id=me.node_id, incarnation=me.incarnation)
        result = yield Txn(
            compares=(*guards, theirs.compare_unchanged(keys.key(Member, me.node_id))),
            success=(cache.put_op(me), cache.put_op(fence), cache.heartbeat_op(inputs)),
        )
        return result.succeeded

    def _own_records(self, mine: StoreView) -> Iterator[object]:
        me = self.cache.me
        for kind in _OWN_TYPES:
            for _, record in mine.scan(kind):
                if (
                    isinstance(record, _OWN_TYPES)
                    and record.incarnation == me.incarnation
                    and _is_current(mine, record)
                ):
                    yield record


def _run_records(view: StoreView) -> Iterator[object]:
    """Yield the records that belong to the whole run instead of one agent, in the order in which they were written."""
    for stored in sorted(view.stored.values(), key=lambda stored: stored.revision):
        record = stored.record
        if isinstance(record, Plan):
            yield record
        elif record is not None and not isinstance(record, _NOT_COPIED) and _is_current(view, record):
            is_of_agent = hasattr(record, "incarnation") or isinstance(record, records.Refused)
            if not is_of_agent or isinstance(record, records.Evidence):  # its reporter may be lost
                yield record


def _is_current(view: StoreView, record: object) -> bool:
    pattern = KEY_PATTERNS[type(record)]
    return not pattern.is_per_generation or getattr(record, "generation", 0) in view.active_generations


def _has_same_history(mine: StoreView, theirs: StoreView) -> bool:
    """Return whether both have the same run, and the plans of one continue those of the other."""
    if mine.config is None or theirs.config is None or mine.config.token != theirs.config.token:
        return False
    generation = min(mine.generation, theirs.generation)
    my_plan = mine.get(Plan, generation)
    their_plan = theirs.get(Plan, generation)
    return my_plan is None or their_plan is None or my_plan == their_plan


def _progress(view: StoreView, leases: LeaseTable) -> int:
    """Return the newest step of a run that its records and leases show."""
    steps = [leases.last_seen(member.node_id).lease.step or 0 for member in view.live_members()]
    if (plan := view.newest_plan()) is not None:
        steps.append(plan.recovery_step)
    if (restoration := view.get(Restoration)) is not None:
        steps.append(restoration.step)
    return max(steps, default=0)


def _unchanged(view: StoreView, *kinds: type) -> tuple[Compare, ...]:
    return tuple(view.compare_unchanged(view.keys.key(kind)) for kind in kinds)

"""The list of the agents in ``mode: quorum``.

The run of a replica knows only its own agents, and a standby is in no such run. So the rules for all agents are here:
which agent may join, when the store counts as lost, and who reports the loss of a replica's only agent.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from lmres.errors import ConfigError, ExitCode, RecordError, StoreError, StoreLost, StoreRefused
from lmres.quorum.epoch import Epoch, EpochMember, ReplicaLoss, joined, relieved
from lmres.quorum.membership.heartbeat import is_alive
from lmres.quorum.membership.membership import Membership
from lmres.rendezvous.agent.driver import REFUSED_S
from lmres.rendezvous.protocol.admission import config_difference, name_in_use, too_many
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.events import fault_note
from lmres.rendezvous.protocol.records import Gone, Keys, Lease, Member, RunConfig
from lmres.rendezvous.protocol.rounds import Note
from lmres.rendezvous.protocol.view import View
from lmres.store.api import Compare, DeletePrefix, Put, Range, Store, StoreEntry, Txn, TxnResult

_REQUEST_MS = 10_000
_RETRY_S = 0.2
_ASK_AGAIN_S = 1.0


class AgentList(Membership):
    """One agent's view of all agents. It never ends the process, because the agent must report why it ends."""

    on_removed: Callable[[int, str], None] | None = None
    """Gets the place of an agent that this one has found dead, and the reason."""
    wanted = -1
    """The place that this agent takes if it is free when it joins; -1 for the lowest free one."""
    _silent_at_s = 0.0
    """From when on an agent that does not answer is no reason to refuse this one."""
    _lost: StoreLost | None = None
    _lost_at_s = math.inf
    """When the store counts as lost, unless it answers before."""

    def admit(self, config: RunConfig, *, may_change: Callable[[], bool] = bool) -> Epoch:
        """Join the agents, and return that epoch. Raises StoreLost, and ConfigError if this agent is refused.

        The agents in its way may be those of the last job. So a refusal must last as long as a death may stay
        unnoticed, and beyond the time in which ``may_change`` returns True."""
        self._silent_at_s = end_s = time.monotonic() + self._timeout_s
        while True:
            try:
                epoch = self._commit_patiently(lambda now: self._admitted(now or Epoch(number=0, members=()), config))
                assert epoch is not None
                return epoch
            except ConfigError:
                if may_change():
                    end_s = time.monotonic() + self._timeout_s
                elif time.monotonic() >= end_s:
                    raise
                time.sleep(_ASK_AGAIN_S)

    def next_unless_lost(self, after: int) -> Epoch:
        """Wait for an epoch newer than ``after``, and return the newest. Raises StoreLost."""
        with self._changed:
            self._changed.wait_for(lambda: self._lost or (self._newest is not None and self._newest.number > after))
            if self._lost is not None:
                raise self._lost
        return self.next(after)

    def drain(self, reason: str, size: int) -> None:
        """Drain this node, if a standby can take its place below ``size``. Raises StoreError."""
        self._commit(lambda newest: newest and relieved(newest, self._me.node_id, reason, size))

    def newest_in(self, store: Store) -> Epoch | None:
        """Return the newest epoch, also after this agent has left the list. Raises StoreError."""
        return self._read(store)[0]

    def dismiss(self, reason: str, exit_code: ExitCode) -> None:
        """End the standbys, because the store ends. Raises StoreError."""
        self._commit(
            lambda now: (
                now
                and replace(
                    now, number=now.number + 1, finished=now.slots, stopped=reason, store_ends=True, exit_code=exit_code
                )
            )
        )

    def remove(self, replica: EpochMember, reason: str) -> None:
        super().remove(replica, reason)
        if self.on_removed is not None:
            with contextlib.suppress(StoreError):  # the next agent in this place reports it then
                self.on_removed(replica.slot, reason)

    def begin_anew(self, keys: Keys, loss_key: str) -> None:
        """Delete the run of a replica of one node: its faults must not count against this one. If its agent was lost,
        keep a ``ReplicaLoss`` at ``loss_key``. Raises StoreError."""
        (view, _), kept = read_run(self._store, keys), []
        for _, gone in view.under(Gone):
            if not gone.planned:
                loss = ReplicaLoss(
                    cause=view.gone_cause(gone), generation=view.generation, reporter=gone.by, heir=self._me.node_id
                )
                kept = [Put(key=loss_key, value=encode(loss))]
        self._store.transact(Txn(success=(*kept, DeletePrefix(prefix=keys.base))), timeout_ms=_REQUEST_MS)

    def is_leaving(self, keys: Keys) -> bool:
        """Return whether an agent of this replica was told to end. Raises StoreError."""
        return has_leaver(read_run(self._store, keys)[0])

    def declare_lost(self, place: int, keys: Keys, reason: str, *, is_next: bool) -> list[Note]:
        """Write to the run of a replica of one node that its agent is lost. Return the events about it.

        The next agent in this place calls this too (``is_next``). Only the first caller gets events. Raises
        StoreError."""
        (view, leases), notes = read_run(self._store, keys), []
        epoch = self.newest()  # read last: an agent has its place before it registers
        holders = {m.node_id for m in epoch.members if m.slot == place} if epoch else set()
        for member in view.live_members():
            if member.node_id in holders and not is_next:
                continue
            gone = Gone(
                node_id=member.node_id, incarnation=member.incarnation, how="lost", reason=reason, by=self._me.node_id
            )
            with contextlib.suppress(RecordError):
                lease = next((entry.value for entry in leases if entry.key == keys.lease(member.node_id)), "")
                gone = replace(gone, step=decode(Lease, lease).step)
            read = (keys.of(kind, member.node_id) for kind in (Member, Gone))
            unchanged = tuple(Compare(key=key, mod_revision=view.mod_revision(key)) for key in read)
            txn = Txn(compares=unchanged, success=(Put(key=keys.of_record(gone), value=encode(gone)),))
            if self._store.transact(txn, timeout_ms=_REQUEST_MS).succeeded:
                notes.append(fault_note(view.gone_cause(gone), "primary", gone.by, view.generation))
        return notes

    def _admitted(self, epoch: Epoch, config: RunConfig) -> Epoch | None:
        """Return the epoch with this agent. Agents that have died are no reason to refuse it."""
        me = self._me
        if epoch.index(me.life) is not None:  # the answer to the last write was lost
            return None
        others = [member for member in epoch.members if member.pulses != me.pulses]  # it has the port of a dead agent
        difference = config_difference(config, epoch.config)
        if difference and self._any_answers(others):
            raise ConfigError(difference)
        same_name = [member for member in others if member.node_id == me.node_id]
        if self._any_answers(same_name):
            raise ConfigError(name_in_use(me.node_id, f"the one on host {same_name[0].heartbeat(0).partition(' ')[0]}"))
        others = [] if difference else [member for member in others if member not in same_name]
        counted = [member for member in others if member.node_id not in epoch.drained]
        if len(counted) >= config.max_nodes and me.node_id not in epoch.drained:
            alive = [member.node_id for member in counted if self._any_answers([member])]
            if len(alive) >= config.max_nodes:
                raise ConfigError(too_many(config.max_nodes, alive))
        if self.wanted >= 0 and not epoch.is_last and all(member.slot != self.wanted for member in others):
            me = replace(me, slot=self.wanted)
        return joined(replace(epoch, members=tuple(others), config=epoch.config if others else config), me)

    def _any_answers(self, members: Sequence[EpochMember]) -> bool:
        """Return whether one of these agents answers before it would count as lost."""
        while not any(is_alive(member.heartbeat(0)) for member in members):
            if not members or time.monotonic() >= self._silent_at_s:
                return False
            time.sleep(_RETRY_S)
        return True

    def _ask(self, store: Store) -> TxnResult:
        """Read the list, and note whether the store is lost. The limits are those of an agent that trains."""
        try:
            result = super()._ask(store)
        except StoreError as error:
            now_s, refused_s = time.monotonic(), REFUSED_S if isinstance(error, StoreRefused) else math.inf
            with self._changed:
                self._lost_at_s = min(self._lost_at_s, now_s + self._lost_after_s, now_s + refused_s)
                if isinstance(error, StoreLost) or now_s >= self._lost_at_s:
                    self._lost = StoreLost(f"the store is lost: {error}")
                    self._changed.notify_all()
            raise
        with self._changed:
            self._lost, self._lost_at_s = None, math.inf
        return result

    def _commit_surely(self, change: Callable[[Epoch | None], Epoch | None]) -> None:
        while not self._over.is_set():
            try:
                self._commit_patiently(change)
                return
            except StoreLost:  # the main thread ends the agent
                self._over.wait(_RETRY_S)


def read_run(store: Store, keys: Keys) -> tuple[View, Sequence[StoreEntry]]:
    """Return the records of a run, and its leases."""
    reads = tuple(Range(prefix=prefix) for prefix in (keys.ctl, keys.reg, keys.leases))
    result = store.transact(Txn(success=reads), timeout_ms=_REQUEST_MS)
    control, register, leases = result.reads
    view = View(keys=keys)
    view.apply((*control, *register), result.revision)
    return view, leases


def has_leaver(view: View) -> bool:
    """Return whether an agent of this run was told to end."""
    return any(view.leaving(member.node_id) for member in view.live_members())

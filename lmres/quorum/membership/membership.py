"""The epochs in the run's store. The replicas commit them themselves: no process leads.

One key holds the newest epoch, and every change is a compare-and-set. A replica joins by committing an epoch that has
it. Each member watches the next one in the ring, and commits an epoch without it when it has ended.

Another key for each lane has the *holders*: the heartbeats of the processes that have had the training state, each with
a step that it has reached. So a replica without the state knows for which ones it must wait.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import NoReturn

import msgspec

from lmres.errors import ConfigError, ExitCode, RecordError, StoreError, StoreLost, StoreUnavailable
from lmres.quorum.epoch import STOPPED_S, is_outdated, joined, newcomer_patience_s, renewed, watched_by, without
from lmres.quorum.membership.heartbeat import HeartbeatWatch, exists, is_alive
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.records import Epoch, EpochMember
from lmres.store.api import Compare, DeletePrefix, Get, Put, Store, Txn
from lmres.system.time_limit import TimeLimit

log = logging.getLogger("lmres")

_REQUEST_MS = 5_000
_WAIT_MS = 10_000
_RETRY_S = 0.5
KEPT_EPOCHS = 16
"""A member may still connect in an older epoch than the newest."""


class Membership:
    """One rank's view of the epochs. While the store does not answer, training continues with the same members.

    Args:
        store: The run's store. ``leave`` and ``close`` close it.
        key: Where the newest epoch is.
        rank: The place of this process within it.
        timeout_s: How long the watched replica may be silent.
        takes_over: A replica that still runs in this slot is replaced.
        deletes: A folder of records that the last member deletes when it leaves. Needed if the store outlives the run.
        groups: A folder with one folder for each epoch, of which only the newest are kept.
        lost_after_s: How long a change of the members waits for the store before that counts as lost. Needed if no
            agent ends this process then.
    """

    def __init__(
        self,
        store: Store,
        key: str,
        me: EpochMember,
        *,
        rank: int,
        timeout_s: float,
        takes_over: bool = False,
        deletes: str = "",
        groups: str = "",
        lost_after_s: float = math.inf,
    ) -> None:
        self._store = store
        self._key = key
        self.me = me
        self.rank = rank
        self._timeout_s = timeout_s
        self._lost_after_s = lost_after_s
        self._takes_over = takes_over
        self._deletes = deletes
        self._groups = groups
        self._is_new = False
        self._holders_key = f"{groups}holders/{rank}"
        self._watch: HeartbeatWatch | None = None
        self._watched: EpochMember | None = None
        self._changed = threading.Condition()
        self._newest: Epoch | None = None
        self._known: Epoch | None = None
        """The newest epoch that was read or committed here, to restore it if others write there."""
        self._over = threading.Event()
        self._followed = store.clone()
        threading.Thread(target=self._follow, name="lmres-epochs", daemon=True).start()

    def join(self, *, may_begin_anew: bool = False) -> Epoch:
        """Take part from the next epoch on. Return that epoch. Raises StoreLost, and ConfigError if another living
        replica has the slot, or has another number of processes. ``may_begin_anew``: if no member lives, the end of an
        earlier training does not count. The store of a lighthouse outlives it."""

        def add_self(newest: Epoch | None) -> Epoch | None:
            members = newest.members if newest is not None else ()
            if any(member.life == self.me.life for member in members):  # by another rank of this replica
                return None
            self._check_can_join(members)
            if may_begin_anew and newest is not None and newest.is_last and not any(map(self._lives, members)):
                newest = Epoch(number=newest.number, members=())
            return joined(newest, self.me)

        epoch = self._commit_patiently(add_self)
        assert epoch is not None
        return epoch

    def _check_can_join(self, members: Collection[EpochMember]) -> None:
        """Raise ConfigError if a live member holds this replica's slot, or has a different number of ranks."""
        slot_holder = next((member for member in members if member.slot == self.me.slot), None)
        if slot_holder is not None and not self._takes_over and self._lives(slot_holder):
            raise ConfigError(
                f"slot {slot_holder.slot} belongs to a replica that is still running: give each replica a different"
                " number at the end of its replica_id"
            )

        num_ranks = len(self.me.pulses)
        for member in members:
            member_ranks = len(member.pulses)
            if member is not slot_holder and member_ranks != num_ranks and self._lives(member):
                raise ConfigError(
                    f"mismatched number of processes: {num_ranks} in this replica, but {member_ranks} in replica"
                    f" {member.slot}. Start all replicas with the same --nproc-per-node"
                )

    def note_taking_part(self, takes_part: bool) -> None:
        """Note whether this replica has the training state. Without it, it waits longer for a silent member."""
        self._is_new = not takes_part

    def note_holders(self, heartbeats: Collection[str], step: int) -> None:
        """Note that these processes train on from this step, and all others are behind. An entry stays while its
        process exists. This takes a second for each host that has vanished."""
        try:
            while True:
                holders, revision = self._holders()
                step_by_address = {}
                for address, held_step in holders.items():
                    if address in heartbeats or exists(address):
                        step_by_address[address] = min(held_step, step - 1)
                step_by_address.update(dict.fromkeys(heartbeats, step))

                text = msgspec.json.encode(step_by_address).decode()
                if self._change(self._holders_key, revision, Put(key=self._holders_key, value=text)):
                    return
        except StoreError as error:  # the next epoch writes them again
            log.debug("failed to record which replicas hold the state; retrying at the next quorum change: %s", error)

    def is_deserted(self) -> bool:
        """Return whether no replica of another slot lives. False if the store does not answer."""
        try:
            epoch, _ = self._read()
        except StoreError:
            return False
        if epoch is None:
            return True
        return not any(self._lives(member) for member in epoch.members if member.slot != self.me.slot)

    def is_left_behind(self, step: int, epoch: Epoch) -> bool:
        """Return whether a process exists that is not in this epoch, and has reached this step. It comes back when it
        runs again. True if the store does not answer."""
        member_addresses = {member.heartbeat(self.rank) for member in epoch.members}
        try:
            holders, _ = self._holders()
        except StoreError:
            return True
        for address, held_step in holders.items():
            if held_step >= step and address not in member_addresses and exists(address):
                return True
        return False

    def _lives(self, member: EpochMember) -> bool:
        return is_alive(member.heartbeat(self.rank))

    def leave(self, *, has_finished: bool) -> None:
        """End this replica's part. ``has_finished``: it has completed the training, and newcomers have nothing to do.
        Else the others continue without it."""

        def remove_self(newest: Epoch | None) -> Epoch | None:
            if newest is None:
                return None
            return without(newest, self.me.life, has_finished=has_finished)

        self._stop_watching()
        with contextlib.suppress(StoreError):
            self._commit(remove_self)
            if self._deletes:
                epoch, revision = self._read()
                if epoch is not None and not epoch.members:
                    self._change(self._key, revision, DeletePrefix(prefix=self._deletes))
        self.close()

    def close(self) -> None:
        """Stop following the epochs, without a word to the members."""
        self._stop_watching()
        self._followed.close()
        self._store.close()

    def _stop_watching(self) -> None:
        self._over.set()
        if self._watch is not None:
            self._watch.close()

    def next(self, after: int) -> Epoch:
        """Wait for an epoch newer than ``after``, and return the newest."""
        with self._changed:
            self._changed.wait_for(lambda: self._newest is not None and self._newest.number > after)
            assert self._newest is not None
            return self._newest

    def renew(self, number: int) -> None:
        """Commit a new epoch with the same members, unless there is one already. Waits for the store."""

        def increment(newest: Epoch | None) -> Epoch | None:
            if newest is None:
                return None
            return renewed(newest, number)

        self._commit_surely(increment)

    def remove(self, replica: EpochMember, reason: str) -> None:
        """Continue without a replica. Waits for the store."""
        log.warning("replica %d is lost: %s; removing it from the quorum", replica.slot, reason)

        def remove_replica(newest: Epoch | None) -> Epoch | None:
            if newest is None or newest.index(self.me.life) is None:  # a removed replica must not remove the others
                return None
            return without(newest, replica.life, has_finished=False)

        self._commit_surely(remove_replica)

    # -- the store -----------------------------------------------------------------------------------------------------

    def _commit(self, change: Callable[[Epoch | None], Epoch | None]) -> Epoch | None:
        """Commit what ``change`` makes of the newest epoch, None for no change. Try again if another was faster."""
        while True:
            epoch, revision = self._read()
            next_epoch = change(epoch)
            if next_epoch is None:
                return epoch

            operations: list[Put | DeletePrefix] = [Put(key=self._key, value=encode(next_epoch))]
            if epoch is not None and self._groups:
                for number in range(epoch.number, next_epoch.number):
                    operations.append(DeletePrefix(prefix=f"{self._groups}{number - KEPT_EPOCHS}/"))
            if self._change(self._key, revision, *operations):
                self._note(next_epoch)
                return next_epoch

    def _note(self, epoch: Epoch) -> None:
        with self._changed:
            if self._known is None or epoch.number > self._known.number:
                self._known = epoch

    def _read(self) -> tuple[Epoch | None, int]:
        """Return the newest epoch, and the revision of its key. If others have written there, or a member has restored
        an older epoch, return the newest one that is known here, so that the next change restores it."""
        text, revision, _ = _get(self._store, self._key)
        if text is None:
            return None, revision

        known = self._known
        try:
            stored = decode(Epoch, text)
        except RecordError as error:
            if known is None:
                raise StoreUnavailable(
                    f"another client overwrote the quorum membership in the store: {error}"
                ) from error
            stored = known
        if known is not None and is_outdated(stored, known):
            return known, revision
        return stored, revision

    def _holders(self) -> tuple[dict[str, int], int]:
        """Return the steps by heartbeat, and the revision of their key. Raises StoreError."""
        text, revision, _ = _get(self._store, self._holders_key)
        try:
            return msgspec.json.decode(text or "{}", type=dict[str, int]), revision
        except msgspec.DecodeError as error:
            log.warning(
                "another store client overwrote the list of replicas that hold the training state; ignoring it: %s",
                error,
            )
            return {}, revision

    def _change(self, key: str, revision: int, *changes: Put | DeletePrefix) -> bool:
        """Make the changes if the key still has this revision, and return whether it has."""
        txn = Txn(compares=(Compare(key=key, mod_revision=revision),), success=changes)
        return self._store.transact(txn, timeout_ms=_REQUEST_MS).succeeded

    def _follow(self) -> None:
        store = self._followed
        while not self._over.is_set():
            try:
                known = self._known  # before the read: a commit of another thread must not make the answer look old
                text, _, store_revision = _get(store, self._key)
                epoch = None if text is None else decode(Epoch, text)
                if self._over.is_set():
                    return  # the newest epoch may be the one without this replica
                if epoch is not None and known is not None and is_outdated(epoch, known):
                    self.renew(known.number)
                    continue
                if epoch is not None and (self._newest is None or epoch.number > self._newest.number):
                    self._learn(epoch)
                # A wait from the revision of the key would end at once when the store has forgotten the changes since.
                store.wait((self._key,), after_revision=store_revision, timeout_ms=_WAIT_MS)
            except RecordError as error:
                log.warning("another client overwrote the quorum membership in the store; retrying: %s", error)
                if self._known is not None:
                    self.renew(self._known.number)
                time.sleep(_RETRY_S)
            except StoreError as error:
                if isinstance(error, StoreLost) and self._lost_after_s < math.inf:
                    self._end(error)  # no agent does that, and newcomers would begin a second training
                log.debug("failed to read the quorum membership from the store; retrying: %s", error)
                time.sleep(_RETRY_S)

    def _learn(self, epoch: Epoch) -> None:
        self._note(epoch)
        with self._changed:
            self._newest = epoch
            self._changed.notify_all()

        successor = watched_by(epoch, self.me.life)
        if successor == self._watched:
            return
        if self._watch is not None:
            self._watch.close()
        self._watch = None
        self._watched = successor
        if successor is not None:
            address = successor.heartbeat(self.rank)
            on_death = partial(self.remove, successor)
            self._watch = HeartbeatWatch(address, self._timeout_s, on_death, partial(self._patience_s, address))
            if self._over.is_set():  # ``leave`` has not seen this watch
                self._watch.close()

    def _patience_s(self, silent: str) -> float:
        if not self._is_new:
            return 0.0
        assert self._newest is not None
        try:
            holders, _ = self._holders()
        except StoreError:  # nor could the members change
            return STOPPED_S

        addresses = (member.heartbeat(self.rank) for member in self._newest.members if member.life != self.me.life)
        other_holders = (address for address in addresses if address != silent and address in holders)
        return newcomer_patience_s(
            has_state=silent in holders,
            is_reached=exists(silent),
            has_equal=any(map(is_alive, other_holders)),
        )

    def _commit_surely(self, change: Callable[[Epoch | None], Epoch | None]) -> None:
        """Commit a change as soon as the store answers. If it is lost, this process ends, because its replicas can not
        agree any more."""
        try:
            self._commit_patiently(change)
        except StoreLost as error:
            self._end(error)

    def _end(self, error: StoreLost) -> NoReturn:
        log.error("lost the store that holds the quorum membership; exiting: %s", error)
        os._exit(int(ExitCode.INFRASTRUCTURE_LOST))

    def _commit_patiently(self, change: Callable[[Epoch | None], Epoch | None]) -> Epoch | None:
        """Commit a change as soon as the store answers, and return the newest epoch. Raises StoreLost."""
        limit = None
        while not self._over.is_set():
            try:
                return self._commit(change)
            except StoreLost:
                raise
            except StoreError as error:
                if limit is None:
                    limit = TimeLimit(self._lost_after_s, turn_s=_REQUEST_MS / 1000)
                    log.warning("cannot update the quorum, because the store does not answer; retrying: %s", error)
                if limit.is_over():
                    raise StoreLost(f"the store has not answered for {self._lost_after_s:g} s: {error}") from error
                time.sleep(_RETRY_S)
        return None


def _get(store: Store, key: str) -> tuple[str | None, int, int]:
    """Return the value of a key, its revision, and that of the store."""
    result = store.transact(Txn(success=(Get(key=key),)), timeout_ms=_REQUEST_MS)
    (entries,) = result.reads
    if not entries:
        return None, 0, result.revision
    entry = entries[0]
    return entry.value, entry.mod_revision, result.revision

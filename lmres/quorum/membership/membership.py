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
from lmres.quorum.epoch import (
    STOPPED_MEMBER_TIMEOUT_S,
    add_member,
    eviction_timeout_s,
    is_outdated,
    remove_member,
    renew_epoch,
    ring_successor,
)
from lmres.quorum.membership.heartbeat import HeartbeatMonitor, is_alive, process_exists
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.records import Epoch, EpochMember
from lmres.store.api import Compare, DeletePrefix, Get, Put, Store, Txn
from lmres.system.time_limit import TimeLimit

log = logging.getLogger("lmres")

_REQUEST_TIMEOUT_MS = 5_000
_WATCH_TIMEOUT_MS = 10_000
_RETRY_DELAY_S = 0.5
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
        local_member: EpochMember,
        *,
        rank: int,
        timeout_s: float,
        takes_over: bool = False,
        cleanup_prefix: str = "",
        groups_prefix: str = "",
        store_timeout_s: float = math.inf,
    ) -> None:
        self._store = store
        self._key = key
        self.local_member = local_member
        self.rank = rank
        self._heartbeat_timeout_s = timeout_s
        self._store_timeout_s = store_timeout_s
        self._takes_over = takes_over
        self._cleanup_prefix = cleanup_prefix
        self._groups_prefix = groups_prefix
        self._is_joining = False
        self._holders_key = f"{groups_prefix}holders/{rank}"
        self._monitor: HeartbeatMonitor | None = None
        self._monitored_member: EpochMember | None = None
        self._condition = threading.Condition()
        self._newest: Epoch | None = None
        self._last_known: Epoch | None = None
        """The newest epoch that was read or committed here, to restore it if others write there."""
        self._closed = threading.Event()
        self._watch_store = store.clone()
        threading.Thread(target=self._watch_epochs, name="lmres-epochs", daemon=True).start()

    def join(self, *, allow_fresh_start: bool = False) -> Epoch:
        """Take part from the next epoch on. Return that epoch. Raises StoreLost, and ConfigError if another living
        replica has the slot, or has another number of processes. ``may_begin_anew``: if no member lives, the end of an
        earlier training does not count. The store of a lighthouse outlives it."""

        def add_self(newest: Epoch | None) -> Epoch | None:
            members = newest.members if newest is not None else ()
            if any(member.life == self.local_member.life for member in members):  # by another rank of this replica
                return None
            self._check_can_join(members)
            if (
                allow_fresh_start
                and newest is not None
                and newest.is_training_finished
                and not any(map(self._is_alive, members))
            ):
                newest = Epoch(number=newest.number, members=())
            return add_member(newest, self.local_member)

        epoch = self._commit_with_retry(add_self)
        assert epoch is not None
        return epoch

    def _check_can_join(self, members: Collection[EpochMember]) -> None:
        """Raise ConfigError if a live member holds this replica's slot, or has a different number of ranks."""
        slot_holder = next((member for member in members if member.slot == self.local_member.slot), None)
        if slot_holder is not None and not self._takes_over and self._is_alive(slot_holder):
            raise ConfigError(
                f"slot {slot_holder.slot} belongs to a replica that is still running: give each replica a different"
                " number at the end of its replica_id"
            )

        num_ranks = len(self.local_member.pulses)
        for member in members:
            member_ranks = len(member.pulses)
            if member is not slot_holder and member_ranks != num_ranks and self._is_alive(member):
                raise ConfigError(
                    f"mismatched number of processes: {num_ranks} in this replica, but {member_ranks} in replica"
                    f" {member.slot}. Start all replicas with the same --nproc-per-node"
                )

    def set_participating(self, is_participating: bool) -> None:
        """Note whether this replica has the training state. Without it, it waits longer for a silent member."""
        self._is_joining = not is_participating

    def record_state_holders(self, heartbeats: Collection[str], step: int) -> None:
        """Note that these processes train on from this step, and all others are behind. An entry stays while its
        process exists. This takes a second for each host that has vanished."""
        try:
            while True:
                holders, revision = self._read_state_holders()
                step_by_address = {}
                for address, held_step in holders.items():
                    if address in heartbeats or process_exists(address):
                        step_by_address[address] = min(held_step, step - 1)
                step_by_address.update(dict.fromkeys(heartbeats, step))

                text = msgspec.json.encode(step_by_address).decode()
                if self._write_if_unchanged(self._holders_key, revision, Put(key=self._holders_key, value=text)):
                    return
        except StoreError as error:  # the next epoch writes them again
            log.debug("failed to record which replicas hold the state; retrying at the next quorum change: %s", error)

    def has_no_live_peers(self) -> bool:
        """Return whether no replica of another slot lives. False if the store does not answer."""
        try:
            epoch, _ = self._read_epoch()
        except StoreError:
            return False
        if epoch is None:
            return True
        return not any(self._is_alive(member) for member in epoch.members if member.slot != self.local_member.slot)

    def has_evicted_state_holder(self, step: int, epoch: Epoch) -> bool:
        """Return whether a process exists that is not in this epoch, and has reached this step. It comes back when it
        runs again. True if the store does not answer."""
        member_addresses = {member.heartbeat_address(self.rank) for member in epoch.members}
        try:
            holders, _ = self._read_state_holders()
        except StoreError:
            return True
        for address, held_step in holders.items():
            if held_step >= step and address not in member_addresses and process_exists(address):
                return True
        return False

    def _is_alive(self, member: EpochMember) -> bool:
        return is_alive(member.heartbeat_address(self.rank))

    def leave(self, *, has_finished: bool) -> None:
        """End this replica's part. ``has_finished``: it has completed the training, and newcomers have nothing to do.
        Else the others continue without it."""

        def remove_self(newest: Epoch | None) -> Epoch | None:
            if newest is None:
                return None
            return remove_member(newest, self.local_member.life, has_finished=has_finished)

        self._stop_watching()
        with contextlib.suppress(StoreError):
            self._commit(remove_self)
            if self._cleanup_prefix:
                epoch, revision = self._read_epoch()
                if epoch is not None and not epoch.members:
                    self._write_if_unchanged(self._key, revision, DeletePrefix(prefix=self._cleanup_prefix))
        self.close()

    def close(self) -> None:
        """Stop following the epochs, without a word to the members."""
        self._stop_watching()
        self._watch_store.close()
        self._store.close()

    def _stop_watching(self) -> None:
        self._closed.set()
        if self._monitor is not None:
            self._monitor.close()

    def wait_for_epoch(self, after: int) -> Epoch:
        """Wait for an epoch newer than ``after``, and return the newest."""
        with self._condition:
            self._condition.wait_for(lambda: self._newest is not None and self._newest.number > after)
            assert self._newest is not None
            return self._newest

    def renew(self, number: int) -> None:
        """Commit a new epoch with the same members, unless there is one already. Waits for the store."""

        def increment(newest: Epoch | None) -> Epoch | None:
            if newest is None:
                return None
            return renew_epoch(newest, number)

        self._commit_or_exit(increment)

    def remove(self, replica: EpochMember, reason: str) -> None:
        """Continue without a replica. Waits for the store."""
        log.warning("replica %d is lost: %s; removing it from the quorum", replica.slot, reason)

        def remove_replica(newest: Epoch | None) -> Epoch | None:
            if (
                newest is None or newest.index(self.local_member.life) is None
            ):  # a removed replica must not remove the others
                return None
            return remove_member(newest, replica.life, has_finished=False)

        self._commit_or_exit(remove_replica)

    # -- the store -----------------------------------------------------------------------------------------------------

    def _commit(self, change: Callable[[Epoch | None], Epoch | None]) -> Epoch | None:
        """Commit what ``change`` makes of the newest epoch, None for no change. Try again if another was faster."""
        while True:
            epoch, revision = self._read_epoch()
            next_epoch = change(epoch)
            if next_epoch is None:
                return epoch

            operations: list[Put | DeletePrefix] = [Put(key=self._key, value=encode(next_epoch))]
            if epoch is not None and self._groups_prefix:
                for number in range(epoch.number, next_epoch.number):
                    operations.append(DeletePrefix(prefix=f"{self._groups_prefix}{number - KEPT_EPOCHS}/"))
            if self._write_if_unchanged(self._key, revision, *operations):
                self._update_last_known(next_epoch)
                return next_epoch

    def _update_last_known(self, epoch: Epoch) -> None:
        with self._condition:
            if self._last_known is None or epoch.number > self._last_known.number:
                self._last_known = epoch

    def _read_epoch(self) -> tuple[Epoch | None, int]:
        """Return the newest epoch, and the revision of its key. If others have written there, or a member has restored
        an older epoch, return the newest one that is known here, so that the next change restores it."""
        text, revision, _ = _read_key(self._store, self._key)
        if text is None:
            return None, revision

        known = self._last_known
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

    def _read_state_holders(self) -> tuple[dict[str, int], int]:
        """Return the steps by heartbeat, and the revision of their key. Raises StoreError."""
        text, revision, _ = _read_key(self._store, self._holders_key)
        try:
            return msgspec.json.decode(text or "{}", type=dict[str, int]), revision
        except msgspec.DecodeError as error:
            log.warning(
                "another store client overwrote the list of replicas that hold the training state; ignoring it: %s",
                error,
            )
            return {}, revision

    def _write_if_unchanged(self, key: str, revision: int, *changes: Put | DeletePrefix) -> bool:
        """Make the changes if the key still has this revision, and return whether it has."""
        txn = Txn(compares=(Compare(key=key, mod_revision=revision),), success=changes)
        return self._store.transact(txn, timeout_ms=_REQUEST_TIMEOUT_MS).succeeded

    def _watch_epochs(self) -> None:
        store = self._watch_store
        while not self._closed.is_set():
            try:
                known = (
                    self._last_known
                )  # before the read: a commit of another thread must not make the answer look old
                text, _, store_revision = _read_key(store, self._key)
                epoch = None if text is None else decode(Epoch, text)
                if self._closed.is_set():
                    return  # the newest epoch may be the one without this replica
                if epoch is not None and known is not None and is_outdated(epoch, known):
                    self.renew(known.number)
                    continue
                if epoch is not None and (self._newest is None or epoch.number > self._newest.number):
                    self._on_new_epoch(epoch)
                # A wait from the revision of the key would end at once when the store has forgotten the changes since.
                store.wait((self._key,), after_revision=store_revision, timeout_ms=_WATCH_TIMEOUT_MS)
            except RecordError as error:
                log.warning("another client overwrote the quorum membership in the store; retrying: %s", error)
                if self._last_known is not None:
                    self.renew(self._last_known.number)
                time.sleep(_RETRY_DELAY_S)
            except StoreError as error:
                if isinstance(error, StoreLost) and self._store_timeout_s < math.inf:
                    self._exit_store_lost(error)  # no agent does that, and newcomers would begin a second training
                log.debug("failed to read the quorum membership from the store; retrying: %s", error)
                time.sleep(_RETRY_DELAY_S)

    def _on_new_epoch(self, epoch: Epoch) -> None:
        self._update_last_known(epoch)
        with self._condition:
            self._newest = epoch
            self._condition.notify_all()

        successor = ring_successor(epoch, self.local_member.life)
        if successor == self._monitored_member:
            return
        if self._monitor is not None:
            self._monitor.close()
        self._monitor = None
        self._monitored_member = successor
        if successor is not None:
            address = successor.heartbeat_address(self.rank)
            on_death = partial(self.remove, successor)
            self._monitor = HeartbeatMonitor(
                address, self._heartbeat_timeout_s, on_death, partial(self._eviction_timeout_s, address)
            )
            if self._closed.is_set():  # ``leave`` has not seen this watch
                self._monitor.close()

    def _eviction_timeout_s(self, silent_address: str) -> float:
        if not self._is_joining:
            return 0.0
        assert self._newest is not None
        try:
            holders, _ = self._read_state_holders()
        except StoreError:  # nor could the members change
            return STOPPED_MEMBER_TIMEOUT_S

        addresses = (
            member.heartbeat_address(self.rank)
            for member in self._newest.members
            if member.life != self.local_member.life
        )
        other_holders = (address for address in addresses if address != silent_address and address in holders)
        return eviction_timeout_s(
            has_state=silent_address in holders,
            is_reachable=process_exists(silent_address),
            has_other_donor=any(map(is_alive, other_holders)),
        )

    def _commit_or_exit(self, change: Callable[[Epoch | None], Epoch | None]) -> None:
        """Commit a change as soon as the store answers. If it is lost, this process ends, because its replicas can not
        agree any more."""
        try:
            self._commit_with_retry(change)
        except StoreLost as error:
            self._exit_store_lost(error)

    def _exit_store_lost(self, error: StoreLost) -> NoReturn:
        log.error("lost the store that holds the quorum membership; exiting: %s", error)
        os._exit(int(ExitCode.INFRASTRUCTURE_LOST))

    def _commit_with_retry(self, change: Callable[[Epoch | None], Epoch | None]) -> Epoch | None:
        """Commit a change as soon as the store answers, and return the newest epoch. Raises StoreLost."""
        limit = None
        while not self._closed.is_set():
            try:
                return self._commit(change)
            except StoreLost:
                raise
            except StoreError as error:
                if limit is None:
                    limit = TimeLimit(self._store_timeout_s, tick_s=_REQUEST_TIMEOUT_MS / 1000)
                    log.warning("cannot update the quorum, because the store does not answer; retrying: %s", error)
                if limit.is_expired():
                    raise StoreLost(f"the store has not answered for {self._store_timeout_s:g} s: {error}") from error
                time.sleep(_RETRY_DELAY_S)
        return None


def _read_key(store: Store, key: str) -> tuple[str | None, int, int]:
    """Return the value of a key, its revision, and that of the store."""
    result = store.transact(Txn(success=(Get(key=key),)), timeout_ms=_REQUEST_TIMEOUT_MS)
    (entries,) = result.reads
    if not entries:
        return None, 0, result.revision
    entry = entries[0]
    return entry.value, entry.mod_revision, result.revision

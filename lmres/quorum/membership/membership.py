"""Maintain the quorum's membership epochs in the run's store, without a leader.

One key holds the newest epoch, and every change is a compare-and-set. A replica joins by committing an epoch that
includes it. Each member monitors its successor in a ring, and commits an epoch without the successor if it fails.

Another key per lane lists the *state holders*: the heartbeat address of each process that has had the training state,
with a step that the process reached. A replica without the state uses the list to decide which processes to wait for.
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

from lmres.adapters.runtime import agent_link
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
"""The number of recent epochs whose store keys are kept, because a member may still be connecting in an old epoch."""


class Membership:
    """Reads, watches and commits the membership epochs for one rank.

    While the store is unavailable, training continues with the same members.

    Args:
        store: The run's store. ``leave`` and ``close`` close it.
        key: The key of the newest epoch.
        local_member: The entry that represents this replica in an epoch.
        rank: The rank of this process within its replica.
        timeout_s: How long the monitored replica may send no heartbeat before it is evicted.
        takes_over: Whether to replace a replica that is still running in the same slot, instead of failing.
        cleanup_prefix: A key prefix that the last member deletes when it leaves. Needed if the store outlives the run.
        groups_prefix: The key prefix below which each epoch has the keys of its process groups. Only the keys of the
            last ``KEPT_EPOCHS`` epochs are kept.
        store_timeout_s: How long a membership change waits before the store counts as lost. Needed if there is no agent
            to stop this process in that case.
        code_version: The number of the code version that this process runs.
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
        code_version: int = 1,
    ) -> None:
        self._code_version = code_version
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
        """The newest epoch that this process read or committed, to restore it if another client overwrites the key."""
        self._closed = threading.Event()
        self._watch_store = store.clone()
        threading.Thread(target=self._watch_epochs, name="lmres-epochs", daemon=True).start()

    def join(self, *, allow_fresh_start: bool = False) -> Epoch:
        """Commit an epoch that includes this replica, and return it.

        Args:
            allow_fresh_start: Whether to ignore that an earlier training has finished, if none of its members is alive.
                Needed with a lighthouse, whose store outlives a training.

        Raises:
            StoreLost: The store is lost.
            ConfigError: A live replica holds the same slot, or has a different number of ranks, or the quorum runs
                another code version.
        """

        def add_self(newest: Epoch | None) -> Epoch | None:
            members = newest.members if newest is not None else ()
            # Another rank of this replica may have added it already.
            if any(member.life == self.local_member.life for member in members):
                return None
            if newest is not None and newest.code_version not in (None, self._code_version):
                raise ConfigError(
                    f"this replica runs code version {self._code_version}, but the run has switched to version"
                    f" {newest.code_version}; only a worker that an agent starts with that version can join"
                )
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
        """Set whether this replica has the training state. Without it, silent members get a longer timeout."""
        self._is_joining = not is_participating

    def record_state_holders(self, heartbeats: Collection[str], step: int) -> None:
        """Record in the store which processes continue training from ``step``, and that all other holders are behind.

        An entry is kept as long as its process exists. Checking that takes a second for each unreachable host.

        Args:
            heartbeats: The heartbeat addresses of the participating processes in this lane.
            step: The step from which they continue.
        """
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
        except StoreError as error:  # the list is written again in the next epoch
            log.debug("failed to record which replicas hold the state; retrying at the next quorum change: %s", error)

    def has_no_live_peers(self) -> bool:
        """Return whether no replica in another slot is alive. Returns False if the store is unavailable."""
        try:
            epoch, _ = self._read_epoch()
        except StoreError:
            return False
        if epoch is None:
            return True
        return not any(self._is_alive(member) for member in epoch.members if member.slot != self.local_member.slot)

    def has_evicted_state_holder(self, step: int, epoch: Epoch) -> bool:
        """Return whether a process outside ``epoch`` still exists and has reached ``step``.

        Such a process rejoins when it resumes. Returns True if the store is unavailable.
        """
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
        """Remove this replica from the quorum, and close the store.

        Args:
            has_finished: Whether the replica completed the training, so that joining replicas have nothing left to do.
                If False, the quorum continues without it.
        """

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
        """Stop watching the epochs and close the store, without notifying the other members."""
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
        """Commit a new epoch with the same members, if epoch ``number`` is still the newest. Waits for the store."""

        def increment(newest: Epoch | None) -> Epoch | None:
            if newest is None:
                return None
            return renew_epoch(newest, number)

        self._commit_or_exit(increment)

    def remove(self, replica: EpochMember, reason: str) -> None:
        """Evict a replica from the quorum, and log the reason. Waits for the store."""
        log.warning("replica %d is lost: %s; removing it from the quorum", replica.slot, reason)

        def remove_replica(newest: Epoch | None) -> Epoch | None:
            # An evicted replica must not evict the remaining members.
            if newest is None or newest.index(self.local_member.life) is None:
                return None
            return remove_member(newest, replica.life, has_finished=False)

        self._commit_or_exit(remove_replica)

    # -- the store -----------------------------------------------------------------------------------------------------

    def _commit(self, change: Callable[[Epoch | None], Epoch | None]) -> Epoch | None:
        """Update the epoch with a compare-and-set, retrying on conflicts, and return the newest epoch.

        Args:
            change: Computes the next epoch from the newest one, or returns None to commit nothing.
        """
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
        """Return the newest epoch and the revision of its key.

        If another client overwrote the key, or a member restored an older epoch, this returns the newest epoch known to
        this process, so that the next commit repairs the key.
        """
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
        """Return each state holder's step by heartbeat address, and the revision of the key. Raises StoreError."""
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
        """Apply the changes atomically if ``key`` is still at ``revision``, and return whether they were applied."""
        txn = Txn(compares=(Compare(key=key, mod_revision=revision),), success=changes)
        return self._store.transact(txn, timeout_ms=_REQUEST_TIMEOUT_MS).succeeded

    def _watch_epochs(self) -> None:
        """Watch the store for new epochs until closed, and repair the key if it was overwritten."""
        store = self._watch_store
        while not self._closed.is_set():
            try:
                # Take this before the read, or a concurrent commit could make the stored epoch look outdated.
                known = self._last_known
                text, _, store_revision = _read_key(store, self._key)
                epoch = None if text is None else decode(Epoch, text)
                if self._closed.is_set():
                    return  # the newest epoch may be the one without this replica
                if epoch is not None and known is not None and is_outdated(epoch, known):
                    self.renew(known.number)
                    continue
                if epoch is not None and (self._newest is None or epoch.number > self._newest.number):
                    self._on_new_epoch(epoch)
                # Use the store's revision. A wait from the key's older revision would return immediately once the store
                # has discarded that part of its history.
                store.wait((self._key,), after_revision=store_revision, timeout_ms=_WATCH_TIMEOUT_MS)
            except RecordError as error:
                log.warning("another client overwrote the quorum membership in the store; retrying: %s", error)
                if self._last_known is not None:
                    self.renew(self._last_known.number)
                time.sleep(_RETRY_DELAY_S)
            except StoreError as error:
                if isinstance(error, StoreLost) and self._store_timeout_s < math.inf:
                    # No agent will stop this process, and joining replicas would start a second, separate training.
                    self._exit_store_lost(error)
                log.debug("failed to read the quorum membership from the store; retrying: %s", error)
                time.sleep(_RETRY_DELAY_S)

    def _on_new_epoch(self, epoch: Epoch) -> None:
        """Wake the threads that wait for an epoch, and monitor this replica's successor in the new ring."""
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
                address,
                self._heartbeat_timeout_s,
                on_death,
                partial(self._eviction_timeout_s, address),
                agent_link.replica_timeout_s,
            )
            if self._closed.is_set():  # a concurrent ``leave`` may have missed the new monitor
                self._monitor.close()

    def _eviction_timeout_s(self, silent_address: str) -> float:
        """Return the extended heartbeat timeout for a silent member, or 0 if the normal timeout applies."""
        # While no replica has a training state, an eviction would restart the program from its beginning.
        outage_timeout_s = agent_link.outage_timeout_s()
        # The network may have returned since the monitor's last attempt. A stopped process gets no more time.
        if outage_timeout_s and (not process_exists(silent_address) or is_alive(silent_address)):
            return outage_timeout_s
        if not self._is_joining:
            return 0.0
        assert self._newest is not None
        try:
            holders, _ = self._read_state_holders()
        except StoreError:  # without the store, no eviction could be committed anyway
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
        """Commit a change, or exit the process if the store is lost and the replicas can no longer agree."""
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
    """Return a key's value, the key's revision and the store's revision. A missing key has None and revision 0."""
    result = store.transact(Txn(success=(Get(key=key),)), timeout_ms=_REQUEST_TIMEOUT_MS)
    (entries,) = result.reads
    if not entries:
        return None, 0, result.revision
    entry = entries[0]
    return entry.value, entry.mod_revision, result.revision

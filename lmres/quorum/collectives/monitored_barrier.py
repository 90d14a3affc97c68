"""Implement the timeout of ``monitored_barrier`` in quorum mode.

Programs use that timeout to notice that another rank has run out of batches. The semantics match gloo's:

- Only rank 0 enforces the timeout of the call. The other ranks use the timeout of the process group.
- After a timeout, the barrier raises RuntimeError on all ranks, including those that arrive later. So do all later
  monitored barriers of the group.

gloo closes its connections on a timeout, which the other replicas would mistake for a failure. The ranks therefore
report their arrival in the run's store, and start a collective only when all have arrived. They do that first within
their replica, and then within their lane. A rank that sees a timeout at one of these levels publishes it at both.

A lost replica causes no timeout, because the timer restarts when the members change. A new epoch with the same members
does not restart it: such epochs are committed repeatedly while the late rank tries to connect another group.
"""

import contextlib
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Literal

import torch.distributed as dist
import xxhash

from lmres.quorum.collectives import gloo
from lmres.quorum.collectives.gloo import GroupBroken, call_as_peer_wait
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.units import UnitTracker
from lmres.system.time_limit import TimeLimit

HEAL_GRACE_S = 60.0
"""Added to the timeout until the first collective after a replica has joined, which may still load its state."""
_MIN_POLL_S = 0.0005
_MAX_POLL_S = 0.1
_RESULT_KEY = "result"


class BarrierTimeout(RuntimeError):
    """A rank has not reached a monitored barrier in time."""


@dataclass(slots=True)
class _StoreBarrier:
    """One rank's view of a barrier in the store. All barriers of a process group reuse the same keys.

    Attributes:
        barrier_id: Distinguishes this barrier from the other barriers of its group.
        ranks: The ranks that must arrive. The first rank collects the arrivals and publishes the result.
        rank: The rank of this process.
        membership_hash: Identifies the set of live replicas. Values written for a different set are ignored.
        missing: On the first rank, the ranks that have not arrived yet.
    """

    store: dist.Store
    prefix: str
    barrier_id: int
    ranks: Sequence[int]
    rank: int
    membership_hash: str = ""
    missing: list[int] = field(init=False)
    _has_reported: bool = False

    def __post_init__(self) -> None:
        self.missing = [rank for rank in self.ranks if rank != self.rank]

    @property
    def _timed_out_value(self) -> str:
        return f"{self.membership_hash} timed out"

    def poll(self, *, give_up: bool) -> Literal["passed", "timed_out", "pending"]:
        """Report this rank's arrival, and return the status of the barrier.

        The result is written with a compare-and-set, so all ranks see the same result.

        Args:
            give_up: Whether to declare a timeout if the barrier has not passed yet.
        """
        passed_value = f"{self.membership_hash} {self.barrier_id}"
        if self.rank == self.ranks[0]:
            self.missing = [rank for rank in self.missing if self._read(str(rank)) != passed_value]
        elif not self._has_reported:
            self.store.set(f"{self.prefix}{self.rank}", passed_value)
            self._has_reported = True

        result = self._read(_RESULT_KEY)
        is_decided = result in (passed_value, self._timed_out_value)
        if not is_decided and (give_up or not self.missing):
            proposal = self._timed_out_value if self.missing else passed_value
            result = self.store.compare_set(self.prefix + _RESULT_KEY, result, proposal).decode()

        if result == passed_value:
            return "passed"
        if result == self._timed_out_value:
            return "timed_out"
        return "pending"

    def has_timed_out(self) -> bool:
        return self._read(_RESULT_KEY) == self._timed_out_value

    def publish_timeout(self) -> None:
        self.store.set(self.prefix + _RESULT_KEY, self._timed_out_value)

    def _read(self, key: str) -> str:
        """Return the value of a key. Unlike ``get``, this does not wait for a key that is missing."""
        return str(self.store.compare_set(self.prefix + key, "", "0").decode())


class BarrierMonitor:
    """Waits until the other ranks of one process group have reached a monitored barrier.

    Args:
        replicas: This process's quorum session.
        tracker: The unit tracker of the group.
        store: The store that torch passed to the group.
        rank: The rank of this process in the group.
        ranks_per_replica: How many ranks of each replica are in the group.
        group_timeout: The timeout with which the program created the group.
    """

    def __init__(
        self,
        replicas: QuorumSession,
        tracker: UnitTracker,
        store: dist.Store | None,
        *,
        rank: int,
        ranks_per_replica: int,
        group_timeout: timedelta,
    ) -> None:
        self._replicas = replicas
        self._tracker = tracker
        self._store = store
        self._rank = rank
        self._ranks_per_replica = ranks_per_replica
        self._group_timeout = group_timeout
        self._timeout = group_timeout
        self._wait_all_ranks = False
        self._num_calls = 0
        self._limits: dict[tuple[str, ...], TimeLimit] = {}  # timers of the current barrier, by level and members
        self._replica_prefix: str | None = None
        if ranks_per_replica > 1 and store is not None:
            prefix = f"{replicas.membership.local_member.life}/monitored/"
            use_count = store.add(f"{prefix}uses/{rank}", 1)  # torch reuses the names of destroyed groups
            self._replica_prefix = f"{prefix}{use_count}/"

    def begin(self, timeout: timedelta | None, *, wait_all_ranks: bool) -> None:
        """Start the next barrier, with the arguments of ``torch.distributed.monitored_barrier``."""
        self._num_calls += 1
        self._limits.clear()
        self._timeout = self._group_timeout if timeout is None else timeout
        self._wait_all_ranks = wait_all_ranks

    def wait_for_replica(self) -> None:
        """Wait for the ranks of this replica. Raises BarrierTimeout."""
        arrivals = self._replica_barrier()
        if arrivals is not None:
            while not call_as_peer_wait(self._wait, arrivals, self._lane_barrier()):
                time.sleep(_MAX_POLL_S)  # a thread of ``QuorumSession`` enters the next epoch

    def wait_for_lane(self) -> None:
        """Wait for the other replicas, inside the barrier's unit. Raises BarrierTimeout and GroupBroken."""
        arrivals = self._lane_barrier()
        if arrivals is not None and not call_as_peer_wait(self._wait, arrivals, self._replica_barrier()):
            raise GroupBroken("the quorum changed during a monitored barrier")

    def timeout_error(self, missing: Sequence[int] = ()) -> BarrierTimeout:
        """Build the timeout error. Its message begins like gloo's, because programs match on that text."""
        if not missing:
            return BarrierTimeout(
                f"Rank {self._rank} successfully reached monitoredBarrier, but a rank of the group was too late"
            )
        if self._wait_all_ranks:
            late_ranks = f"Ranks {', '.join(map(str, missing))}"
        else:
            late_ranks = f"Rank {missing[0]}"
        timeout_ms = self._timeout // timedelta(milliseconds=1)
        return BarrierTimeout(f"[Rank {self._rank}]: {late_ranks} failed to pass monitoredBarrier in {timeout_ms} ms")

    def _replica_barrier(self) -> _StoreBarrier | None:
        if self._replica_prefix is None:
            return None
        first_rank = self._rank - self._rank % self._ranks_per_replica
        ranks = range(first_rank, first_rank + self._ranks_per_replica)
        return _StoreBarrier(self._store, self._replica_prefix, self._num_calls, ranks, self._rank)

    def _lane_barrier(self) -> _StoreBarrier | None:
        replicas = self._replicas
        active_epoch = replicas.connector.active
        if len(active_epoch.slots) < 2:
            return None
        rank_in_replica = self._rank % self._ranks_per_replica
        ranks = [slot * self._ranks_per_replica + rank_in_replica for slot in sorted(active_epoch.slots)]
        prefix = f"monitored/{replicas.rank}/{self._tracker.group_id}/"
        membership_hash = xxhash.xxh3_64_hexdigest(" ".join(active_epoch.incarnations).encode())
        return _StoreBarrier(
            replicas.barrier_store(), prefix, self._tracker.num_started, ranks, self._rank, membership_hash
        )

    def _wait(self, barrier: _StoreBarrier, other_barrier: _StoreBarrier | None) -> bool:
        """Poll a barrier until all ranks have arrived. Return False if the membership epoch ends first.

        Args:
            barrier: The barrier to wait for, at the level of the replica or of the lane.
            other_barrier: The barrier at the other level, if any. A timeout in either barrier fails both.

        Raises:
            BarrierTimeout: A rank did not arrive in time.
        """
        connector = self._replicas.connector
        epoch = connector.active
        is_first_rank = self._rank == min(epoch.slots, default=0) * self._ranks_per_replica
        timeout = self._timeout if is_first_rank else self._group_timeout
        limit_s = timeout.total_seconds()
        if self._replicas.may_be_healing:
            limit_s += HEAL_GRACE_S
        limit = self._limits.setdefault((barrier.prefix, *epoch.incarnations), TimeLimit(limit_s))

        poll_interval_s = _MIN_POLL_S
        while True:
            has_epoch_ended = connector.active is not epoch or (
                not self._replicas.is_joining and connector.is_broken(epoch)
            )
            is_overdue = limit.is_expired() and not has_epoch_ended
            try:
                give_up = is_overdue or (other_barrier is not None and other_barrier.has_timed_out())
                status = barrier.poll(give_up=give_up)
            except RuntimeError:  # no rank can report while the store is down; the agents handle a lost store
                status = "pending"
                limit.restart()

            if status == "passed":
                return True
            if status == "timed_out":
                if other_barrier is not None:
                    with contextlib.suppress(RuntimeError):  # best effort: the ranks there have their own timeouts
                        other_barrier.publish_timeout()
                raise self.timeout_error(barrier.missing if is_first_rank else ())
            if has_epoch_ended:
                return False

            if gloo.on_wait is not None:
                gloo.on_wait()
            time.sleep(poll_interval_s)
            poll_interval_s = min(1.5 * poll_interval_s, _MAX_POLL_S)

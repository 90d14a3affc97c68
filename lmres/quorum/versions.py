"""Coordinate the replicas that ``lmres update``, or its rollback, starts together.

A replica normally outlives the failure of another. In the trial of a new code version it must not: its next snapshot
would replace the one to which all replicas have to return. The replicas therefore wait for each other at the last step
of the trial. If one never arrives, the agents stop the others and roll the update back.
"""

import contextlib
import logging
import math
import os
import time
from datetime import timedelta

import msgspec

from lmres.adapters.runtime import agent_link
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.torch_store import RunStore
from lmres.rendezvous.protocol.codec import decode
from lmres.rendezvous.protocol.records import RunKeys, TrainingStarted
from lmres.store.api import Store

log = logging.getLogger("lmres")

VERSION_ENV = "LMRES_QUORUM_VERSION"
ROLLBACK_START_TIMEOUT_S = 60.0
"""How long a ``Manager`` waits for the other replicas after a rollback, before it trains without them."""
_POLL_INTERVAL = timedelta(seconds=0.5)
_RETRY_DELAY_S = 0.02


class ReplicaVersion(msgspec.Struct, frozen=True, kw_only=True):
    """What an agent tells its workers about their code version. The defaults apply to a program without agents.

    Attributes:
        number: The number of the code version.
        from_step: The last step that earlier versions made.
        trial_until_step: The last step of the version's trial, or 0 if these workers do not start a trial.
        is_rollback: Whether these workers start because another version has failed its trial.
        group: The index of the replica group.
        generation: The generation that starts these workers.
    """

    number: int = 1
    from_step: int = 0
    trial_until_step: int = 0
    is_rollback: bool = False
    group: int = 0
    generation: int = 0

    @staticmethod
    def from_env() -> "ReplicaVersion":
        return msgspec.json.decode(os.environ.get(VERSION_ENV, "{}"), type=ReplicaVersion)

    def program_prefix(self, keys: RunKeys) -> str:
        """Return the key prefix for what the replicas share about their program, which differs between versions."""
        if self.number == 1:
            return f"{keys.quorum}program/"
        return f"{keys.quorum}program.{self.number}/"


class VersionSwitch:
    """The barriers at the start and at the end of a trial. They do nothing unless the code version has just changed.

    Create this before the replica joins the quorum. All ranks of a replica must make the same calls.
    """

    def __init__(self, replicas: QuorumSession, store: Store, keys: RunKeys) -> None:
        self._version = ReplicaVersion.from_env()
        self._replicas = replicas
        self._store = store
        self._prefix = f"{keys.replica_start_prefix(self._version.generation)}switch/"
        self._is_on_trial = self._version.trial_until_step > 0
        self._groups: tuple[int, ...] = ()
        if self._is_on_trial or self._version.is_rollback:
            with contextlib.closing(RunStore(store.clone(), "")) as records:
                record = records.get(keys.key(TrainingStarted))
            self._groups = decode(TrainingStarted, record.decode()).groups

    def wait_for_start(self) -> int | None:
        """Wait until the other replicas can join, and return how many members the first quorum needs, or None."""
        timeout_s = math.inf if self._is_on_trial else ROLLBACK_START_TIMEOUT_S
        if self._groups and self._barrier("start", timeout_s):
            return max(len(self._groups), self._replicas.config.min_replicas)
        return None

    def is_trial_end(self, step: int) -> bool:
        """Return whether ``end_trial`` is due at the boundary after ``step``."""
        return self._is_on_trial and step >= self._version.trial_until_step

    def end_trial(self) -> None:
        """Block until all replicas have completed the trial. The agents limit the wait."""
        self._is_on_trial = False
        self._barrier("end", math.inf)

    def _barrier(self, name: str, timeout_s: float) -> bool:
        """Wait for all ranks of all started replicas, and return whether they arrived in time."""
        ranks = self._replicas.ranks
        ranks.allreduce_max(0, allow_reconfigure=False)
        has_arrived = self._replicas.rank == 0 and self._wait_for_groups(name, timeout_s)
        return any(ranks.allreduce_max(has_arrived, allow_reconfigure=False))

    def _wait_for_groups(self, name: str, timeout_s: float) -> bool:
        session = agent_link.current()
        deadline_s = time.monotonic() + timeout_s
        with contextlib.closing(RunStore(self._store.clone(), f"{self._prefix}{name}/")) as store:
            while time.monotonic() < deadline_s:
                if session is not None:
                    session.mark_progress()
                try:
                    store.set(str(self._version.group), "")
                    store.wait([str(group) for group in self._groups], _POLL_INTERVAL)
                except RuntimeError as error:  # a replica is late, or the store is unavailable
                    log.debug("still waiting for the other replicas after a change of the code version: %s", error)
                    time.sleep(_RETRY_DELAY_S)
                else:
                    return True
        return False

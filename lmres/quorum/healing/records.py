"""The records through which the workers of a quorum tell each other, and the agents, how far training has come."""

import json
from dataclasses import replace

from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.versions import ReplicaVersion
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.records import RunKeys, TrainingStarted
from lmres.store.api import Store


class TrainingRecords:
    """Store records that tell a starting worker whether the quorum has started, and in which loop it trains.

    All methods raise RuntimeError if the store fails.

    Args:
        store: The run's store.
        keys: The layout of the run's keys.
        rank: The rank of this process within its replica. Each lane has its own call path.
    """

    def __init__(self, store: Store, keys: RunKeys, rank: int) -> None:
        self._started_store = RunStore(store.clone(), "")
        self._started_key = keys.key(TrainingStarted)
        self._call_path_store = RunStore(store.clone(), f"{ReplicaVersion.from_env().program_prefix(keys)}route/")
        self._rank = str(rank)

    def _read(self) -> TrainingStarted:
        record = self._started_store.find(self._started_key)
        if record is None:
            return TrainingStarted(has_begun=False)
        return decode(TrainingStarted, record.decode())

    def has_started(self) -> bool:
        return self._read().has_begun

    def starting_groups(self) -> tuple[int, ...]:
        """Return the replica groups that form the initial quorum, or nothing if it needs all of them."""
        return self._read().groups

    def set_started(self, has_started: bool) -> None:
        if has_started != self.has_started():  # each write wakes agents
            self._started_store.set(self._started_key, encode(TrainingStarted(has_begun=has_started)))

    def set_awaits_all(self, awaits_all: bool) -> None:
        """Record whether training waits for the missing replicas."""
        started = self._read()
        if started.has_begun and started.awaits_all != awaits_all:
            self._started_store.set(self._started_key, encode(replace(started, awaits_all=awaits_all)))

    def read_call_path(self) -> object:
        """Return the training loop's call path as decoded JSON, or None if no replica has completed a step."""
        return json.loads(self._call_path_store.find(self._rank) or "null")

    def write_call_path(self, call_path: object) -> None:
        self._call_path_store.set(self._rank, json.dumps(call_path))

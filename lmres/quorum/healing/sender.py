"""The donor's side of healing: capture an unchanged program's state at its loop head for joining replicas.

``receiver.py`` is the joining replica's side.
"""

import json
import logging
from collections.abc import Callable, Sequence

import torch
from torch.distributed import distributed_c10d

from lmres.autoresume.replica import buckets
from lmres.autoresume.replica.boundary import DonorState, StepBoundary
from lmres.autoresume.replica.engine import ReplicaEngine
from lmres.quorum.collectives.gradients import GradientGroup, ddp_modules, sync_replicated_dtensors
from lmres.quorum.collectives.program_group import ProgramGroup, SetupResultCache
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.state_transfer import ReplicatedProgram
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.collectives.transport import ConcatenatedTensors
from lmres.quorum.versions import ReplicaVersion
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.records import RunKeys, TrainingStarted
from lmres.store.api import Store

log = logging.getLogger("lmres")

BUCKET_REBUILD_STEPS = 2
"""DDP rebuilds its buckets in the forward pass after the first step, or after the second with ``static_graph``."""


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

    def read_call_path(self) -> object:
        """Return the training loop's call path as decoded JSON, or None if no replica has completed a step."""
        return json.loads(self._call_path_store.find(self._rank) or "null")

    def write_call_path(self, call_path: object) -> None:
        self._call_path_store.set(self._rank, json.dumps(call_path))


class HealSender(ReplicatedProgram):
    """The ``ReplicatedProgram`` of an unchanged program: reports its step boundaries, and donates its state.

    The constructor registers the instance with both the engine and the session.

    Args:
        engine: Tracks the program and captures its state.
        replicas: This process's quorum session.
        records: Where the training loop's call path is published.
        setup_results: The cache of setup collectives, which is disabled once training begins.
        boundary_hooks: Called with the step at each step boundary, before any reconfiguration.
        donation_hooks: Called with the step before the state may be sent to a joining replica.
    """

    def __init__(
        self,
        engine: ReplicaEngine,
        replicas: QuorumSession,
        records: TrainingRecords,
        setup_results: SetupResultCache,
        *,
        boundary_hooks: Sequence[Callable[[int], None]] = (),
        donation_hooks: Sequence[Callable[[int], None]] = (),
    ) -> None:
        self._engine = engine
        self._replicas = replicas
        self._records = records
        self._setup_results = setup_results
        self._boundary_hooks = boundary_hooks
        self._donation_hooks = donation_hooks
        self._boundary: StepBoundary | None = None
        self._published_paths: set[object] = set()
        self._first_step: int | None = None
        engine.set_callbacks(self.on_step_boundary, self.before_state_change)
        replicas.set_program(self)

    # -- called by the engine ------------------------------------------------------------------------------------------

    def on_step_boundary(self, step: int, boundary: StepBoundary) -> None:
        """Run the boundary hooks, and let replicas join if they can be healed at this boundary."""
        self._setup_results.disable()
        for hook in self._boundary_hooks:
            hook(step)
        if not self._engine.is_protected:
            self._replicas.refuse_donation(
                "its training state cannot be captured (see its protection_off event for the reason)"
            )
        elif boundary.is_reachable:
            self._boundary = boundary
            try:
                self._reconfigure_if_due(step, boundary)
            finally:  # the program's variables change from now on
                self._boundary = None
                self._replicas.disallow_donation()

    def _reconfigure_if_due(self, step: int, boundary: StepBoundary) -> None:
        """Publish the call path, and pass the boundary to the session unless DDP has yet to rebuild its buckets."""
        call_path = boundary.call_path()
        if call_path not in self._published_paths:  # the program may alternate between two loops
            self._publish_call_path(call_path)

        if self._first_step is None:
            self._first_step = step
        is_past_bucket_rebuild = step >= self._first_step + BUCKET_REBUILD_STEPS
        # If a replica joins as the first rank before the rebuild, all replicas get a slow bucket order. That is still
        # better than running a step with too few replicas.
        may_order_later = self._replicas.config.min_replicas > 1
        if is_past_bucket_rebuild or buckets.can_transfer_bucket_orders(ddp_modules(), allow_pending=may_order_later):
            self._replicas.on_step_boundary(step)

    def _publish_call_path(self, call_path: object) -> None:
        def write() -> None:
            try:
                self._records.write_call_path(call_path)
            except RuntimeError as error:  # a joining replica also learns the call path from the first response
                log.debug("failed to store the training loop's location; joining replicas get it later: %s", error)

        self._published_paths.add(call_path)
        self._replicas.threads.start(write, "lmres-route")

    def before_state_change(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Disallow donation and synchronize replicated DTensor gradients, before the parameters are updated."""
        self._replicas.disallow_donation()
        self._setup_results.disable()
        if self._replicas.ranks.size > 1 and optimizer is not None:
            sync_replicated_dtensors(
                parameter.grad for group in optimizer.param_groups for parameter in group["params"]
            )

    # -- called by the quorum session ----------------------------------------------------------------------------------

    def completed_steps(self) -> int:
        return self._engine.steps

    def call_site(self) -> str:
        return self._engine.call_site()

    def before_donation(self, step: int) -> None:
        for hook in self._donation_hooks:
            hook(step)

    def before_restart_all(self) -> None:
        self._records.set_started(False)

    def get_state(self, *, variables_only: bool) -> DonorState:
        assert self._boundary is not None
        snapshot = self._boundary.snapshot()
        omitted = snapshot.deferrable_tensors() if variables_only else frozenset()
        parts = tuple(map(ConcatenatedTensors, snapshot.byte_chunks(omitted)))
        donor_state = DonorState(self._replicas.step, parts, omitted)
        if variables_only:
            self._publish_call_path(self._boundary.call_path())
            return donor_state._replace(is_complete=False, state_bytes=snapshot.nbytes)

        # A program destroys the groups that it no longer needs, but the group of a discarded DDP module stays
        # registered. So only the newest DDP group is required.
        live_groups = (group for group in distributed_c10d._world.pg_map if isinstance(group, ProgramGroup))
        required = {group.tracker.group_id for group in live_groups if not isinstance(group, GradientGroup)}
        newest_ddp_group = max(ddp_modules(), default=None)
        if newest_ddp_group is not None:
            required.add(newest_ddp_group)
        groups = tuple((tracker.call_site, tracker.group_id in required) for tracker in self._replicas.trackers)
        return donor_state._replace(orders=buckets.bucket_orders(ddp_modules()), groups=groups)

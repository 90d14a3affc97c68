"""The donor's side of healing: capture an unchanged program's state at its loop head for joining replicas.

``receiver.py`` is the joining replica's side.
"""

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
from lmres.quorum.collectives.transport import ConcatenatedTensors
from lmres.quorum.healing.records import TrainingRecords

log = logging.getLogger("lmres")

BUCKET_REBUILD_STEPS = 2
"""DDP rebuilds its buckets in the forward pass after the first step, or after the second with ``static_graph``."""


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
        wait_if_due: Called at each boundary at which replicas can be healed, and may wait for them there.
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
        wait_if_due: Callable[[int, StepBoundary], None] | None = None,
    ) -> None:
        self._wait_if_due = wait_if_due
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
            if self._wait_if_due is not None:
                self._wait_if_due(step, boundary)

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

    def heal_obstacle(self) -> str:
        samples = self._engine.lost_samples
        return samples and f"{samples} differs between ranks, and has changed while a replica was missing"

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

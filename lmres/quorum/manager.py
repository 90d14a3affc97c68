"""The ``Manager``, which drives a fault-tolerant training loop in quorum mode. Mirrors ``torchft.manager``.

If a replica dies, the remaining replicas finish the current step without it, so the step is not lost. A joining replica
receives the training state when the quorum begins a step.
"""

import atexit
import contextlib
import logging
import os
import threading
import zlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import timedelta
from enum import Enum, auto
from typing import Any, Protocol, TypeVar

import torch
import torch.distributed as dist

from lmres.adapters.runtime import agent_link
from lmres.adapters.runtime.device_waits import is_in_backward
from lmres.autoresume.replica.manager_snapshots import ManagerSnapshots, leave_state_to_manager
from lmres.errors import ConfigError, ProgramError
from lmres.policy.messages import format_value
from lmres.policy.values import parse_number
from lmres.quorum.checkpointing import CheckpointTransport, PGTransport
from lmres.quorum.collectives.device import reject_graph_capture
from lmres.quorum.collectives.gloo import allreduce_options
from lmres.quorum.collectives.nccl import NcclAvailability
from lmres.quorum.collectives.reductions import Reduction, ReductionBatch
from lmres.quorum.collectives.states import JoiningQuorum, QuorumConfig
from lmres.quorum.collectives.works import LaterWork
from lmres.quorum.endpoint import connect_replica, leave_quorum, resolve_placement
from lmres.quorum.epoch import NO_TIMELINE, HeldState
from lmres.quorum.manager_state import CheckpointTransportAdapter, ManagerState
from lmres.quorum.process_group import TIMEOUT, ProcessGroup, ProcessGroupGloo, ProcessGroupNCCL, unwrapped
from lmres.quorum.state_sizes import HealMemory, publish_state_sizes
from lmres.quorum.versions import VersionSwitch
from lmres.system.time_limit import TimeLimit

log = logging.getLogger("lmres")

JOIN_S = 1.0
"""How long a step waits for a joining replica, unless the lighthouse's ``join_timeout_ms`` is longer."""
_OVERDUE_POLL_S = 0.5
_NO_DIGEST = -1 << 40
"""The contributor digest of a rank that has reduced nothing. It is below every real digest and its negation."""
_T = TypeVar("_T")


class WorldSizeMode(Enum):
    """Determines which replicas contribute to an average.

    Attributes:
        DYNAMIC: All live replicas contribute.
        FIXED_WITH_SPARES: Not supported. ``Manager`` raises ConfigError.
    """

    DYNAMIC = 0
    FIXED_WITH_SPARES = 1


class _Phase(Enum):
    NEW = auto()
    JOINING = auto()  # a member whose first ``start_quorum`` has not returned
    JOINED = auto()
    SHUT_DOWN = auto()


class Assigner(Protocol):
    """The interface of ``SampleAssigner`` that a training step uses. That class documents the methods."""

    is_idle: bool

    def count(self) -> Reduction: ...
    def contributors(self) -> int: ...
    def skip(self) -> None: ...
    def check_counted(self) -> None: ...


class Manager:
    """Coordinates fault-tolerant training steps between this process and the other replicas.

    The manager joins the quorum, reduces tensors across the live replicas, and heals replicas that join or fall behind.
    Create one on every rank of every replica, before the training loop.

    A step consists of ``start_quorum``, any number of ``allreduce`` calls, and ``should_commit``. ``Optimizer`` and
    ``DistributedDataParallel`` make these calls, so most programs do not need to. Except for ``report_error``, the
    methods may only be called from the training thread.

    Args:
        pg: The process group that selects the backend between replicas. Defaults to NCCL for GPU tensors and gloo for
            all other tensors. With a lighthouse, a replica skips its step if the quorum has waited for it longer than
            the group's timeout plus ``join_timeout_ms``.
        load_state_dict: A function that loads the program's state, which comes from another replica or from the agent's
            vault.
        state_dict: A function that returns the program's state.
        min_replica_size: The minimum number of replicas. Training waits while there are fewer. The lighthouse may
            require more.
        use_async_quorum: Must be False for ``DiLoCo``. It has no other effect: a step always waits for the quorum.
        timeout: How long a replica may send no heartbeat before the quorum continues without it. The lighthouse's
            ``heartbeat_timeout_ms`` applies if it is shorter. Without agents, this also limits how long a donor's
            ``state_dict`` may take before another replica sends the state instead.
        quorum_timeout: The default timeout of ``start_quorum``.
        connect_timeout: The timeout for the initial connection to the lighthouse. Defaults to one minute.
        rank: The rank of this process within its replica. Defaults to ``RANK``.
        world_size: The number of processes in the replica. Defaults to ``WORLD_SIZE``.
        world_size_mode: Must be ``WorldSizeMode.DYNAMIC``.
        store_addr: The host of the ``TCPStore`` that the replica's ranks share. Defaults to ``MASTER_ADDR``.
        store_port: The port of that store. Defaults to ``MASTER_PORT``.
        lighthouse_addr: The address of the lighthouse. Defaults to ``TORCHFT_LIGHTHOUSE``. Ignored under lmres agents,
            which replace the lighthouse.
        replica_id: The name of this replica. Its trailing digits select the replica's slot. Without trailing digits,
            the replica takes a free slot.
        port: Ignored with a warning, because replicas run no manager server.
        hostname: The address at which other replicas reach this process. Ignored under lmres agents, or if
            ``LMRES_QUORUM_LOCAL_ADDR`` is set.
        heartbeat_interval: Ignored with a warning.
        checkpoint_transport: The transport that sends the state to a joining replica. By default, the existing
            connections between the replicas are used. Each call may take ``timeout`` plus one second per 10 MB.
        init_sync: Whether all replicas start from the state of the first replica.
        max_retries: The maximum number of consecutive skipped steps, beyond which ``should_commit`` raises. None means
            no limit.
        quorum_retries: Ignored with a warning, because a replica retries until its timeout expires.

    Raises:
        ConfigError: If no lighthouse or endpoint is configured, or an argument requests an unsupported feature.
        TimeoutError: If the lighthouse does not respond.
    """

    first: object = None
    """The ``Optimizer`` that begins and commits each step: the first one whose ``zero_grad`` was called."""

    def __init__(
        self,
        pg: ProcessGroup | None = None,
        load_state_dict: Callable[[Any], None] | None = None,
        state_dict: Callable[[], object] | None = None,
        min_replica_size: int = 1,
        use_async_quorum: bool = True,
        timeout: timedelta = timedelta(seconds=5),
        quorum_timeout: timedelta | None = None,
        connect_timeout: timedelta | None = None,
        rank: int | None = None,
        world_size: int | None = None,
        world_size_mode: WorldSizeMode = WorldSizeMode.DYNAMIC,
        store_addr: str | None = None,
        store_port: int | None = None,
        lighthouse_addr: str | None = None,
        replica_id: str | None = None,
        port: int | None = None,
        hostname: str | None = None,
        heartbeat_interval: timedelta | None = None,
        checkpoint_transport: CheckpointTransport[Any] | None = None,
        init_sync: bool = True,
        max_retries: int | None = None,
        quorum_retries: int = 0,
    ) -> None:
        _check_arguments(pg, world_size_mode, checkpoint_transport)
        _warn_of_unused_arguments(
            port=port, heartbeat_interval=heartbeat_interval, quorum_retries=quorum_retries or None
        )
        worker = agent_link.current()
        if worker is not None:
            leave_state_to_manager(worker)

        self._pg = pg
        self._transport = checkpoint_transport
        self._use_async_quorum = use_async_quorum
        self._timeout_s = _resolve_timeout_s("TORCHFT_TIMEOUT_SEC", timeout) or 5.0
        self._quorum_timeout_s = _resolve_timeout_s("TORCHFT_QUORUM_TIMEOUT_SEC", quorum_timeout)
        self._initial_held_state = HeldState.INITIAL if init_sync else HeldState.IDENTICAL
        self._max_retries = max_retries
        self._commit_failures = 0

        if pg is None:
            uses_nccl = torch.cuda.is_available()
        else:
            uses_nccl = isinstance(unwrapped(pg), ProcessGroupNCCL)
        config = QuorumConfig(min_replicas=max(1, min_replica_size), nccl=NcclAvailability() if uses_nccl else None)
        if worker is None:  # without an agent, nothing would restart an evicted replica
            config = replace(config, can_rejoin=True, state_dict_timeout_s=self._timeout_s)
        self._connection = connect_replica(
            resolve_placement(replica_id, rank, world_size, store_addr, store_port),
            config,
            timeout_s=self._timeout_s,
            lighthouse=lighthouse_addr,
            connect_timeout_s=_resolve_timeout_s("TORCHFT_CONNECT_TIMEOUT_SEC", connect_timeout),
            address=hostname,
        )
        self.replicas = self._connection.replicas
        lighthouse = self._connection.lighthouse
        self._join_timeout_s = JOIN_S
        if lighthouse is not None:
            self._join_timeout_s = max(JOIN_S, lighthouse.join_timeout_ms / 1000)

        self._state = ManagerState(self._on_step_skipped, self._wrap_transport())
        if load_state_dict is not None and state_dict is not None:
            self.register_state_dict_fn("default", load_state_dict, state_dict)
        self.replicas.set_program(self._state)
        self.reductions = ReductionBatch(self.replicas, self.replicas.new_tracker())
        self._deferred_writes: list[Reduction] | None = None
        self._has_published_sizes = False
        self._heal_memory: HealMemory | None = HealMemory(self.replicas)
        self._phase = _Phase.NEW
        self._snapshots: ManagerSnapshots | None = None
        self._switch: VersionSwitch | None = None
        self._wrapped_optimizers: list[torch.optim.Optimizer] = []
        self._error: Exception | None = None
        self._quorum_timeout_error: TimeoutError | None = None
        """The error of the last ``start_quorum``, if it timed out."""
        self._step_lock = threading.Lock()
        """Held while the replica's ranks begin or end a step, because they must all see the same errors then."""
        self.assigner: Assigner | None = None
        """The sample assigner, if a ``DistributedSampler`` was created with this manager."""

        self._apply_group_timeout(unwrapped(pg))
        atexit.register(self.shutdown)

    def _apply_group_timeout(self, group: ProcessGroupGloo | None) -> None:
        """Use the group's timeout to limit how long the quorum waits for this replica. Requires a lighthouse."""
        if self._connection.lighthouse is not None:
            group_timeout = TIMEOUT
            if group is not None and group.timeout:
                group_timeout = group.timeout
            limit_s = group_timeout.total_seconds() + self._join_timeout_s
            self.replicas.threads.start(lambda: self._skip_when_overdue(limit_s), "lmres-overdue")
        elif group is not None and group.timeout is not TIMEOUT:  # the timeout was set explicitly
            log.warning(
                "without a lighthouse, Manager does not use the timeout of its process group; "
                "hangs are only detected if the program runs under lmres agents"
            )

    def _wrap_transport(self) -> CheckpointTransportAdapter | None:
        """Return an adapter for ``checkpoint_transport``, or None to use the built-in transport."""
        transport = self._transport
        if transport is None:
            return None

        if isinstance(transport, PGTransport):
            pg = unwrapped(transport.pg)
            if pg is None:
                log.warning(
                    "Manager does not use checkpoint_transport, because its process group is not a ProcessGroupGloo or "
                    "ProcessGroupNCCL; using the built-in transport instead"
                )
                return None
        else:
            pg = unwrapped(self._pg)
        return CheckpointTransportAdapter(transport, pg, self.replicas.state_transfer, self._timeout_s)

    def _on_step_skipped(self, error: Exception) -> None:
        log.warning("%s; this replica skips the current step and loads the newest state before the next one", error)
        self._error = error

    @property
    def _timeout(self) -> timedelta:
        """The effective ``timeout``, under torchft's private name, which TorchTitan reads."""
        return timedelta(seconds=self._timeout_s)

    @property
    def _has_joined(self) -> bool:
        return self._phase is _Phase.JOINED

    def _skip_when_overdue(self, limit_s: float) -> None:
        """Skip the step whenever this replica's program keeps the quorum waiting for ``limit_s``.

        Runs in a background thread. A late replica is not evicted, because it may just be evaluating or compiling.
        Instead, a member that has waited ``limit_s`` for a collective unit sets a key in the store. A member whose
        program is outside the collectives for the same time skips the step if it finds that key. If all replicas are
        late, no key is set.
        """
        replicas = self.replicas
        connector = self.replicas.connector
        tracker = self.reductions.tracker
        limit = TimeLimit(limit_s, _OVERDUE_POLL_S)
        wait_limit = TimeLimit(limit_s, _OVERDUE_POLL_S)
        finished = tracker.num_finished
        while not replicas.threads.stopping.wait(_OVERDUE_POLL_S):
            if tracker.num_finished != finished or replicas.is_joining or len(replicas.slots) < 2:
                finished = tracker.num_finished
                limit.restart()
                wait_limit.restart()
                continue

            with replicas.gate.try_exclusive() as is_outside:
                is_waiting = not is_outside and (tracker.num_started > finished or replicas.training_step() is None)
            if is_waiting:  # a long state transfer does not make its donor late
                limit.restart()
            else:  # this replica's own steps, such as DiLoCo's local ones, are no wait
                wait_limit.restart()
            has_waited = wait_limit.is_expired()
            is_late = limit.is_expired() and is_outside
            if has_waited or is_late:
                store = connector.open_store(f"{connector.last_committed}/{replicas.rank}/")
                key = f"overdue/{finished + 1}"
                with contextlib.suppress(RuntimeError), contextlib.closing(store):  # a lost store is reported elsewhere
                    if has_waited:
                        store.set(key, "")
                    if is_late and store.check([key]) and tracker.num_finished == finished:
                        error = TimeoutError(f"the other replicas waited {limit_s:g} s for this replica")
                        log.warning("%s; they continue without it, and it loads their state at its next step", error)
                        self.report_error(error)
                        limit.restart()

    def assign_with(self, assigner: Assigner) -> None:
        """Register the object that counts each step's samples. Only ``DistributedSampler`` should call this."""
        self.assigner = assigner

    # -- the program's state -------------------------------------------------------------------------------------------

    def register_state_dict_fn(
        self, key: str, load_state_dict: Callable[[Any], None], state_dict: Callable[[], object]
    ) -> None:
        """Register additional state that joining replicas receive.

        Call this on all ranks of all replicas, before the first step. Both functions are called within ``start_quorum``
        on all ranks of a replica, so they may run collectives within the replica.

        Args:
            key: A unique name for this state. Must be the same on all replicas.
            load_state_dict: A function that loads what ``state_dict`` returned on the same rank of another replica.
            state_dict: A function that returns the state.

        Raises:
            ValueError: If the key is already registered.
        """
        if key in self._state.state_dict_fns:
            raise ValueError(f"a state dict function is already registered under the key {key!r}")
        self._state.state_dict_fns[key] = load_state_dict, state_dict

    def set_state_dict_fns(self, load_state_dict: Callable[[Any], None], state_dict: Callable[[], object]) -> None:
        """Register the program's state, for programs that create the manager before the model.

        This calls ``register_state_dict_fn`` with a fixed key, so a second call raises ValueError.
        """
        self.register_state_dict_fn("set_state_dict_fns", load_state_dict, state_dict)

    def allow_state_dict_read(self) -> None:
        """Do nothing. Provided for compatibility with torchft, which needs this call after the optimizer step.

        No lock is needed here, because no background thread reads the state.
        """

    def disallow_state_dict_read(self) -> None:
        """Do nothing. Provided for compatibility with torchft, which needs this call before the optimizer step.

        No lock is needed here, because no background thread reads the state.
        """

    def state_dict(self) -> dict[str, int]:
        """Return the counters ``step`` and ``batches_committed``. Include them in every user checkpoint."""
        return self._state.counters()

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """Restore the manager's counters from a user checkpoint.

        Call this on all ranks before the first step, because the replica with the highest step sends its state to the
        other replicas.

        Args:
            state_dict: The result of an earlier call of ``state_dict``.
        """
        self._state.set_counters(state_dict)

    def _load_received_state(self, received: object) -> None:
        """Load a donor's state. The caller must hold the step lock.

        The lock is released meanwhile, so that this replica can skip the step if loading takes too long.
        """
        self._step_lock.release()
        try:
            self._state.load(received)
        finally:
            self._step_lock.acquire()

    # -- a step --------------------------------------------------------------------------------------------------------

    def start_quorum(
        self, allow_heal: bool = True, shrink_only: bool = False, timeout: timedelta | None = None
    ) -> None:
        """Begin a step with all live replicas.

        Call this once per step on all ranks, before the forward pass. ``Optimizer.zero_grad`` does so automatically. A
        replica that is joining or has skipped a step loads the state of another replica here. The call blocks during a
        state transfer, and while there are fewer than ``min_replica_size`` replicas.

        Args:
            allow_heal: Must be True.
            shrink_only: Must be False.
            timeout: How long to wait for other replicas. Defaults to ``quorum_timeout``, or no limit if that is unset.

        Raises:
            ConfigError: If ``allow_heal`` is False or ``shrink_only`` is True. New replicas can always join.
            TimeoutError: If too few replicas joined, or the state did not arrive, within ``timeout``. Call the method
                again to keep waiting.
            RuntimeError: If the manager has been shut down.
            SystemExit: With code 0, if this replica is joining and the quorum has already finished training.
        """
        if shrink_only or not allow_heal:
            raise ConfigError(
                "start_quorum does not support shrink_only=True or allow_heal=False: new replicas can always join"
            )
        if self._phase is _Phase.SHUT_DOWN:
            raise ProgramError("this Manager has been shut down; create a new one to rejoin the quorum")

        timeout_s = self._quorum_timeout_s if timeout is None else timeout.total_seconds()
        self._state.optimizer = getattr(self.first, "optim", None)
        with self._step_lock:
            if not self._has_joined or self._quorum_timeout_error is not None:
                has_failed = True
            else:
                (any_rank_failed,) = self._sync_error()
                has_failed = bool(any_rank_failed)
            if has_failed:
                self._error = None
                self._quorum_timeout_error = None

            self.replicas.contributors.begin_step()
            waiting_for = f"a quorum, which needs {self.replicas.config.min_replicas} replicas"
            try:
                with self.replicas.connector.deadline.within(timeout_s, waiting_for):
                    if self._has_joined:
                        self._begin_step(has_failed=has_failed)
                    else:
                        self._join()
            except TimeoutError as error:
                self._quorum_timeout_error = error
                raise

    def _begin_step(self, *, has_failed: bool) -> None:
        """Begin a step as an existing member, healing this replica first if it skipped the previous step."""
        replicas = self.replicas
        state = self._state
        if has_failed and replicas.is_joining:
            received = replicas.rejoin(state.step)
            if received is not None:
                self._load_received_state(received)
            elif replicas.connector.is_training_finished:
                log.warning("the other replicas finished training; continuing alone from step %d", state.step)
            if self._snapshots is not None:
                self._snapshots.counter.advance_to(state.step)
            replicas.wait_for_min_replicas(state.step)
        else:
            if self._snapshots is not None:
                if self._switch is not None and self._switch.is_trial_end(state.step):
                    self._snapshots.check_trial()
                    self._switch.end_trial()
                self._snapshots.timeline_id = replicas.timeline_id
                self._snapshots.on_boundary(state.step)
            if not self._has_published_sizes:
                self._has_published_sizes = True
                publish_state_sizes(replicas, state.optimizers())
            replicas.connector.wait_for_agreement(self._join_timeout_s)
            replicas.on_step_boundary(state.step)
        replicas.allow_mid_step_donation()

    def _prefault_on_join(self, buffers: list[torch.Tensor]) -> None:
        """Register CPU buffers of the first step, so that the quorum does not wait for their page faults."""
        if self._heal_memory is not None:
            self._heal_memory.add_step_buffers(buffers)

    def _track_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Register an optimizer of the setup, so that ``lmres update`` can apply its new hyperparameters."""
        if self._phase is _Phase.NEW:
            self._wrapped_optimizers.extend(getattr(optimizer, "optimizers", [optimizer]))

    def _expect_state_of(self, optimizer: torch.optim.Optimizer) -> None:
        """Begin to prepare the memory for healing, given the optimizer that will probably begin the steps."""
        if self._heal_memory is not None and self._state.custom_transport is None:
            self._heal_memory.expect(getattr(optimizer, "optimizers", [optimizer]))

    def _join(self) -> None:
        """Join the quorum and load its training state, or the newest state of any member if none is training."""
        replicas = self.replicas
        state = self._state
        if self._phase is _Phase.JOINING:
            received = replicas.rejoin(state.step)
        else:
            held_state = self._initial_held_state
            timeline_id = NO_TIMELINE
            min_replicas = None
            worker = agent_link.current()
            if worker is not None and worker.manager_handoff is not None and state.state_dict_fns:
                self._snapshots = ManagerSnapshots(worker, state.save, replicas.ranks.allreduce_max)
                if self._snapshots.load(state.step, state.load, self._wrapped_optimizers):
                    # With STORED, this replica would continue alone after the quorum has finished training.
                    held_state = HeldState.IDENTICAL
                    timeline_id = self._snapshots.timeline_id
                self._switch = VersionSwitch(replicas, self._connection.store.store, self._connection.keys)
                min_replicas = self._switch.wait_for_start()
            self._wrapped_optimizers = []
            self._phase = _Phase.JOINING
            has_lighthouse = self._connection.lighthouse is not None
            # A custom transport allocates its own memory.
            optimizers = state.optimizers() if state.custom_transport is None else []
            heal_memory, self._heal_memory = self._heal_memory, None
            assert heal_memory is not None
            with heal_memory.joining(optimizers) as buffers:
                request = JoiningQuorum(
                    held_state=held_state, timeline_id=timeline_id, min_replicas=min_replicas, recv_buffer=buffers
                )
                received = replicas.join(request, state.step, allow_fresh_start=has_lighthouse)

        self._phase = _Phase.JOINED
        if received is not None:
            self._load_received_state(received)
        elif len(replicas.slots) == 1:  # the quorum may have finished training while this replica was down
            log.warning("no other replica is training; starting from this replica's own state at step %d", state.step)
        if self._snapshots is not None:
            self._snapshots.begin(state.step, was_healed=replicas.was_healed)

    def wait_quorum(self) -> None:
        """Check that a step has begun. This never blocks, because ``start_quorum`` already waits for the quorum.

        Raises:
            TimeoutError: If the last ``start_quorum`` timed out.
            RuntimeError: If ``start_quorum`` has not been called, or the manager has been shut down.
        """
        if self._quorum_timeout_error is not None:
            raise self._quorum_timeout_error
        if not self._has_joined:
            raise ProgramError(
                "no step has begun: call zero_grad() of lmres.quorum.Optimizer, or Manager.start_quorum()"
            )

    def allreduce(
        self, tensor: torch.Tensor, should_quantize: bool = False, reduce_op: dist.ReduceOp = dist.ReduceOp.AVG
    ) -> LaterWork:
        """Start a fault-tolerant, in-place all-reduce with the corresponding rank of every live replica.

        Call this between ``start_quorum`` and ``should_commit``, in the same order on all replicas. If a replica dies,
        the reduction is retried without it and no error is raised. After ``report_error``, the tensor keeps its local
        values.

        Args:
            tensor: The tensor to reduce. Must have the same shape on all replicas.
            should_quantize: Whether to send 8 bits per element. The rounding error is up to 1/254 of the largest nearby
                element, and occurs once per replica and once for the sum.
            reduce_op: The reduction. Defaults to the average over the live replicas.

        Returns:
            A work handle. The result is ready after its ``wait``, or at the end of the calling backward pass.

        Raises:
            ValueError: If an integer tensor is averaged, or a quantized reduction is not a floating point sum or
                average.
            RuntimeError: If no step has begun, or a CUDA graph is being recorded.
        """
        reject_graph_capture()
        self.wait_quorum()
        is_mean = reduce_op == dist.ReduceOp.AVG
        if is_mean and not tensor.is_floating_point():
            raise ValueError(f"allreduce with ReduceOp.AVG needs a floating point tensor, found {tensor.dtype}")
        if should_quantize:
            is_mean_or_sum = is_mean or reduce_op == dist.ReduceOp.SUM
            if not tensor.is_floating_point() or not is_mean_or_sum:
                raise ValueError(f"should_quantize needs a mean or sum of floats, found {reduce_op} of {tensor.dtype}")

        # DDP waits for the results of hooks in C++, where no Python code could finish the reductions.
        if is_in_backward():
            torch.autograd.Variable._execution_engine.queue_callback(self.reductions.finish)
        reduction = Reduction(
            tensor=tensor,
            options=allreduce_options(dist.ReduceOp.SUM if is_mean else reduce_op),
            is_quantized=should_quantize and tensor.numel() > 0,
            scale=lambda num_replicas: 1.0 / num_replicas if is_mean else 1.0,
            result_work=LaterWork([tensor], self.reductions.finish),
            value=tensor,
        )
        if self._deferred_writes is not None:
            reduction.defers_write = True
            self._deferred_writes.append(reduction)
        elif should_quantize:
            reduction.restore = lambda: None  # a quantized sum writes to the tensor only after it has succeeded
        return self.reductions.start(reduction)

    _builtin_allreduce = allreduce
    """Equals ``allreduce`` unless the program has overridden or patched that method."""

    @contextlib.contextmanager
    def _deferring_writes(self) -> Iterator[list[Reduction]]:
        """Collect the all-reduces that start in the block. Their tensors stay unchanged until ``write_back``."""
        self._deferred_writes = []
        try:
            yield self._deferred_writes
        finally:
            self._deferred_writes = None

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        """Wait for the step's reductions, end the step, and return whether to apply the optimizer update.

        Call this once per step on all ranks, after the backward pass. ``Optimizer.step`` does so automatically. For
        additional optimizers in the same step, use ``is_complete``, which also documents when a step is skipped. The
        loss of a replica does not by itself cause a skip.

        Args:
            timeout: How long to wait for the other replicas. Defaults to no limit.

        Returns:
            True if the step was committed and the optimizer must step. All ranks of a replica get the same result.

        Raises:
            TimeoutError: If the other replicas did not finish the step within ``timeout``. The manager is then shut
                down.
            RuntimeError: If no step has begun, or more than ``max_retries`` consecutive steps were skipped.
        """
        if self.assigner is not None and self._error is None:
            self.assigner.check_counted()
        self.wait_quorum()
        timeout_s = None if timeout is None else timeout.total_seconds()
        try:
            with self.replicas.connector.deadline.within(timeout_s, "the end of the step"):
                is_complete = self.is_complete()
        except TimeoutError as error:
            self._error = error
            self.shutdown()
            raise

        if is_complete:
            self._commit_failures = 0
        else:
            self._commit_failures += 1
        if self._max_retries is not None and self._commit_failures > self._max_retries:
            raise ProgramError(
                f"should_commit failed {self._commit_failures} times in a row, "
                f"more than max_retries={self._max_retries}"
            ) from self._error
        if not is_complete:
            return False

        self.replicas.disallow_donation()
        self._state.count_step(self.num_participants())
        if self._snapshots is not None:
            self._snapshots.counter.advance_to(self._state.step)
        return True

    def is_complete(self) -> bool:
        """Wait for all reductions and check that the gradients are usable, without ending the step.

        Call this on all ranks of the replica. A replica skips the step if one of its ranks has reported an error. All
        replicas skip the step if a replica left after only some of its ranks had sent their gradients. In that case,
        the ranks have averaged over different sets of replicas, and would diverge.

        Returns:
            Whether the optimizers may use the gradients.

        Raises:
            RuntimeError: If no step has begun.
        """
        self.wait_quorum()
        with self._step_lock:
            if self._error is None and self._pg is not None:
                self._error = self._pg.errored()
            if self._error is not None:
                self._skip_step()
            self.reductions.finish()

            changes = self.replicas.contributors.changes
            if changes:
                digest = zlib.crc32(repr(changes).encode())
                signed_digests = (digest, -digest)
            else:
                signed_digests = (_NO_DIGEST, _NO_DIGEST)
            any_rank_failed, max_digest, max_negated_digest = self._sync_error(*signed_digests)
        min_digest = -max_negated_digest
        return not any_rank_failed and max_digest <= min_digest

    def _sync_error(self, *values: int) -> list[int]:
        """Share the error status among this replica's ranks, and skip the step if any rank has an error.

        Returns:
            Whether any rank has an error, followed by the maximum over the ranks of each of ``values``.
        """
        has_error = self._error is not None
        if has_error:
            self._skip_step()

        maxima = self.replicas.ranks.allreduce_max(has_error, *values, allow_reconfigure=not has_error)
        any_rank_failed = maxima[0]
        if any_rank_failed:
            if not self._error:
                self._error = ProgramError("another rank of this replica reported an error")
            self._skip_step()
        return maxima

    def report_error(self, e: Exception) -> None:
        """Report that this replica's current step is invalid and must be skipped.

        This method is thread-safe, and calling it on one rank is enough. The other replicas finish the step without
        this replica, which loads their state in its next ``start_quorum``. Completed reductions are not undone, so
        report the error before the gradients are reduced.

        Args:
            e: The error, which ``errored`` returns until the next ``start_quorum``.
        """
        self._error = e
        # If the lock is taken or a collective is running, the skip is deferred to the end of the step.
        if self._step_lock.acquire(blocking=False):
            try:
                with self.replicas.gate.try_exclusive() as is_outside:
                    if is_outside and self._error is e and self._has_joined and self._quorum_timeout_error is None:
                        self.replicas.skip_step()
            finally:
                self._step_lock.release()

    def _skip_step(self) -> None:
        with self.replicas.gate:
            self.replicas.skip_step()
        self.reductions.finish()  # complete pending reductions locally, to keep them out of the next step
        if self.assigner is not None:
            self.assigner.skip()

    def errored(self) -> Exception | None:
        """Return the error that makes this replica skip the current step, or None.

        A failed collective is not reported here, because it is retried.
        """
        return self._error

    def wrap_future(
        self, fut: torch.futures.Future[_T], default: _T, timeout: timedelta | None = None
    ) -> torch.futures.Future[_T]:
        """Wrap a future so that its failure skips the step instead of raising.

        Args:
            fut: The future to wrap. If it fails or times out, the error is passed to ``report_error``.
            default: The result to use after a failure.
            timeout: How long to wait for the future. Defaults to the manager's ``timeout``.

        Returns:
            A future that always succeeds, with either the value of ``fut`` or ``default``.
        """
        timeout_s = self._timeout_s if timeout is None else timeout.total_seconds()
        wrapped: torch.futures.Future[_T] = torch.futures.Future()
        once = threading.Lock()

        def complete(_: object = None) -> None:
            timer.cancel()
            if once.acquire(blocking=False):
                try:
                    if not fut.done():
                        raise TimeoutError(f"the future passed to wrap_future timed out after {timeout_s:g} s")
                    value = fut.value()
                except Exception as error:
                    self.report_error(error)
                    value = default
                wrapped.set_result(value)

        timer = threading.Timer(timeout_s, complete)
        timer.daemon = True
        timer.start()
        fut.add_done_callback(complete)
        return wrapped

    # -- progress and participation ------------------------------------------------------------------------------------

    def current_step(self) -> int:
        """Return the number of committed steps. A joining replica adopts the quorum's count in ``start_quorum``."""
        return self._state.step

    def batches_committed(self) -> int:
        """Return the total number of trained batches, counting one per replica and committed step."""
        return self._state.batches_committed

    def num_participants(self) -> int:
        """Return the number of replicas that contributed to the last reduction.

        Before a step's first reduction, this is the number of replicas that began the step. Before the first step, it
        is 0. All replicas get the same value at the same point in the program.
        """
        if not self._has_joined:
            return 0
        return len(self.replicas.contributors.slots)

    def participating_rank(self) -> int | None:
        """Return this replica's index among the participants, ordered by slot.

        The index changes as replicas join and leave. It is None before the first step and during a skipped step.
        """
        if not self._has_joined or self._error is not None:
            return None
        return self.replicas.contributors.slots.index(self.replicas.slot)

    def is_participating(self) -> bool:
        """Return whether this replica's gradients contribute to the current step.

        They do not if the replica skips the step, or if this manager's ``DistributedSampler`` has no sample for it.
        """
        if not self._has_joined or self._error is not None:
            return False
        return self.assigner is None or not self.assigner.is_idle

    def shutdown(self, wait: bool = True) -> None:
        """Leave the quorum and close all connections. The other replicas continue.

        Call this on all ranks. It also runs at interpreter exit, and repeated calls do nothing. Unless this replica has
        an error, the training is marked as finished and no more replicas can join. In that case, the call waits a few
        seconds for replicas that still need a collective's result from this replica.

        Args:
            wait: Whether to wait for transfers of ``checkpoint_transport`` that are in progress.
        """
        previous_phase, self._phase = self._phase, _Phase.SHUT_DOWN
        if previous_phase is _Phase.SHUT_DOWN:
            return
        if self._snapshots is not None:
            self._snapshots.counter.use_optimizer_count()
        if previous_phase is _Phase.NEW:
            self.replicas.membership.close()
            self.replicas.stop()
        else:
            leave_quorum(self.replicas, has_failed=(self._error or self._quorum_timeout_error) is not None)
        self._connection.close()
        if self._transport is not None:
            self._transport.shutdown(wait=wait)


def _check_arguments(pg: object, world_size_mode: WorldSizeMode, checkpoint_transport: object) -> None:
    """Raise ConfigError if one of these arguments of ``Manager`` is not supported."""
    if pg is not None and not isinstance(pg, ProcessGroup):
        raise ConfigError(f"pg must be a lmres.quorum.ProcessGroupGloo or ProcessGroupNCCL, found {type(pg).__name__}")
    if WorldSizeMode(world_size_mode) is not WorldSizeMode.DYNAMIC:
        raise ConfigError("world_size_mode must be DYNAMIC: gradients are always averaged over all live replicas")
    if checkpoint_transport is not None and not isinstance(checkpoint_transport, CheckpointTransport):
        raise ConfigError(f"checkpoint_transport {type(checkpoint_transport).__name__} must be a CheckpointTransport")


def _warn_of_unused_arguments(**arguments: object) -> None:
    """Warn that these torchft arguments are ignored, unless they are None."""
    names = ", ".join(name for name, value in arguments.items() if value is not None)
    if names:
        log.warning("Manager does not use %s: replicas monitor each other directly, without a manager server", names)


def _resolve_timeout_s(env_name: str, default: timedelta | None) -> float | None:
    """Return a timeout in seconds. As in torchft, the environment variable takes precedence over ``default``.

    Raises:
        ConfigError: If the variable is not a positive number of seconds.
    """
    if text := os.environ.get(env_name, "").strip():
        seconds = parse_number(text, "s")
        if seconds is None or seconds <= 0:
            raise ConfigError(f"{env_name}: found {format_value(text)}; allowed: seconds, more than 0")
        return seconds
    if default is None:
        return None
    return default.total_seconds()

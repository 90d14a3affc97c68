"""Quorum mode for programs that are written for it, with the names of torchft's API.

A step is never lost. If a replica dies, the others finish the same step without it. A new replica gets its state when
the others begin a step.
"""

import atexit
import contextlib
import logging
import os
import threading
import zlib
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from enum import Enum, auto
from typing import Any, Protocol, TypeVar

import torch
import torch.distributed as dist
from typing_extensions import deprecated

from lmres.adapters.replica.manager_snapshots import ManagerSnapshots, leave_state_to_manager
from lmres.adapters.runtime import agent_link
from lmres.adapters.runtime.device_waits import is_in_backward
from lmres.errors import ConfigError, ProgramError
from lmres.policy.messages import format_value
from lmres.policy.values import parse_number
from lmres.quorum.checkpointing import CheckpointTransport, PGTransport
from lmres.quorum.collectives.device import make_restore_fn
from lmres.quorum.collectives.gloo import allreduce_options
from lmres.quorum.collectives.nccl import NcclAvailability
from lmres.quorum.collectives.reductions import Reduction, ReductionBatch
from lmres.quorum.collectives.states import JoiningQuorum, QuorumConfig
from lmres.quorum.collectives.works import LaterWork
from lmres.quorum.endpoint import connect_replica, leave_quorum, resolve_placement
from lmres.quorum.epoch import HeldState
from lmres.quorum.manager_state import CheckpointTransportAdapter, ManagerState
from lmres.quorum.process_group import TIMEOUT, ProcessGroup, ProcessGroupGloo, ProcessGroupNCCL, unwrapped
from lmres.system.time_limit import TimeLimit

log = logging.getLogger("lmres")

JOIN_S = 1.0
"""How long a step waits for a replica that has begun to join, unless a lighthouse allows more."""
_OVERDUE_POLL_S = 0.5
_NO_DIGEST = -1 << 40
"""Of a rank that has averaged nothing. Less than any other one, with any sign."""
_T = TypeVar("_T")


class WorldSizeMode(Enum):
    """How many replicas count in a mean. Only DYNAMIC, all living ones, is supported."""

    DYNAMIC = 0
    FIXED_WITH_SPARES = 1


class _Phase(Enum):
    NEW = auto()
    JOINING = auto()  # a member whose first ``start_quorum`` has not returned
    JOINED = auto()
    SHUT_DOWN = auto()


class Assigner(Protocol):
    """What a step needs of ``SampleAssigner``, which documents the methods."""

    is_idle: bool

    def count(self) -> Reduction: ...
    def contributors(self) -> int: ...
    def skip(self) -> None: ...
    def check_counted(self) -> None: ...


class Manager:
    """This process among the replicas. Create one on each rank of each replica, before the training loop.

    A step is ``start_quorum``, any number of ``allreduce``, and ``should_commit``. ``Optimizer`` and
    ``DistributedDataParallel`` make these calls, so most programs make none themselves. Only the thread that trains may
    call the methods, except ``report_error``.

    Args:
        pg: Says which backend joins the replicas. By default NCCL for the tensors of GPUs, and gloo for all others.
            With a lighthouse, the others wait for a replica as long as its timeout and ``join_timeout_ms`` together.
            Then that one skips the step.
        load_state_dict: Sets the program's state, which comes from another replica or the agent's vault.
        state_dict: Returns that state.
        min_replica_size: Without so many replicas, training waits. The lighthouse may ask for more.
        use_async_quorum: Must be False for ``DiLoCo``. Either way a step begins only when the replicas are known.
        timeout: How long a replica may be silent before the others continue without it. With a lighthouse, its
            ``heartbeat_timeout_ms`` counts if that is shorter. Without agents, also how long its ``state_dict`` may
            take before another replica sends the state.
        quorum_timeout: The default of ``start_quorum``'s timeout.
        connect_timeout: How long the lighthouse may take to answer at first; a minute by default.
        rank: The place of this process within its replica; ``RANK`` by default.
        world_size: The number of processes in a replica; ``WORLD_SIZE`` by default.
        world_size_mode: Must be DYNAMIC.
        store_addr: The host of the store that these share; ``MASTER_ADDR`` by default.
        store_port: Its port; ``MASTER_PORT`` by default.
        lighthouse_addr: ``TORCHFT_LIGHTHOUSE`` by default. Agents take the place of the lighthouse.
        replica_id: The digits at its end are the replica's slot. Without any, it gets a free one.
        port: Not needed, and a warning says so: there is no server in a replica.
        hostname: Where the other replicas reach this process.
        heartbeat_interval: Not needed, and a warning says so.
        checkpoint_transport: Sends the state to a new replica; by default the replicas' own connections do. Each call
            gets ``timeout``, and one second more for each 10 MB.
        init_sync: All replicas start with the state of the first.
        max_retries: ``should_commit`` raises if more steps than this are skipped in a row.
        quorum_retries: Not needed, and a warning says so: a replica tries until its timeout.

    Raises:
        ConfigError: No lighthouse or endpoint is named, or a parameter asks for what quorum mode does not have.
        TimeoutError: The lighthouse does not answer.
    """

    first: object = None
    """The optimizer that begins each step."""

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
        rules = QuorumConfig(min_replicas=max(1, min_replica_size), nccl=NcclAvailability() if uses_nccl else None)
        if worker is None:  # an agent would restart a replica that is removed
            rules = replace(rules, can_rejoin=True, state_dict_timeout_s=self._timeout_s)
        self._connection = connect_replica(
            resolve_placement(replica_id, rank, world_size, store_addr, store_port),
            rules,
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
        self._phase = _Phase.NEW
        self._snapshots: ManagerSnapshots | None = None
        self._error: Exception | None = None
        self._quorum_timeout_error: TimeoutError | None = None
        """Of the last ``start_quorum``."""
        self._step_lock = threading.Lock()
        """Held while the ranks begin or end a step, in which all must see the same errors."""
        self.assigner: Assigner | None = None
        """Assigns the samples, if the program's sampler knows this manager."""

        self._apply_group_timeout(unwrapped(pg))
        atexit.register(self.shutdown)

    def _apply_group_timeout(self, group: ProcessGroupGloo | None) -> None:
        """Limit how long the other replicas wait for this one. This needs a lighthouse."""
        if self._connection.lighthouse is not None:
            group_timeout = TIMEOUT
            if group is not None and group.timeout:
                group_timeout = group.timeout
            limit_s = group_timeout.total_seconds() + self._join_timeout_s
            self.replicas.threads.start(lambda: self._skip_when_overdue(limit_s), "lmres-overdue")
        elif group is not None and group.timeout is not TIMEOUT:  # the program has chosen it
            log.warning(
                "without a lighthouse, Manager does not use the timeout of its process group; "
                "hangs are only detected if the program runs under lmres agents"
            )

    def _wrap_transport(self) -> CheckpointTransportAdapter | None:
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
    def _has_joined(self) -> bool:
        return self._phase is _Phase.JOINED

    def _skip_when_overdue(self, limit_s: float) -> None:
        """Let the others go on without this replica whenever its process lives, but its program does not come.

        No member removes another for that: its program may only evaluate, or compile. A member that has waited so long
        for a unit notes that in the store. One that has been away for as long, and finds the note, skips the step. If
        all are away, there is no note.
        """
        replicas = self.replicas
        connector = self.replicas.connector
        units = self.reductions.tracker
        limit = TimeLimit(limit_s, _OVERDUE_POLL_S)
        finished = units.num_finished
        while not replicas.threads.stopping.wait(_OVERDUE_POLL_S):
            if units.num_finished != finished or replicas.is_joining or len(replicas.slots) < 2:
                finished = units.num_finished
                limit.restart()
            elif limit.is_expired():
                with replicas.gate.try_exclusive() as is_away:
                    is_waiting = not is_away and (units.num_started > finished or replicas.training_step() is None)
                store = connector.open_store(f"{connector.last_committed}/{replicas.rank}/")
                key = f"overdue/{finished + 1}"
                with contextlib.suppress(RuntimeError), contextlib.closing(store):  # a lost store is reported elsewhere
                    if is_waiting:
                        store.set(key, "")
                    if is_away and store.check([key]) and units.num_finished == finished:
                        error = TimeoutError(f"the other replicas waited {limit_s:g} s for this replica")
                        log.warning("%s; they continue without it, and it loads their state at its next step", error)
                        self.report_error(error)
                        limit.restart()

    def assign_with(self, assigner: Assigner) -> None:
        """Count the samples of each step with this object. ``DistributedSampler`` calls it; programs do not."""
        self.assigner = assigner

    @property
    @deprecated("Manager.dealer is deprecated; use Manager.assigner instead")
    def dealer(self) -> Assigner | None:
        """Deprecated alias of ``assigner``."""
        return self.assigner

    # -- the program's state -------------------------------------------------------------------------------------------

    def register_state_dict_fn(
        self, key: str, load_state_dict: Callable[[Any], None], state_dict: Callable[[], object]
    ) -> None:
        """Add a part to the state that new replicas get. Call it on all ranks of all replicas, before the first step.

        Both functions are called within ``start_quorum``, on all ranks of a replica. So they may run collectives within
        the replica.

        Args:
            key: Names the part. It must be the same on all replicas.
            load_state_dict: Sets the part, given what ``state_dict`` has returned on the same rank of another replica.
            state_dict: Returns the part.

        Raises:
            ValueError: The key is in use.
        """
        if key in self._state.state_dict_fns:
            raise ValueError(f"a state dict function is already registered under the key {key!r}")
        self._state.state_dict_fns[key] = load_state_dict, state_dict

    def set_state_dict_fns(self, load_state_dict: Callable[[Any], None], state_dict: Callable[[], object]) -> None:
        """Call ``register_state_dict_fn`` with a fixed key. It is for programs that create the manager before the
        model. A second call raises ValueError."""
        self.register_state_dict_fn("set_state_dict_fns", load_state_dict, state_dict)

    def allow_state_dict_read(self) -> None:
        """Do nothing. torchft needs this call after the optimizer's step, but here no thread reads the state."""

    def disallow_state_dict_read(self) -> None:
        """Do nothing. torchft needs this call before the optimizer's step, but here no thread reads the state."""

    def state_dict(self) -> dict[str, int]:
        """Return ``step`` and ``batches_committed``. Save them in each of the program's own checkpoints."""
        return self._state.counters()

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """Set the counters from a checkpoint. Call it on all ranks before the first step, because the replica with the
        latest step gives its state to the others.

        Args:
            state_dict: What ``state_dict`` has returned.
        """
        self._state.set_counters(state_dict)

    def _load_received_state(self, received: object) -> None:
        """Load the state of another replica. If that takes too long, this replica skips the step like a late one."""
        self._step_lock.release()
        try:
            self._state.load(received)
        finally:
            self._step_lock.acquire()

    # -- a step --------------------------------------------------------------------------------------------------------

    def start_quorum(
        self, allow_heal: bool = True, shrink_only: bool = False, timeout: timedelta | None = None
    ) -> None:
        """Begin a step with all living replicas. Call it once for each step, on all ranks, before the forward.

        ``Optimizer.zero_grad`` calls it. A new replica, or one that has skipped a step, loads the state of another one
        here. So the call blocks while a state is sent, and while there are fewer than ``min_replica_size`` replicas.

        Args:
            allow_heal: Must be True.
            shrink_only: Must be False.
            timeout: How long to wait for other replicas; by default ``quorum_timeout``, or else without a limit.

        Raises:
            ConfigError: ``allow_heal`` or ``shrink_only`` keeps new replicas out, but they always may join.
            TimeoutError: Too few replicas, or the state, have come within ``timeout``. Call it again to wait on.
            RuntimeError: This manager was shut down.
            SystemExit: This replica is new, and the others have finished the training. The exit code is 0.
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
        replicas = self.replicas
        state = self._state
        if has_failed and replicas.is_joining:
            received = replicas.rejoin(state.step)
            if received is not None:
                self._load_received_state(received)
            elif replicas.connector.is_last:
                log.warning("the other replicas finished training; continuing alone from step %d", state.step)
            if self._snapshots is not None:
                self._snapshots.counter.advance_to(state.step)
            replicas.wait_for_min_replicas(state.step)
        else:
            if self._snapshots is not None:
                self._snapshots.on_boundary(state.step)
            replicas.connector.wait_for_agreement(self._join_timeout_s)
            replicas.on_step_boundary(state.step)
        replicas.allow_mid_step_donation()

    def _join(self) -> None:
        """Take part with the state of those that train. If none does, with the newest that a member has."""
        replicas = self.replicas
        state = self._state
        if self._phase is _Phase.JOINING:
            received = replicas.rejoin(state.step)
        else:
            held_state = self._initial_held_state
            worker = agent_link.current()
            if worker is not None and worker.manager_handoff is not None and state.state_dict_fns:
                self._snapshots = ManagerSnapshots(worker, state.save, replicas.ranks.allreduce_max)
                if self._snapshots.load(state.step, state.load):
                    held_state = (
                        HeldState.IDENTICAL
                    )  # with STORED it would train on alone after the others have finished
            self._phase = _Phase.JOINING
            has_lighthouse = self._connection.lighthouse is not None
            received = replicas.join(JoiningQuorum(held_state=held_state), state.step, allow_fresh_start=has_lighthouse)

        self._phase = _Phase.JOINED
        if received is not None:
            self._load_received_state(received)
        elif len(replicas.slots) == 1:  # the others may have finished the training while this one was away
            log.warning("no other replica is training; starting from this replica's own state at step %d", state.step)
        if self._snapshots is not None:
            self._snapshots.begin(state.step, was_healed=replicas.was_healed)

    def wait_quorum(self) -> None:
        """Check that a step has begun. It returns at once, because ``start_quorum`` has waited for the replicas.

        Raises:
            TimeoutError: The last ``start_quorum`` has raised it.
            RuntimeError: ``start_quorum`` was not called yet, or this manager was shut down.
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
        """Start to reduce a tensor in place, over the ranks that have this rank's place in the living replicas.

        Call it between ``start_quorum`` and ``should_commit``, in the same order on all replicas. If a replica dies
        meanwhile, the reduction is repeated without it, and nothing is raised. After ``report_error`` the tensor keeps
        this replica's own values.

        Args:
            tensor: Of the same shape on all replicas.
            should_quantize: Send one byte for each number. Each is rounded by up to 1/254 of the largest near it, once
                for each replica and once for their sum.
            reduce_op: The mean over the living replicas by default.

        Returns:
            The work. The result is there after its ``wait``, and after the backward in which this is called.

        Raises:
            ValueError: The mean of integers is asked for, or a quantized result other than a mean or sum of floats.
            RuntimeError: No step has begun.
        """
        self.wait_quorum()
        is_mean = reduce_op == dist.ReduceOp.AVG
        if is_mean and not tensor.is_floating_point():
            raise ValueError(f"allreduce with ReduceOp.AVG needs a floating point tensor, found {tensor.dtype}")
        if should_quantize:
            is_mean_or_sum = is_mean or reduce_op == dist.ReduceOp.SUM
            if not tensor.is_floating_point() or not is_mean_or_sum:
                raise ValueError(f"should_quantize needs a mean or sum of floats, found {reduce_op} of {tensor.dtype}")

        if is_in_backward():  # torch waits for the results of hooks where only C++ code runs
            torch.autograd.Variable._execution_engine.queue_callback(self.reductions.finish)
        return self.reductions.start(
            Reduction(
                tensor=tensor,
                options=allreduce_options(dist.ReduceOp.SUM if is_mean else reduce_op),
                restore=(lambda: None) if should_quantize else make_restore_fn(tensor),
                is_quantized=should_quantize and tensor.numel() > 0,
                scale=lambda num_replicas: 1.0 / num_replicas if is_mean else 1.0,
                result_work=LaterWork([tensor], self.reductions.finish),
                value=tensor,
            )
        )

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        """End the step, and return whether the optimizer may step. Call it once for each step, on all ranks, after
        the backward.

        ``Optimizer.step`` calls it. It waits for all reductions of the step. For a further optimizer in the same step,
        use ``is_complete``, which also lists why a step is skipped. The death of a replica is no reason by itself.

        Args:
            timeout: How long to wait for the other replicas; by default without a limit.

        Returns:
            True if the step is counted and the optimizer must step, else False. All ranks of this replica get the same.

        Raises:
            TimeoutError: The other replicas have not ended the step within ``timeout``. This manager is shut down then.
            RuntimeError: No step has begun, or more than ``max_retries`` steps in a row were skipped.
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
                f"should_commit failed {self._commit_failures} times in a row, more than max_retries={self._max_retries}"
            ) from self._error
        if not is_complete:
            return False

        self.replicas.disallow_donation()
        self._state.count_step(self.num_participants())
        if self._snapshots is not None:
            self._snapshots.counter.advance_to(self._state.step)
        return True

    def is_complete(self) -> bool:
        """Wait for all reductions, without ending the step. Call it on all ranks of this replica.

        This replica skips the step if one of its ranks has reported an error. All replicas skip it if one has left when
        only some of its ranks had sent their gradients: the ranks here then have means over different replicas, and
        would not stay equal.

        Returns:
            Whether the optimizers may use the gradients.

        Raises:
            RuntimeError: No step has begun.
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
        """Skip the step if a rank of this replica has an error. Return whether one has, and the maximum of each value
        over the ranks."""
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
        """Report that this replica has computed something wrong. One rank is enough, and any thread may call it.

        This replica skips the step, and the others finish it without this one. What was reduced before has reached
        them, so report before the gradients are reduced. The next ``start_quorum`` loads their state.

        Args:
            e: What ``errored`` returns until then.
        """
        self._error = e
        if self._step_lock.acquire(blocking=False):  # else, or within a collective, it leaves at the end of the step
            try:
                with self.replicas.gate.try_exclusive() as is_outside:
                    if is_outside and self._error is e and self._has_joined and self._quorum_timeout_error is None:
                        self.replicas.skip_step()
            finally:
                self._step_lock.release()

    def _skip_step(self) -> None:
        with self.replicas.gate:
            self.replicas.skip_step()
        self.reductions.finish()  # alone: they must not be a part of the next step
        if self.assigner is not None:
            self.assigner.skip()

    def errored(self) -> Exception | None:
        """Return why this replica skips the present step, None if it does not. A failed collective is no reason,
        because it is repeated."""
        return self._error

    def wrap_future(
        self, fut: torch.futures.Future[_T], default: _T, timeout: timedelta | None = None
    ) -> torch.futures.Future[_T]:
        """Turn the failure of a future into a skipped step.

        Args:
            fut: If it fails or takes too long, its error goes to ``report_error``.
            default: The value in that case.
            timeout: How long it may take; by default the manager's ``timeout``.

        Returns:
            A future that never fails, with the value of ``fut`` or ``default``.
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

    # -- numbers -------------------------------------------------------------------------------------------------------

    def current_step(self) -> int:
        """Return the number of committed steps. In a new replica it jumps to that of the others in ``start_quorum``."""
        return self._state.step

    def batches_committed(self) -> int:
        """Return the number of batches that the run has trained: one for each replica in each committed step."""
        return self._state.batches_committed

    def num_participants(self) -> int:
        """Return the number of replicas in the last reduction, or of those that have begun the step if it has had none.

        All replicas get the same number at the same place of their program. It is 0 before the first step."""
        if not self._has_joined:
            return 0
        return len(self.replicas.contributors.slots)

    def participating_rank(self) -> int | None:
        """Return the place of this replica among ``num_participants``, in the order of their slots. It changes when
        replicas come and go. It is None before the first step, and in a step that this replica skips."""
        if not self._has_joined or self._error is not None:
            return None
        return self.replicas.contributors.slots.index(self.replicas.slot)

    def is_participating(self) -> bool:
        """Return whether the gradients of this replica count in this step. They do not if it skips the step, or if a
        ``DistributedSampler`` with this manager has no sample left for it."""
        if not self._has_joined or self._error is not None:
            return False
        return self.assigner is None or not self.assigner.is_idle

    def shutdown(self, wait: bool = True) -> None:
        """Leave the training. Call it on all ranks; the end of the program calls it too. A second call does nothing.

        The other replicas continue. Unless this one has an error, the training counts as finished, and no new replica
        joins any more. The call then waits a few seconds for replicas that still need a result from here.

        Args:
            wait: Let the transfers of ``checkpoint_transport`` end that have begun.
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
    """Return a timeout. As in torchft, the variable comes first. Raises ConfigError."""
    if text := os.environ.get(env_name, "").strip():
        seconds = parse_number(text, "s")
        if seconds is None or seconds <= 0:
            raise ConfigError(f"{env_name}: found {format_value(text)}; allowed: seconds, more than 0")
        return seconds
    if default is None:
        return None
    return default.total_seconds()

"""Quorum mode for programs that are written for it, with the names of torchft's API.

A step is never lost. If a replica dies, the others finish the same step without it. A new replica gets its state when
the others begin a step.
"""

from __future__ import annotations

import atexit
import logging
import threading
import zlib
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Protocol

import torch
import torch.distributed as dist

from lmres.adapters.runtime import agent_link as attached
from lmres.errors import ConfigError, ProgramError
from lmres.quorum.checkpointing import CheckpointTransport, PGTransport
from lmres.quorum.collectives.device import restorer
from lmres.quorum.collectives.gloo import reducing
from lmres.quorum.collectives.nccl import NcclUse
from lmres.quorum.collectives.overdue import watch
from lmres.quorum.collectives.program_group import in_backward
from lmres.quorum.collectives.reductions import Reduction, Reductions
from lmres.quorum.collectives.works import LaterWork, with_default
from lmres.quorum.endpoint import connect_replica, leave
from lmres.quorum.epoch import HeldState
from lmres.quorum.kept_state import KeptState
from lmres.quorum.manager_arguments import WorldSizeMode, check_supported, is_usable, name_needless, place_of, seconds
from lmres.quorum.manager_state import ManagerState
from lmres.quorum.manager_transport import GivenTransport
from lmres.quorum.process_group import TIMEOUT, ProcessGroup, own_timeout, uses_nccl

log = logging.getLogger("lmres")

JOIN_S = 1.0
"""How long a step waits for a replica that has begun to join, unless a lighthouse allows more."""
_NO_DIGEST = -1 << 40
"""Of a rank that has averaged nothing. Less than any other one, with any sign."""


class Assigner(Protocol):
    """What a step needs of the one that assigns its samples (see ``SampleAssigner``)."""

    is_idle: bool

    def count(self) -> Reduction:
        """Return the sum that tells what each replica has used."""

    def contributors(self) -> int:
        """Return how many gradients are in the sum that has just been computed."""

    def skip(self) -> None:
        """Let the samples of this step count as not used."""

    def check_counted(self) -> None:
        """Raise RuntimeError if a step ends whose samples are not counted."""


class Manager:
    """This process among the replicas.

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
        state_dict: Callable[[], Any] | None = None,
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
        check_supported(pg, world_size_mode, checkpoint_transport)
        name_needless(port=port, heartbeat_interval=heartbeat_interval, quorum_retries=quorum_retries or None)
        _leave_state_to_replicas()
        self._pg, self._max_retries, self._skipped = pg, max_retries, 0
        self._timeout_s = seconds("TORCHFT_TIMEOUT_SEC", timeout) or 5.0
        self._quorum_s = seconds("TORCHFT_QUORUM_TIMEOUT_SEC", quorum_timeout)
        self._use_async_quorum = use_async_quorum
        self._state = ManagerState(lambda: getattr(self.first, "optim", None))
        if load_state_dict is not None and state_dict is not None:
            self.register_state_dict_fn("default", load_state_dict, state_dict)
        self._initial = HeldState.INITIAL if init_sync else HeldState.ALIKE
        self._connection = connect_replica(
            place_of(replica_id, rank, world_size, store_addr, store_port),
            timeout_s=self._timeout_s,
            lighthouse=lighthouse_addr,
            connect_s=seconds("TORCHFT_CONNECT_TIMEOUT_SEC", connect_timeout),
            address=hostname,
        )
        self._membership, self.replicas = self._connection.membership, self._connection.replicas
        lighthouse = self._connection.lighthouse
        self._least = max(min_replica_size, lighthouse.min_replicas if lighthouse is not None else 1)
        self._join_s = max(JOIN_S, lighthouse.join_timeout_ms / 1000 if lighthouse is not None else 0)
        self._transport = checkpoint_transport
        self._prepare_hand_over()
        self._kept: KeptState | None = None
        self.replicas.nccl = NcclUse() if uses_nccl(pg) else None
        self._units = self.replicas.new_group()
        self.reductions = Reductions(self.replicas, self._units)
        self._is_member = self._has_joined = self._is_shut_down = False
        self._error: Exception | None = None
        self._timed_out: TimeoutError | None = None
        """Of the last ``start_quorum``."""
        self._deciding = threading.Lock()
        """Held while the ranks begin or end a step, in which all must see the same errors."""
        self._own_step = 0
        """The step with which the program has begun."""
        self.assigner: Assigner | None = None
        """Assigns the samples, if the program's sampler knows this manager."""
        self._limit_waits(own_timeout(pg))
        atexit.register(self.shutdown)

    def _prepare_hand_over(self) -> None:
        def give_way(error: Exception) -> None:
            log.warning("%s, so this one skips its step; the next one begins with the newest state", error)
            self._error = error

        replicas, given, hand_over = self.replicas, self._transport, self.replicas.hand_over
        hand_over.state, replicas.on_outdated = lambda newcomer, far: self._state.save(), give_way
        if attached.current() is None:  # an agent would restart a replica that is removed
            replicas.connector.may_return, hand_over.state_s = True, self._timeout_s
        if given is not None and is_usable(given):
            pg = given.pg if isinstance(given, PGTransport) else self._pg
            hand_over.carrier = GivenTransport(given, pg, hand_over, self._timeout_s)

    def _limit_waits(self, timeout: timedelta | None) -> None:
        def skip(error: Exception) -> None:
            log.warning("%s. They go on, and it gets their state when its next step begins", error)
            self.report_error(error)

        if self._connection.lighthouse is not None:
            limit_s = (timeout or TIMEOUT).total_seconds() + self._join_s
            self.replicas.threads.start(lambda: watch(self.replicas, self._units, limit_s, skip), "lmres-overdue")
        elif timeout is not None:
            log.warning("without a lighthouse, Manager does not use the timeout of its group: only agents end a hang")

    # -- the program's state -------------------------------------------------------------------------------------------

    def register_state_dict_fn(
        self, key: str, load_state_dict: Callable[[Any], None], state_dict: Callable[[], Any]
    ) -> None:
        """Add a part to the state that new replicas get.

        Args:
            key: The same on all replicas.
            load_state_dict: Sets the part.
            state_dict: Returns it.

        Raises:
            ValueError: The key is in use.
        """
        if key in self._state.parts:
            raise ValueError(f"the state {key!r} is registered already")
        self._state.parts[key] = load_state_dict, state_dict

    def set_state_dict_fns(self, load_state_dict: Callable[[Any], None], state_dict: Callable[[], Any]) -> None:
        """Do the same as ``register_state_dict_fn``. torchft has both."""
        self.register_state_dict_fn("set_state_dict_fns", load_state_dict, state_dict)

    def allow_state_dict_read(self) -> None:
        """Do nothing: the state is read only when a step begins, never beside the training."""

    def disallow_state_dict_read(self) -> None:
        """Do nothing, see ``allow_state_dict_read``."""

    def state_dict(self) -> dict[str, int]:
        """Return the counters, for the program's checkpoints."""
        return self._state.counters()

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """Set the counters from a checkpoint."""
        self._state.set_counters(state_dict)

    def _load(self, received: object) -> None:
        """Load the state of another replica. If that takes too long, this replica skips the step like a late one."""
        self._deciding.release()
        try:
            self._state.load(received)
        finally:
            self._deciding.acquire()

    # -- a step --------------------------------------------------------------------------------------------------------

    def start_quorum(
        self, allow_heal: bool = True, shrink_only: bool = False, timeout: timedelta | None = None
    ) -> None:
        """Begin a step with all living replicas. New ones receive the state here, and wait for that. So does one that
        has skipped a step.

        Raises:
            ConfigError: ``allow_heal`` or ``shrink_only`` keeps new replicas out, but they always may join.
            TimeoutError: Too few replicas, or the state, have come within ``timeout``. Call it again to wait on.
            RuntimeError: This manager was shut down.
        """
        if shrink_only or not allow_heal:
            raise ConfigError(
                "start_quorum does not support shrink_only=True and allow_heal=False: replicas always join"
            )
        if self._is_shut_down:
            raise ProgramError("this Manager has been shut down: create a new one to take part again")
        limit_s = self._quorum_s if timeout is None else timeout.total_seconds()
        with self._deciding:
            has_failed = not self._has_joined or self._timed_out is not None or bool(self._share_error()[0])
            if has_failed:
                self._error = self._timed_out = None
            self.replicas.contributors.begin_step()
            try:
                with self.replicas.connector.within(limit_s, f"a quorum, which needs {self._least} replicas"):
                    self._begin_step(has_failed=has_failed) if self._has_joined else self._join()
            except TimeoutError as error:
                self._timed_out = error
                raise

    def _begin_step(self, *, has_failed: bool) -> None:
        replicas = self.replicas
        if has_failed and replicas.holds is not HeldState.TRAINED:
            replicas.step = self._state.step
            if (received := replicas.come_back()) is not None:
                self._load(received)
            elif replicas.connector.is_last:
                log.warning(
                    "the other replicas have finished, so this one goes on alone from step %d", self._state.step
                )
            if self._kept is not None:
                self._kept.counter.reached(self._state.step)
            replicas.wait_for_enough(self._state.step)
        else:
            if self._kept is not None:
                self._kept.at_boundary(self._state.step)
            replicas.connector.await_entry(self._join_s)
            replicas.at_boundary(self._state.step)
        # If too few replicas are left to finish this step, a new one must be able to take part in it. The ranks of a
        # larger replica could not agree on that.
        replicas.can_give = replicas.local is None

    def _join(self) -> None:
        """Take part with the state of those that train. If none does, with the newest that a member has."""
        if self._is_member:
            received = self.replicas.come_back()
        else:
            self._own_step, holds, worker = self._state.step, self._initial, attached.current()
            if worker is not None and worker.managed is not None and self._state.parts:
                self._kept = KeptState(worker, self._state.save, self.replicas.ranks.max_of)
                if self._kept.load(self._state.step, self._state.load):
                    holds = HeldState.ALIKE  # with STORED it would train on alone after the others have finished
            self._is_member = True
            self.replicas.at_boundary(self._state.step)
            epoch = self._membership.join(may_begin_anew=self._connection.lighthouse is not None)
            received = self.replicas.enter(epoch.number, holds, least=self._least)
        self._has_joined = True
        if received is not None:
            self._load(received)
        elif len(self.replicas.slots) == 1:  # the others may have finished the training while this one was away
            log.warning("no other replica trains, so this one begins with its own state, at step %d", self._state.step)
        if self._kept is not None:
            self._kept.begin(self._state.step, is_own=self._state.step == self._own_step and not self.replicas.is_late)

    def wait_quorum(self) -> None:
        """Check that a step has begun: ``start_quorum`` has waited for the replicas. Raises its TimeoutError again."""
        if self._timed_out is not None:
            raise self._timed_out
        if not self._has_joined:
            raise ProgramError(
                "no step has begun: call zero_grad() of lmres.quorum.Optimizer, or Manager.start_quorum()"
            )

    def allreduce(
        self, tensor: torch.Tensor, should_quantize: bool = False, reduce_op: Any = dist.ReduceOp.AVG
    ) -> LaterWork:
        """Start to reduce a tensor over all replicas, in place.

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
            raise ValueError(f"a mean needs a floating point tensor, found {tensor.dtype}")
        if should_quantize and not (tensor.is_floating_point() and (is_mean or reduce_op == dist.ReduceOp.SUM)):
            raise ValueError(f"should_quantize needs a mean or sum of floats, found {reduce_op} of {tensor.dtype}")
        if in_backward():  # torch waits for the results of hooks where only C++ code runs
            torch.autograd.Variable._execution_engine.queue_callback(self.reductions.finish)
        return self.reductions.start(
            Reduction(
                tensor=tensor,
                options=reducing(dist.ReduceOp.SUM if is_mean else reduce_op),
                restore=(lambda: None) if should_quantize else restorer(tensor),
                is_quantized=should_quantize and tensor.numel() > 0,
                scale=lambda living: 1.0 / living if is_mean else 1.0,
                answer=LaterWork([tensor], self.reductions.finish),
                value=tensor,
            )
        )

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        """End the step.

        Returns:
            Whether the optimizer may step (see ``is_complete``).

        Raises:
            TimeoutError: The other replicas have not ended the step within ``timeout``. This manager is shut down then.
            RuntimeError: No step has begun, or more than ``max_retries`` steps in a row were skipped.
        """
        if self.assigner is not None and self._error is None:
            self.assigner.check_counted()
        self.wait_quorum()
        try:
            with self.replicas.connector.within(
                None if timeout is None else timeout.total_seconds(), "the end of the step"
            ):
                is_complete = self.is_complete()
        except TimeoutError as error:
            self._error = error
            self.shutdown()
            raise
        self._skipped = 0 if is_complete else self._skipped + 1
        if self._max_retries is not None and self._skipped > self._max_retries:
            why = f"should_commit failed {self._skipped} times in a row, more than max_retries={self._max_retries}"
            raise ProgramError(why) from self._error
        if not is_complete:
            return False
        self.replicas.can_give = False
        self._state.step += 1
        self._state.batches += self.num_participants()
        if self._kept is not None:
            self._kept.counter.reached(self._state.step)
        return True

    def is_complete(self) -> bool:
        """Return whether the optimizers may use the gradients. All ranks of this replica must call this.

        It is False if one of them has reported an error. And it is if another replica leaves when some of its ranks
        have given their gradients and others have not. Then the ranks here have means over different replicas, and
        would not stay equal. All replicas find the same.
        """
        self.wait_quorum()
        with self._deciding:
            if self._error is None and self._pg is not None:
                self._error = self._pg.errored()
            if self._error is not None:
                self._skip_step()
            self.reductions.finish()
            changes = self.replicas.contributors.changes
            digest = zlib.crc32(repr(changes).encode())
            skips, most, least = self._share_error(*((digest, -digest) if changes else (_NO_DIGEST, _NO_DIGEST)))
        return not skips and most <= -least

    def _share_error(self, *values: int) -> list[int]:
        """Skip the step if a rank of this replica has an error. Return whether one has, and the maximum of each value
        over the ranks."""
        if has_error := self._error is not None:
            self._skip_step()
        found = self.replicas.ranks.max_of(has_error, *values, meets=not has_error)
        if found[0]:
            self._error = self._error or ProgramError("another rank of this replica has reported an error")
            self._skip_step()
        return found

    def report_error(self, e: Exception) -> None:
        """Say that this replica has computed something wrong. It skips this step, and the others finish it without this
        replica. What was reduced before has reached them. Its next ``start_quorum`` gets their state. Any thread may
        call it."""
        self._error = e
        if self._deciding.acquire(blocking=False):  # else, or within a collective, it leaves at the end of the step
            try:
                with self.replicas.presence.replaced() as is_outside:
                    if is_outside and self._error is e and self._has_joined and self._timed_out is None:
                        self.replicas.skip_step()
            finally:
                self._deciding.release()

    def _skip_step(self) -> None:
        with self.replicas.presence:
            self.replicas.skip_step()
        self.reductions.finish()  # alone: they must not be a part of the next step
        if self.assigner is not None:
            self.assigner.skip()

    def errored(self) -> Exception | None:
        """Return what was reported in this step. A failed collective is not: it is repeated."""
        return self._error

    def wrap_future(
        self, fut: torch.futures.Future[Any], default: Any, timeout: timedelta | None = None
    ) -> torch.futures.Future[Any]:
        """Return a future with the same value. If that fails, or takes longer than ``timeout``, the error is reported
        and the value is ``default``."""
        limit_s = self._timeout_s if timeout is None else timeout.total_seconds()
        return with_default(fut, default, limit_s, self.report_error)

    # -- numbers -------------------------------------------------------------------------------------------------------

    def current_step(self) -> int:
        """Return the number of completed steps."""
        return self._state.step

    def batches_committed(self) -> int:
        """Return the number of batches in all completed steps and replicas."""
        return self._state.batches

    def num_participants(self) -> int:
        """Return the number of replicas in the last mean, or of those that begin a step now. 0 before the first one."""
        return len(self.replicas.contributors.slots) if self._has_joined else 0

    def participating_rank(self) -> int | None:
        """Return the place of this replica among ``num_participants``, None before the first step or after an error."""
        if not self._has_joined or self._error is not None:
            return None
        return self.replicas.contributors.slots.index(self.replicas.slot)

    def is_participating(self) -> bool:
        """Return whether the gradients of this replica count in this step."""
        return self._has_joined and self._error is None and not (self.assigner is not None and self.assigner.is_idle)

    def shutdown(self, wait: bool = True) -> None:
        """Leave. The other replicas continue. This also happens when the program ends."""
        if self._is_shut_down:
            return
        self._is_shut_down = True
        if self._kept is not None:
            self._kept.counter.count()
        if self._is_member:
            self._has_joined = False
            leave(self.replicas, self._membership, has_failed=(self._error or self._timed_out) is not None)
        else:
            self._membership.close()
            self.replicas.stop()
        self._connection.close()
        if self._transport is not None:
            self._transport.shutdown(wait=wait)


def _leave_state_to_replicas() -> None:
    """End the protection by this worker's agent: it would bring the program back to a step that is over."""
    worker = attached.current()
    if worker is not None and worker.attachment is not None:
        worker.attachment.engine.give_up("the program uses lmres.quorum, so its state is kept by the other replicas")

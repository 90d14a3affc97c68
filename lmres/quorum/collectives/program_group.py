"""The fault-tolerant process group that replaces torch's backends in an unchanged program.

The program's ranks and world size never change. While a slot is missing, the results are:

==================  ==================================================================
``all_reduce``      in a sum, the missing replica contributes the mean of the live replicas; other
                    reductions cover only the live replicas (``estimates.py``)
``all_gather``      the entry of the next live replica, the *substitute*, fills the missing rank's
                    position. A mean would be no valid size, index or pickled object
``broadcast``       a value that only the missing source has cannot be substituted, so all
                    replicas restart from their newest stored state, with a new source
``scatter``         like ``broadcast``; the part for a missing rank is dropped
``barrier``         waits for the live replicas; ``monitored_barrier.py`` adds a timeout
DDP gradients       the mean over the live replicas (``gradients.py``)
==================  ==================================================================

The first two are estimates, which an ``EstimatePolicy`` reports. It can also declare that a collective needs all
replicas, which then restart as for a broadcast.

Each collective is one unit (``units.py``). It is complete when the call returns, even with ``async_op=True``.

A group spans one, several or all lanes. With more than one lane, a second collective combines the group's ranks within
this replica, using the backend that the program requested. That collective needs no retry, because the whole replica
fails if one of its ranks does. It must come last: a dying replica may contribute to the result of one lane but not of
another, and all ranks of this replica must end up with the same values.
"""

import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import ClassVar

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Work

from lmres.adapters.capture.tensors import as_byte_tensor, as_bytes
from lmres.adapters.runtime.any_source import is_any_source_allowed
from lmres.adapters.runtime.device_waits import is_in_backward
from lmres.errors import ProgramError
from lmres.quorum.collectives.device import DeviceGroup, HostCopy, overwrite, reject_graph_capture, writable
from lmres.quorum.collectives.estimates import (
    BARRIER,
    BROADCAST,
    GATHER,
    SUM,
    EstimatePolicy,
    Need,
    extrapolate_sum,
    reduction_kind,
)
from lmres.quorum.collectives.gloo import GlooGroup, allreduce_options
from lmres.quorum.collectives.monitored_barrier import BarrierMonitor, BarrierTimeout
from lmres.quorum.collectives.nccl import NcclAvailability, NcclGroup
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.collectives.units import UnitTracker
from lmres.quorum.collectives.works import completed_work
from lmres.quorum.epoch import members_by_slot

_CONNECT_TIMEOUT_S = 5 * dist.default_pg_timeout.total_seconds()
"""gloo gets a fifth of this as its timeout, so it waits for a slow rank's setup as long as a native group does."""


Tensors = list[torch.Tensor]
BeforeUnitHook = Callable[[GlooGroup, Tensors], None]
CHUNK_BYTES = 1 << 18
MAX_TENSOR_BYTES = 1 << 18
"""Size limit for a cached setup result. Larger results, such as initial parameters, are replaced by healing."""
MAX_OBJECT_BYTES = 1 << 24
"""Size limit for a cached pickled object, such as a list of files. torch sends objects as ``uint8`` tensors."""


class SetupResultCache:
    """Caches the results of the collectives in the program's setup, such as a broadcast run name.

    A joining replica runs its setup alone, so it reads these results from the store. The replica in slot 0 writes them
    when all replicas start together.

    Args:
        store: The store that holds the results.
        rank: The global rank of this process.
        ranks_per_replica: The number of ranks in each replica.
        is_joining: Whether this replica joins a quorum that has already started.
    """

    def __init__(self, store: RunStore, rank: int, ranks_per_replica: int, *, is_joining: bool) -> None:
        self._store = store
        self._prefix = f"first/{rank % ranks_per_replica}"
        self._is_reader = is_joining
        self._is_writer = rank < ranks_per_replica and not is_joining

    def disable(self) -> None:
        """Stop reading and writing results, because the setup has ended."""
        self._is_reader = False
        self._is_writer = False

    def load(self, group: int, unit: int, tensors: Sequence[torch.Tensor]) -> bool:
        """Fill ``tensors`` with the cached result of a group's unit, and return whether one was available."""
        if not self._is_reader or not _is_cacheable(tensors):
            return False

        size = sum(tensor.nbytes for tensor in tensors)
        chunk_keys = [f"{self._prefix}/{group}/{unit}/{offset}" for offset in range(0, size, CHUNK_BYTES)]
        if not self._store.check(chunk_keys[-1:]):
            return False
        data = torch.frombuffer(bytearray().join(self._store.multi_get(chunk_keys)), dtype=torch.uint8)
        if len(data) != size:  # the program calls a different collective than the cached one
            return False

        parts = data.split([tensor.nbytes for tensor in tensors])
        for tensor, part in zip(tensors, parts, strict=True):
            if tensor.nbytes:
                overwrite(tensor, part.clone().view(tensor.dtype).view(tensor.shape))
        return True

    def save(self, group: int, unit: int, tensors: Sequence[torch.Tensor]) -> None:
        """Store the result of a group's unit, if this rank is a writer and the result is cacheable."""
        if self._is_writer and _is_cacheable(tensors):
            data = as_bytes(torch.cat([as_byte_tensor(tensor.detach()).cpu() for tensor in tensors if tensor.nbytes]))
            for offset in range(0, len(data), CHUNK_BYTES):
                self._store.set(f"{self._prefix}/{group}/{unit}/{offset}", data[offset : offset + CHUNK_BYTES])


def _is_cacheable(tensors: Sequence[torch.Tensor]) -> bool:
    if any(tensor.is_sparse for tensor in tensors):
        return False
    if all(tensor.dtype == torch.uint8 for tensor in tensors):
        max_bytes = MAX_OBJECT_BYTES
    else:
        max_bytes = MAX_TENSOR_BYTES
    size: int = sum(tensor.nbytes for tensor in tensors)
    return 0 < size <= max_bytes


class ProgramGroup(dist.ProcessGroup):  # type: ignore[misc]
    """A replacement for ``ProcessGroupGloo`` and ``ProcessGroupNCCL`` that survives the loss of replicas.

    It accepts the constructor arguments that any torch version passes to those backends.

    Args:
        store: The store that torch created for the group. Only the ranks within a replica use it.
        rank: The rank of this process in the group.
        size: The size of the group when no replica is missing.
        *options: Ignored.
        replicas: This process's quorum session. Defaults to the session passed to ``set_defaults``.
        timeout: The group's timeout, which applies only to ``monitored_barrier``.
        **kwargs: Ignored.
    """

    replicas: QuorumSession
    Options: object = None
    """The options class of ``ProcessGroupNCCL``, which torch instantiates. The options have no effect."""
    has_equal_values = False
    """Whether all replicas hold the same values, so that any of them can replace a missing broadcast source."""
    keeps_local_values = False
    """Whether each replica keeps its own values in a broadcast."""
    serves_program = True
    """Whether the results are the program's own figures, to which the ``EstimatePolicy`` applies."""
    on_exchange: ClassVar[Callable[[], None] | None] = None
    """Called before the program broadcasts or gathers between replicas."""
    _estimate_policy: ClassVar[EstimatePolicy | None] = None
    _wants_nccl: ClassVar[bool] = False
    _setup_results: ClassVar[SetupResultCache | None] = None
    _before_unit: ClassVar[BeforeUnitHook | None] = None
    _local_subgroups: ClassVar[list[GlooGroup]] = []
    """Keeps subgroups alive after ``destroy_process_group``. A waiting rank would mistake closing for a failure."""

    def __init__(
        self,
        store: dist.Store | None,
        rank: int,
        size: int,
        *options: object,
        replicas: QuorumSession | None = None,
        timeout: timedelta = dist.default_pg_timeout,
        **kwargs: object,
    ) -> None:
        super().__init__(rank, size)
        self._rank = rank
        self._size = size
        if replicas is not None:
            self.replicas = replicas
        self._num_slots = self.replicas.config.num_slots
        self._local_group = self._connect_local_group(store)
        self._ranks_per_replica = self._local_group.size if self._local_group is not None else 1
        self._all_slots_reason: str | None = None
        self.tracker: UnitTracker = self.replicas.new_tracker()
        self._monitor = BarrierMonitor(
            self.replicas,
            self.tracker,
            store,
            rank=rank,
            ranks_per_replica=self._ranks_per_replica,
            group_timeout=timeout,
        )

        # torch looks up a backend for each device type. No collective reaches this placeholder.
        placeholder = dist.ProcessGroupGloo(dist.HashStore(), 0, 1, timeout=timedelta(days=1))
        device_types = ["cpu"]
        if torch.cuda.is_available():
            device_types.append("cuda")
        for device in device_types:
            self._register_backend(torch.device(device), dist.ProcessGroup.BackendType.GLOO, placeholder)
        self._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
        self.options = placeholder.options
        self.options._timeout = timeout  # programs read it, and pass it to ``monitored_barrier``

    @staticmethod
    def set_defaults(
        replicas: QuorumSession,
        setup_results: SetupResultCache,
        before_unit: BeforeUnitHook | None,
        estimate_policy: EstimatePolicy | None = None,
    ) -> None:
        """Configure the groups that torch creates from now on.

        Args:
            replicas: This process's quorum session.
            setup_results: The cache for the results of collectives during setup.
            before_unit: Called with the backend group and the output tensors before each collective (``desync.py``).
            estimate_policy: Applies to the program's collectives while a replica is missing.
        """
        ProgramGroup._estimate_policy = estimate_policy
        ProgramGroup.replicas = replicas
        ProgramGroup._setup_results = setup_results
        ProgramGroup._before_unit = before_unit

    @staticmethod
    def prepare_next_group(*, wants_nccl: bool) -> None:
        """Record whether the program requested NCCL for the group that torch creates next."""
        ProgramGroup._wants_nccl = wants_nccl
        nccl_backend = getattr(dist.distributed_c10d, "ProcessGroupNCCL", None)
        ProgramGroup.Options = getattr(nccl_backend, "Options", None)

    def _connect_local_group(self, store: dist.Store | None) -> GlooGroup | None:
        """Return a subgroup of this group's ranks within this replica, or None if there is only one such rank."""
        replica_group = self.replicas.ranks.group
        ranks_per_replica = self._size // self._num_slots
        if replica_group is None or ranks_per_replica == 1:
            return None
        if ranks_per_replica == replica_group.size and not self._wants_nccl:
            return replica_group

        group_factory = partial(NcclGroup, availability=NcclAvailability()) if self._wants_nccl else DeviceGroup
        replica_store = dist.PrefixStore(self.replicas.membership.local_member.life, store)
        subgroup: GlooGroup = group_factory(
            replica_store, self._rank % ranks_per_replica, ranks_per_replica, _CONNECT_TIMEOUT_S
        )
        self._local_subgroups.append(subgroup)
        return subgroup

    # Without these overrides, torch 2.14 and later would query the placeholder backend.
    def getRank(self) -> int:
        return self._rank

    def getSize(self) -> int:
        return self._size

    def getBackendName(self) -> str:
        return "gloo"

    def _set_sequence_number_for_group(self) -> None:
        """Do nothing: units are counted instead."""

    @contextmanager
    def require_all_slots(self, reason: str) -> Iterator[None]:
        """Make collectives inside the block restart all replicas if a slot is missing, instead of substituting it.

        Args:
            reason: What the program is doing, for the log line or error message.
        """
        outer_reason = self._all_slots_reason
        self._all_slots_reason = reason
        try:
            yield
        finally:
            self._all_slots_reason = outer_reason

    # -- collectives --------------------------------------------------------------------------------------------------

    def allreduce(self, tensors: Tensors, opts: dist.AllreduceOptions = None) -> Work:
        reject_graph_capture()
        if isinstance(tensors, torch.Tensor):  # torch also accepts a single tensor
            tensors = [tensors]
        if not isinstance(opts, dist.AllreduceOptions):
            opts = allreduce_options(opts)

        if opts.reduceOp == dist.ReduceOp.AVG:  # gloo does not support AVG
            self.allreduce(tensors)
            for tensor in tensors:
                with writable(tensor) as memory:
                    memory.div_(self.size())
            return completed_work(tensors)

        if self.replicas.config.uses_local_steps and is_in_backward():
            self._run_in_replica("allreduce", tensors, opts)
            for tensor in tensors:
                with writable(tensor) as memory:
                    memory.mul_(self._num_slots)  # the sum if all replicas had this gradient
            return completed_work(tensors)

        backups = [HostCopy(tensor) for tensor in tensors]
        attempts = itertools.count()
        kind = reduction_kind(opts.reduceOp)

        def attempt(group: GlooGroup) -> None:
            if next(attempts) > 0:
                for tensor, backup in zip(tensors, backups, strict=True):
                    backup.restore(tensor)
            group.run("allreduce", tensors, opts)
            if kind == SUM:
                for tensor in tensors:
                    extrapolate_sum(tensor, group.size, self._num_slots)

        self._run_estimable_unit(kind, attempt, tensors)
        self._run_in_replica("allreduce", tensors, opts)
        return completed_work(tensors)

    def allreduce_coalesced(self, tensors: Tensors, opts: object = None) -> Work:
        for tensor in tensors:
            self.allreduce([tensor], allreduce_options(opts))
        return completed_work(tensors)

    def allgather(self, outputs: list[Tensors], inputs: Tensors, opts: object = None) -> Work:
        (local_input,) = inputs
        by_slot = torch.empty((self._num_slots, *local_input.shape), dtype=local_input.dtype, device=local_input.device)

        def attempt(group: GlooGroup) -> None:
            by_member = [torch.empty_like(local_input) for _ in range(group.size)]
            group.run("allgather", [by_member], inputs)
            for output, member in zip(by_slot, self._members_by_slot(), strict=True):
                output.copy_(by_member[member])

        self._before_exchange()
        self._run_estimable_unit(GATHER, attempt, [by_slot], local_input)

        if self._local_group is None:
            by_lane = [by_slot]
        else:
            by_lane = [torch.empty_like(by_slot) for _ in range(self._ranks_per_replica)]
        self._run_in_replica("allgather", [by_lane], [by_slot])
        for rank, output in enumerate(outputs[0]):
            slot, lane = divmod(rank, self._ranks_per_replica)
            overwrite(output, by_lane[lane][slot])
        return completed_work(outputs, outputs[0])

    def _allgather_base(self, output: torch.Tensor, local_input: torch.Tensor, opts: object = None) -> Work:
        outputs = list(output.view(self.size(), *local_input.shape).unbind())
        return self.allgather([outputs], [local_input])

    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: object = None) -> Work:
        """All-gather each input into its output. The functional collectives, and thus DTensor, call this."""
        for output, local_input in zip(outputs, inputs, strict=True):
            self._allgather_base(output, local_input)
        return completed_work(outputs)

    # The names differ between the versions of torch.
    all_gather_single = _allgather_base
    allgather_into_tensor_coalesced = all_gather_single_coalesced

    def broadcast(self, tensors: Tensors, opts: dist.BroadcastOptions) -> Work:
        root_slot, root_lane = divmod(opts.rootRank, self._ranks_per_replica)
        options = dist.BroadcastOptions()
        options.rootTensor = opts.rootTensor
        self._before_exchange()

        def attempt(group: GlooGroup) -> None:
            any_source_works = self.has_equal_values or is_any_source_allowed()
            if not any_source_works and self.replicas.is_missing(root_slot):
                self._restart_all(group, f"the program broadcasts from rank {opts.rootRank}, which is missing")
            options.rootRank = self._members_by_slot()[root_slot]
            group.run("broadcast", tensors, options)
            group.run("barrier")  # otherwise the source could run ahead by more than one unit

        is_in_root_lane = self._local_group is None or self._local_group.rank == root_lane
        if not self.keeps_local_values and is_in_root_lane:
            self._run_estimable_unit(BROADCAST, attempt, tensors)
        options.rootRank = root_lane
        self._run_in_replica("broadcast", tensors, options)
        return completed_work(tensors)

    def scatter(self, outputs: Tensors, inputs: list[Tensors], opts: dist.ScatterOptions) -> Work:
        """Scatter by broadcasting all parts, so that any replica can supply the result after a failure."""
        (output,) = outputs
        if inputs:
            parts = torch.stack(inputs[0])
        else:
            parts = output.new_zeros((self.size(), *output.shape))
        options = dist.BroadcastOptions()
        options.rootRank = opts.rootRank
        self.broadcast([parts], options)
        overwrite(output, parts[self.rank()])
        return completed_work(outputs)

    def reduce(self, tensors: Tensors, opts: dist.ReduceOptions) -> Work:
        """Reduce with an all-reduce, so that any replica can supply the result after a failure."""
        if opts.rootRank == self.rank():
            buffers = tensors
        else:
            buffers = [tensor.detach().clone() for tensor in tensors]
        self.allreduce(buffers, allreduce_options(opts.reduceOp))
        return completed_work(tensors)

    def gather(self, outputs: list[Tensors], inputs: Tensors, opts: dist.GatherOptions) -> Work:
        if not outputs:
            outputs = [[torch.empty_like(inputs[0]) for _ in range(self.size())]]
        return self.allgather(outputs, inputs)

    def gather_single(self, output: torch.Tensor, local_input: torch.Tensor, opts: dist.GatherOptions) -> Work:
        if opts.rootRank != self.rank():
            output = local_input.new_empty((self.size(), *local_input.shape))
        return self._allgather_base(output, local_input)

    gather_into_tensor = gather_single

    def barrier(self, opts: object = None) -> Work:
        self._run_in_replica("barrier")
        self._run_estimable_unit(BARRIER, _run_barrier, [])
        return completed_work([])

    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: bool = False) -> None:
        """Wait for the ranks of all live replicas. Raises RuntimeError on every rank if one arrives too late."""
        monitor = self._monitor
        monitor.begin(timeout, wait_all_ranks=wait_all_ranks)
        monitor.wait_for_replica()
        self._run_in_replica("barrier")
        try:
            self._run_estimable_unit(BARRIER, _run_barrier, [], before_attempt=monitor.wait_for_lane)
        except BarrierTimeout:
            self._any_in_replica(True)
            raise
        if self._any_in_replica(False):  # the timeout has expired in another lane
            raise monitor.timeout_error()

    def _before_exchange(self) -> None:
        if self.serves_program and ProgramGroup.on_exchange is not None:
            ProgramGroup.on_exchange()

    def _any_in_replica(self, flag: bool) -> bool:
        """Return whether ``flag`` is set on any of the group's ranks in this replica. All of them must call this."""
        count = torch.tensor([int(flag)], device="cpu")
        self._run_in_replica("allreduce", [count], allreduce_options())
        return bool(count)

    def _run_in_replica(self, collective: str, *args: object) -> None:
        """Run a collective among the group's ranks in this replica. Does nothing if there is only one such rank."""
        if self._local_group is not None:
            self.replicas.ranks.run(collective, args, group=self._local_group)

    def _members_by_slot(self) -> tuple[int, ...]:
        return members_by_slot(self.replicas.slots, self._num_slots)

    def _restart_all(self, group: GlooGroup, reason: str) -> None:
        group.run("barrier")  # exit together, so that no restarted replica is healed by one that has yet to exit
        self.replicas.restart_all(reason)

    def _missing_slot(self, group: GlooGroup) -> int | None:
        """Return the first slot without which the quorum trains. None if it is complete, or if this replica joins."""
        if group.size >= self._num_slots:
            return None
        return next(filter(self.replicas.is_missing, range(self._num_slots)), None)

    def _run_estimable_unit(
        self,
        kind: str,
        attempt: Callable[[GlooGroup], None],
        outputs: Tensors,
        gathered: torch.Tensor | None = None,
        before_attempt: Callable[[], None] | None = None,
    ) -> None:
        """Run a unit like ``_run_unit``, and apply the ``EstimatePolicy`` if its result lacks a replica.

        Args:
            kind: The name of the collective or of its result, such as ``BARRIER`` or ``SUM``.
            attempt: Runs the collective in the given backend group.
            outputs: The tensors that the collective writes.
            gathered: This rank's part, if the collective is a gather.
            before_attempt: See ``_run_unit``.
        """
        policy = self._estimate_policy
        if policy is None or not self.serves_program or is_in_backward():
            self._run_unit(attempt, outputs, before_attempt)
            return
        need = policy.record_call(kind, gathered) if policy.may_wait else Need.LIVE

        def attempt_unless_waiting(group: GlooGroup) -> None:
            missing_slot = self._missing_slot(group) if policy.may_wait else None
            if missing_slot is not None:
                vote = torch.tensor([int(need)], device="cpu")
                group.run("allreduce", [vote], allreduce_options(dist.ReduceOp.MAX))
                if int(vote) in (Need.ALL, Need.PROBABLY_ALL):
                    self._restart_all(
                        group,
                        f"{policy.describe_call()}: this {kind} needs all replicas (quorum.on_missing is wait), but"
                        f" replica {missing_slot} is missing",
                    )
            attempt(group)

        has_run = self._run_unit(attempt_unless_waiting, outputs, before_attempt)
        contributors = self.replicas.contributors.slots
        if has_run and len(contributors) < self._num_slots:
            policy.report(kind, contributors)

    def _run_unit(
        self, attempt: Callable[[GlooGroup], None], outputs: Tensors, before_attempt: Callable[[], None] | None = None
    ) -> bool:
        """Run a collective across replicas as one unit, or take its result from the setup cache.

        Args:
            attempt: Runs the collective in the given backend group. It is called again for each retry.
            outputs: The tensors that the collective writes.
            before_attempt: Called at the start of each attempt, before anything waits for another replica.

        Returns:
            False if the result came from the cache.
        """
        reject_graph_capture()
        tracker = self.tracker
        setup_results = self._setup_results
        tracker.begin(outputs)
        is_cached = setup_results is not None and setup_results.load(tracker.group_id, tracker.num_started, outputs)
        if is_cached:
            tracker.advance_to(tracker.num_started)

        def checked_attempt() -> None:
            if before_attempt is not None:
                before_attempt()
            group = self.replicas.get_group(tracker)
            if self._all_slots_reason is not None and group.size < self._num_slots:
                missing_slot = self._missing_slot(group)
                if missing_slot is None:
                    raise ProgramError(
                        f"{self._all_slots_reason} before its training loop, but a joining replica runs that code"
                        " without the other replicas. Do that after the first step, or use mode: restart"
                    )
                self._restart_all(group, f"{self._all_slots_reason}, but replica {missing_slot} is missing")
            if ProgramGroup._before_unit is not None:
                ProgramGroup._before_unit(group, outputs)
            attempt(group)

        tracker.finish(checked_attempt)
        if setup_results is not None:
            setup_results.save(tracker.group_id, tracker.num_started, outputs)
        return not is_cached


def _run_barrier(group: GlooGroup) -> None:
    group.run("barrier")


def reject_unsupported_collectives(group_class: type, message: str) -> None:
    """Make every ``ProcessGroup`` collective that a subclass does not define raise ProgramError.

    Args:
        group_class: The subclass to modify.
        message: A format string for the error, which receives the name of the collective.
    """

    def raise_unsupported(name: str, /, *args: object, **kwargs: object) -> None:
        raise ProgramError(message.format(name))

    for name in set(dir(dist.ProcessGroup)) - set(vars(group_class)):
        signature = getattr(dist.ProcessGroup, name, None).__doc__ or ""
        returns_work = re.search(r"\) -> \S*Work\b", signature)
        if returns_work:
            setattr(group_class, name, staticmethod(partial(raise_unsupported, name)))


# Otherwise torch would run these collectives on the placeholder backend.
reject_unsupported_collectives(
    ProgramGroup,
    "mode: quorum does not support the collective {!r} between replicas. Each replica must hold the whole model: make"
    " replication the first dimension of the mesh, and keep shards and tensor parallelism within the"
    " quorum.replica_nodes nodes of a replica. For a pipeline, use mode: restart",
)

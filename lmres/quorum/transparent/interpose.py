"""Patch torch so that an unchanged program gets process groups that survive the loss of a replica.

The patches cover group creation and the features that depend on the groups: DDP, ``join()``, object collectives and
``torch.distributed.checkpoint``.
"""

from __future__ import annotations

import functools
import importlib
import inspect
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import nullcontext
from types import ModuleType
from urllib.parse import parse_qs, urlparse

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d
from torch.distributed.algorithms.join import Join, Joinable
from torch.nn.parallel.distributed import DistributedDataParallel, _DDPJoinHook

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.interpose.patches import skip_compilation
from lmres.autoresume.replica.engine import ReplicaEngine
from lmres.errors import ProgramError
from lmres.quorum.collectives.gradients import GradientGroup, make_refillable
from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.collectives.reductions import ReductionBatch
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.works import FutureWork, LaterWork

# In ``torch.distributed``, a function of the same name shadows this module.
rendezvous = importlib.import_module("torch.distributed.rendezvous")
_ZIP_END_SIGNATURE = b"PK\x05\x06\0\0\0\0"
_ZIP_END_RECORD_BYTES = 22
_BACKENDS = ("ProcessGroupGloo", "ProcessGroupNCCL", "ProcessGroupNCCL2", "ProcessGroupNCCLLazy")
UNEVEN_STEPS_REASON = (
    "the ranks ran different numbers of steps within join(), so a lost replica cannot rejoin; the others continue"
    " without it. Give all ranks the same number of batches, for example with DistributedSampler"
)

_DCP = "torch.distributed.checkpoint"
_DCP_SAVE_REASON = "the program saves a distributed checkpoint"


def _patch_ddp() -> None:
    """Make pickling and the built-in communication hooks of DDP work with a ``GradientGroup``."""
    original_check = DistributedDataParallel._check_default_group

    def check_default_group(self: DistributedDataParallel) -> None:
        """Allow copying or pickling a DDP module that spans all ranks. torch gives the copy the default group."""
        if not isinstance(self.process_group, GradientGroup) or self.process_group.size() != dist.get_world_size():
            original_check(self)

    def register_builtin_hook(self: DistributedDataParallel, kind: dist.BuiltinCommHookType) -> None:
        """Register the Python version of a built-in hook. C++ hooks cannot read the result of a Python ``Work``."""
        from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

        if kind == dist.BuiltinCommHookType.FP16_COMPRESS:
            hook = default_hooks.fp16_compress_hook
        else:
            hook = default_hooks.allreduce_hook
        self.register_comm_hook(self.process_group, hook)

    patches.set_attribute(table.ELASTIC_DDP, DistributedDataParallel, "_check_default_group", check_default_group)
    patches.set_attribute(
        table.ELASTIC_DDP, DistributedDataParallel, "_register_builtin_comm_hook", register_builtin_hook
    )


def _patch_rendezvous(store: dist.Store, rank: int, world_size: int) -> None:
    """Redirect every ``init_method`` that spans all ranks to ``store``.

    With any other store, a joining replica would wait for ranks that are already training.
    """
    handlers = rendezvous._rendezvous_handlers

    def connect(original: Callable[..., object], url: str, **kwargs: object) -> object:
        parsed_url = urlparse(url)
        spans_all_ranks = parsed_url.scheme == "env" or parse_qs(parsed_url.query).get("world_size") == [
            str(world_size)
        ]
        if spans_all_ranks:
            return iter([(store, rank, world_size)])
        return original(url, **kwargs)

    redirected = {scheme: functools.partial(connect, handlers[scheme]) for scheme in ("env", "tcp", "file")}
    patches.set_attribute(table.ELASTIC_GROUPS, rendezvous, "_rendezvous_handlers", handlers | redirected)


def _unpickle_ignoring_size(
    unpickle: Callable[..., object], data: torch.Tensor, size: torch.Tensor, *args: object, **kwargs: object
) -> object:
    """Unpickle a gathered object without relying on its gathered size.

    torch gathers the sizes before the data. If a replica dies in between, its size is paired with the bytes of its
    substitute, which may be longer. A pickle marks its own end, so the whole buffer is passed on. With
    ``weights_only``, the object is a zip archive, which is read from the end, so its end record must be located.
    """
    weights_only = any(arg is True for arg in (*args, *kwargs.values()))
    if weights_only:
        payload = data.numpy().tobytes()
        if payload.startswith(b"PK"):
            end_record = payload[: int(size)][-_ZIP_END_RECORD_BYTES:]
            if not end_record.startswith(_ZIP_END_SIGNATURE):
                size = payload.find(_ZIP_END_SIGNATURE) + _ZIP_END_RECORD_BYTES
            return unpickle(data, size, *args, **kwargs)
    return unpickle(data, data.numel(), *args, **kwargs)


def install(engine: ReplicaEngine, store: dist.Store, rank: int, world_size: int) -> None:
    """Install the patches, so that every new process group that spans replicas is a ``ProgramGroup``.

    These groups use the policy's backend. Groups within one replica keep the backend that the program requests. Call
    ``ProgramGroup.set_defaults`` first.

    Args:
        engine: Tracks the program. Its protection is disabled if ranks run uneven steps under ``join()``.
        store: The store to which ``init_method`` is redirected.
        rank: The global rank of this process.
        world_size: The world size.
    """
    _patch_rendezvous(store, rank, world_size)
    original_new_group = distributed_c10d._new_process_group_helper
    original_ddp_init = DistributedDataParallel.__init__
    group_class: type[ProgramGroup] = ProgramGroup
    replicas = ProgramGroup.replicas

    @functools.wraps(original_new_group)
    def new_process_group(
        size: int, rank: int, ranks: list[int], backend: str, store: dist.Store, *args: object, **kwargs: object
    ) -> object:
        if backend == "fake" or is_within_replica(ranks, replicas):  # a fake group sends nothing
            replica_store = dist.PrefixStore(replicas.membership.local_member.life, store)
            return original_new_group(size, rank, ranks, backend, replica_store, *args, **kwargs)

        wants_nccl = "nccl" in str(backend) or (backend == "undefined" and torch.cuda.is_available())
        ProgramGroup.prepare_next_group(wants_nccl=wants_nccl)
        with patches.TemporaryPatch(table.BACKENDS, distributed_c10d, dict.fromkeys(_BACKENDS, group_class)):
            return original_new_group(size, rank, ranks, backend, store, *args, **kwargs)

    @functools.wraps(original_ddp_init)
    def init_ddp(self: DistributedDataParallel, *args: object, **ddp_kwargs: object) -> None:
        nonlocal group_class
        call = inspect.signature(original_ddp_init).bind(self, *args, **ddp_kwargs)
        mesh = call.arguments.get("device_mesh")
        if mesh is not None:
            requested_group = mesh.get_group(0)
        else:
            requested_group = call.arguments.get("process_group") or dist.group.WORLD
        if not isinstance(requested_group, ProgramGroup):  # all ranks of the group are in this replica
            original_ddp_init(self, *args, **ddp_kwargs)
            return

        group_class = GradientGroup
        try:
            group = dist.new_group(dist.get_process_group_ranks(requested_group), use_local_synchronization=True)
        finally:
            group_class = ProgramGroup

        make_refillable(call.arguments["module"], call.arguments)
        if mesh is None:
            call.arguments["process_group"] = group
        else:
            mesh.get_group = lambda mesh_dim=None: group  # DDP does not accept both a group and a mesh
        try:
            original_ddp_init(*call.args, **call.kwargs)
        finally:
            if mesh is not None:
                del mesh.get_group
        group.bind_module(self)

    patches.set_attribute(table.ELASTIC_GROUPS, distributed_c10d, "_new_process_group_helper", new_process_group)
    patches.set_attribute(table.ELASTIC_DDP, DistributedDataParallel, "__init__", init_ddp)
    unpickle = functools.partial(_unpickle_ignoring_size, distributed_c10d._tensor_to_object)
    patches.set_attribute(table.ELASTIC_GROUPS, distributed_c10d, "_tensor_to_object", unpickle)
    _patch_ddp()

    # A compiled DDP module calls these classes, and ``torch.compile`` must not trace them.
    for cls in (ProgramGroup, GradientGroup, ReductionBatch, FutureWork, LaterWork):
        for method in filter(inspect.isfunction, vars(cls).values()):
            skip_compilation(inspect.unwrap(method).__code__, recursive=True)

    when_imported(f"{_DCP}.state_dict_saver", _patch_dcp_save, "checkpoints are incomplete while a replica is missing")
    when_imported(f"{_DCP}.state_dict_loader", _patch_dcp_load, "a new replica cannot load a checkpoint")
    _patch_join(engine, replicas)


def is_within_replica(ranks: list[int], replicas: QuorumSession) -> bool:
    """Return whether the given global ranks all belong to one replica. False for the world group (an empty list).

    Raises:
        ProgramError: The ranks span replicas, but do not cover the same lanes of every replica in order.
    """
    size = replicas.ranks.size
    num_slots = replicas.config.num_slots
    if not ranks or list(ranks) == list(range(size * num_slots)):
        return False
    if len({rank // size for rank in ranks}) == 1:
        return True
    lanes = [rank for rank in ranks if rank < size]
    if list(ranks) == [slot * size + lane for slot in range(num_slots) for lane in lanes]:
        return False
    raise ProgramError(
        f"mode: quorum does not support a process group of the ranks {ranks}. There are {num_slots} replicas with"
        f" {size} consecutive ranks each, and a group must have ranks of one replica, or the same positions in every"
        " replica in order. Make replication the first dimension of the mesh, and set quorum.replica_nodes to the"
        " number of nodes that hold one copy of the model"
    )


def _patch_join(engine: ReplicaEngine, replicas: QuorumSession) -> None:
    """Patch DDP's ``join()``, in which ranks that are out of data shadow the collectives of the remaining ranks.

    The live replicas always continue after a failure. A replica can be healed only while all ranks have run the same
    number of steps, because otherwise the donor's step does not determine the joining replica's position in its loop.
    """
    original_enter = Join.__enter__
    original_notify = Join.notify_join_context
    original_main_hook = _DDPJoinHook.main_hook
    original_find_rank = DistributedDataParallel._find_common_rank
    idle_steps = 0  # the number of forward passes that this rank only shadowed in the current ``join()`` block

    def enter_join(self: Join) -> object:
        nonlocal idle_steps
        if self._enable and isinstance(self._process_group, GradientGroup):
            # Ranks that are out of data do not shadow the collectives that these settings run at step boundaries.
            if replicas.config.uses_local_steps or (replicas.ranks.size > 1 and replicas.config.min_replicas > 1):
                raise ProgramError(
                    "join() needs quorum.algorithm: ddp, and quorum.min_replicas: 1 if a replica has several ranks. Or"
                    " give all ranks the same number of batches, for example with DistributedSampler"
                )
            idle_steps = 0
            engine.require_equal_batch_counts(UNEVEN_STEPS_REASON)
        return original_enter(self)

    def main_hook(self: _DDPJoinHook) -> None:
        nonlocal idle_steps
        if isinstance(self.ddp.process_group, GradientGroup):
            idle_steps += 1
            engine.disable_protection(UNEVEN_STEPS_REASON)
        original_main_hook(self)

    def find_common_rank(self: DistributedDataParallel, rank: int, is_candidate: bool) -> object:
        """Return the live rank that ran the most steps. torch's choice fails if the last rank to finish has died."""
        group = self.process_group
        if not isinstance(group, GradientGroup):
            return original_find_rank(self, rank, is_candidate)
        priority = torch.tensor([group.rank() - idle_steps * group.size()], device="cpu")
        dist.all_reduce(priority, dist.ReduceOp.MAX, group)
        with engine.internal_code:
            return int(priority) % int(group.size())

    def notify_join_context(joinable: Joinable) -> dist.Work:
        work = original_notify(joinable)
        if work is None or not isinstance(joinable.join_process_group, GradientGroup):
            return work
        with engine.internal_code:
            num_active_ranks = float(work.result()[0])
            joinable.join_process_group.set_active_ranks(num_active_ranks)
            if num_active_ranks < joinable.join_process_group.size():
                engine.disable_protection(UNEVEN_STEPS_REASON)
        # The reducer cannot read the result of a ``Work`` that is implemented in Python.
        return torch._C._distributed_c10d._create_work_from_future(work.get_future())

    patches.set_attribute(table.ELASTIC_DDP, Join, "__enter__", enter_join)
    patches.set_attribute(table.ELASTIC_DDP, Join, "notify_join_context", staticmethod(notify_join_context))
    patches.set_attribute(table.ELASTIC_DDP, _DDPJoinHook, "main_hook", main_hook)
    patches.set_attribute(table.ELASTIC_DDP, DistributedDataParallel, "_find_common_rank", find_common_rank)


def _patch_dcp_save(saver: ModuleType) -> None:
    """Patch ``torch.distributed.checkpoint`` to save only while no slot is missing.

    A save distributes the tensors over all ranks, and no replica can substitute for a missing rank. The checkpoint
    would look complete, but lack that rank's files.
    """
    original = saver._save_state_dict

    @functools.wraps(original)
    def save(*args: object, **kwargs: object) -> object:
        arguments = inspect.signature(original).bind(*args, **kwargs).arguments
        group = arguments.get("process_group") or dist.group.WORLD
        if arguments.get("no_dist") or not isinstance(group, ProgramGroup):
            return original(*args, **kwargs)
        with group.require_all_slots(_DCP_SAVE_REASON):
            # Detect a missing slot before the directory exists, or the program may mistake it for its newest
            # checkpoint.
            group.barrier()
            return original(*args, **kwargs)

    class BlockingExecutor:
        """Runs ``async_save`` synchronously, because only one thread at a time may reconfigure the quorum."""

        def execute_save(self, staged: object, **kwargs: object) -> Future[object]:
            future: Future[object] = Future()
            try:
                state_dict = staged.result() if isinstance(staged, Future) else staged
                future.set_result(saver.save(state_dict, **kwargs))
            except (Exception, dist.checkpoint.CheckpointException) as error:
                future.set_exception(error)
            return future

    def with_all_slots(collective: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(collective)
        def call(self: dist.checkpoint.utils._DistWrapper, *args: object, **kwargs: object) -> object:
            group = self.group or dist.group.WORLD
            guard = group.require_all_slots(_DCP_SAVE_REASON) if isinstance(group, ProgramGroup) else nullcontext()
            with guard:
                return collective(self, *args, **kwargs)

        return call

    for name in ("gather_object", "scatter_object"):  # Megatron calls these without ``save``
        patches.set_attribute(
            table.ELASTIC_CHECKPOINTS, saver._DistWrapper, name, with_all_slots(getattr(saver._DistWrapper, name))
        )
    patches.set_attribute(table.ELASTIC_CHECKPOINTS, saver, "_save_state_dict", save)
    for name in ("_ThreadBasedAsyncCheckpointExecutor", "_ProcessBasedAsyncCheckpointExecutor"):
        patches.set_attribute(table.ELASTIC_CHECKPOINTS, saver, name, BlockingExecutor)


def _patch_dcp_load(loader: ModuleType) -> None:
    """Patch ``torch.distributed.checkpoint`` to load without collectives, because a joining replica loads alone."""
    original = loader._DistWrapper

    def without_collectives(*args: object, **kwargs: object) -> object:
        dist_wrapper = original(*args, **kwargs)
        if isinstance(dist_wrapper.group or dist.group.WORLD, ProgramGroup):
            # Keep the wrapper's rank, because file names may depend on it.
            dist_wrapper.use_dist = False
            dist_wrapper.is_coordinator = True
        return dist_wrapper

    patches.set_attribute(table.ELASTIC_CHECKPOINTS, loader, "_DistWrapper", without_collectives)

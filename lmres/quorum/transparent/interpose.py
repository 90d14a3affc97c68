"""Give an unchanged program groups that outlive their replicas, and adapt the parts of torch that use them."""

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
from lmres.adapters.interpose.patches import untraced
from lmres.adapters.replica.engine import ReplicaEngine
from lmres.errors import ProgramError
from lmres.quorum.collectives.gradients import GradientGroup, make_refillable
from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.collectives.reductions import Reductions
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.works import FutureWork, LaterWork

rendezvous = importlib.import_module("torch.distributed.rendezvous")  # torch.distributed hides it behind a function
_ARCHIVE_END = b"PK\x05\x06\0\0\0\0"
_ARCHIVE_END_BYTES = 22
_BACKENDS = ("ProcessGroupGloo", "ProcessGroupNCCL", "ProcessGroupNCCL2", "ProcessGroupNCCLLazy")
UNEVEN = (
    "the ranks have made different numbers of steps within join(), so a lost replica can not come back; the others"
    " continue without it. Give all ranks the same number of batches, for example with DistributedSampler"
)

_DCP = "torch.distributed.checkpoint"
_SAVES = "the program saves a distributed checkpoint"


def _adapt_ddp() -> None:
    check = DistributedDataParallel._check_default_group

    def check_ranks(self: DistributedDataParallel) -> None:
        """Let the program copy or pickle a DDP module of all ranks. torch gives the copy the default group."""
        if not isinstance(self.process_group, GradientGroup) or self.process_group.size() != dist.get_world_size():
            check(self)

    def register(self: DistributedDataParallel, kind: dist.BuiltinCommHookType) -> None:
        """Use Python for the built-in hooks. Those in C++ can not read the result of a work in Python."""
        from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

        compresses = kind == dist.BuiltinCommHookType.FP16_COMPRESS
        if compresses:
            hook = default_hooks.fp16_compress_hook
        else:
            hook = default_hooks.allreduce_hook
        self.register_comm_hook(self.process_group, hook)

    patches.put(table.ELASTIC_DDP, DistributedDataParallel, "_check_default_group", check_ranks)
    patches.put(table.ELASTIC_DDP, DistributedDataParallel, "_register_builtin_comm_hook", register)


def _use_store(store: dist.Store, rank: int, size: int) -> None:
    """Lead each ``init_method`` for all ranks to this store. In another one a new replica would wait for the others."""
    handlers = rendezvous._rendezvous_handlers

    def connect(original: Callable[..., object], url: str, **settings: object) -> object:
        parts = urlparse(url)
        is_for_all = parts.scheme == "env" or parse_qs(parts.query).get("world_size") == [str(size)]
        if is_for_all:
            return iter([(store, rank, size)])
        return original(url, **settings)

    led = {scheme: functools.partial(connect, handlers[scheme]) for scheme in ("env", "tcp", "file")}
    patches.put(table.ELASTIC_GROUPS, rendezvous, "_rendezvous_handlers", handlers | led)


def _unpickle_unsized(
    unpickle: Callable[..., object], data: torch.Tensor, size: torch.Tensor, *args: object, **settings: object
) -> object:
    """Ignore the size of a gathered object. torch gathers the sizes first. If a replica dies then, its size comes with
    the bytes of its player, which may be more. A pickle marks its own end. With ``weights_only`` the object is an
    archive, which is read from its end."""
    if any(each is True for each in (*args, *settings.values())):
        sent = data.numpy().tobytes()
    else:
        sent = b""
    if sent.startswith(b"PK"):
        is_right = sent[: int(size)][-_ARCHIVE_END_BYTES:].startswith(_ARCHIVE_END)
        return unpickle(data, size if is_right else sent.find(_ARCHIVE_END) + _ARCHIVE_END_BYTES, *args, **settings)
    return unpickle(data, data.numel(), *args, **settings)


def install(engine: ReplicaEngine, store: dist.Store, rank: int, size: int) -> None:
    """From now on the program gets groups that outlive their replicas. ``store``: what ``init_method`` leads to.

    Their backend is that of the policy. Groups within a replica are what the program wants."""
    _use_store(store, rank, size)
    create_group = distributed_c10d._new_process_group_helper
    create_ddp = DistributedDataParallel.__init__
    elastic: type[ProgramGroup] = ProgramGroup
    replicas = ProgramGroup.replicas

    @functools.wraps(create_group)
    def create_fitting(
        size: int, rank: int, ranks: list[int], backend: str, store: dist.Store, *args: object, **more: object
    ) -> object:
        if backend == "fake" or is_within_replica(ranks, replicas):  # a fake group sends nothing
            own_store = dist.PrefixStore(replicas.membership.me.life, store)
            return create_group(size, rank, ranks, backend, own_store, *args, **more)
        ProgramGroup.expect(is_of_nccl="nccl" in str(backend) or (backend == "undefined" and torch.cuda.is_available()))
        with patches.Within(table.BACKENDS, distributed_c10d, dict.fromkeys(_BACKENDS, elastic)):
            return create_group(size, rank, ranks, backend, store, *args, **more)

    @functools.wraps(create_ddp)
    def create_elastic(self: DistributedDataParallel, *args: object, **settings: object) -> None:
        nonlocal elastic
        call = inspect.signature(create_ddp).bind(self, *args, **settings)
        mesh = call.arguments.get("device_mesh")
        if mesh is not None:
            wanted = mesh.get_group(0)
        else:
            wanted = call.arguments.get("process_group") or dist.group.WORLD
        if not isinstance(wanted, ProgramGroup):  # its ranks are all in this replica
            create_ddp(self, *args, **settings)
            return
        elastic = GradientGroup
        try:
            group = dist.new_group(dist.get_process_group_ranks(wanted), use_local_synchronization=True)
        finally:
            elastic = ProgramGroup
        make_refillable(call.arguments["module"], call.arguments)
        if mesh is None:
            call.arguments["process_group"] = group
        else:
            mesh.get_group = lambda mesh_dim=None: group  # DDP accepts no group beside a mesh
        try:
            create_ddp(*call.args, **call.kwargs)
        finally:
            if mesh is not None:
                del mesh.get_group
        group.serve(self)

    patches.put(table.ELASTIC_GROUPS, distributed_c10d, "_new_process_group_helper", create_fitting)
    patches.put(table.ELASTIC_DDP, DistributedDataParallel, "__init__", create_elastic)
    unpickle = functools.partial(_unpickle_unsized, distributed_c10d._tensor_to_object)
    patches.put(table.ELASTIC_GROUPS, distributed_c10d, "_tensor_to_object", unpickle)
    _adapt_ddp()
    for kind in (ProgramGroup, GradientGroup, Reductions, FutureWork, LaterWork):  # a compiled DDP module calls them
        for method in filter(inspect.isfunction, vars(kind).values()):
            untraced(inspect.unwrap(method).__code__, all_below=True)
    when_imported(f"{_DCP}.state_dict_saver", _save_together, "checkpoints are incomplete while a slot is missing")
    when_imported(f"{_DCP}.state_dict_loader", _load_alone, "a new replica cannot load a checkpoint")
    _adapt_join(engine, replicas)


def is_within_replica(ranks: list[int], replicas: Replicas) -> bool:
    """Return whether a process group joins only ranks of one replica, given the program's ranks; none means all.

    Raises ProgramError if it joins several replicas, but not the same places of each.
    """
    size = replicas.ranks.size
    slots = replicas.rules.size
    if not ranks or list(ranks) == list(range(size * slots)):
        return False
    if len({rank // size for rank in ranks}) == 1:
        return True
    places = [rank for rank in ranks if rank < size]
    if list(ranks) == [slot * size + place for slot in range(slots) for place in places]:
        return False
    raise ProgramError(
        f"mode: quorum does not support a process group of the ranks {ranks}. There are {slots} replicas with"
        f" {size} consecutive ranks each, and a group must have ranks of one replica, or the same places of every"
        " replica in order. Make replication the first dimension of the mesh, and set quorum.replica_nodes to the"
        " number of nodes that hold one copy of the model"
    )


def _adapt_join(engine: ReplicaEngine, replicas: Replicas) -> None:
    """Adapt ``join()``, in which ranks that have used their data answer the collectives of those that still train.

    The living replicas always continue. A new replica can join them only while all ranks have made the same steps,
    because the step of another rank does not show where its own loop would be.
    """
    enter = Join.__enter__
    notify = Join.notify_join_context
    answer = _DDPJoinHook.main_hook
    find_rank = DistributedDataParallel._find_common_rank
    idle = 0  # how many forwards of other ranks this one has only answered, in the present block

    def begin(self: Join) -> object:
        nonlocal idle
        if self._enable and isinstance(self._process_group, GradientGroup):
            # Idle ranks do not answer the collectives between two steps.
            if replicas.rules.trains_alone or (replicas.ranks.size > 1 and replicas.rules.least > 1):
                raise ProgramError(
                    "join() needs quorum.algorithm: ddp, and quorum.min_replicas: 1 if a replica has several ranks. Or"
                    " give all ranks the same number of batches, for example with DistributedSampler"
                )
            idle = 0
            engine.require_even(UNEVEN)
        return enter(self)

    def answer_others(self: _DDPJoinHook) -> None:
        nonlocal idle
        if isinstance(self.ddp.process_group, GradientGroup):
            idle += 1
            engine.end_protection(UNEVEN)
        answer(self)

    def find_living(self: DistributedDataParallel, rank: int, is_candidate: bool) -> object:
        """Return the living rank that has trained longest. torch's own choice fails if the last one has died."""
        group = self.process_group
        if not isinstance(group, GradientGroup):
            return find_rank(self, rank, is_candidate)
        order = torch.tensor([group.rank() - idle * group.size()], device="cpu")
        dist.all_reduce(order, dist.ReduceOp.MAX, group)
        with engine.ours:
            return int(order) % int(group.size())

    def count_training(joinable: Joinable) -> dist.Work:
        work = notify(joinable)
        if work is None or not isinstance(joinable.join_process_group, GradientGroup):
            return work
        joinable.join_process_group.keep_weight()
        with engine.ours:
            if int(work.result()[0]) < joinable.join_process_group.size():
                engine.end_protection(UNEVEN)
        # The reducer can not read the result of a work that is written in Python.
        return torch._C._distributed_c10d._create_work_from_future(work.get_future())

    patches.put(table.ELASTIC_DDP, Join, "__enter__", begin)
    patches.put(table.ELASTIC_DDP, Join, "notify_join_context", staticmethod(count_training))
    patches.put(table.ELASTIC_DDP, _DDPJoinHook, "main_hook", answer_others)
    patches.put(table.ELASTIC_DDP, DistributedDataParallel, "_find_common_rank", find_living)


def _save_together(saver: ModuleType) -> None:
    """Let ``torch.distributed.checkpoint`` save only with all slots. It divides the tensors among all ranks, and no
    replica can play a missing one there: the checkpoint would look complete, but lack that rank's files."""
    original = saver._save_state_dict

    @functools.wraps(original)
    def save(*args: object, **settings: object) -> object:
        given = inspect.signature(original).bind(*args, **settings).arguments
        group = given.get("process_group") or dist.group.WORLD
        if given.get("no_dist") or not isinstance(group, ProgramGroup):
            return original(*args, **settings)
        with group.needing_all(_SAVES):
            group.barrier()  # before the folder is created, which a program may take for its newest checkpoint
            return original(*args, **settings)

    class BlockingExecutor:
        """Runs ``async_save`` at once, because only one thread at a time may meet the other replicas."""

        def execute_save(self, staged: object, **settings: object) -> Future[object]:
            saved: Future[object] = Future()
            try:
                saved.set_result(saver.save(staged.result() if isinstance(staged, Future) else staged, **settings))
            except (Exception, dist.checkpoint.CheckpointException) as error:
                saved.set_exception(error)
            return saved

    def needing_all(collective: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(collective)
        def call(self: dist.checkpoint.utils._DistWrapper, *args: object, **settings: object) -> object:
            group = self.group or dist.group.WORLD
            with group.needing_all(_SAVES) if isinstance(group, ProgramGroup) else nullcontext():
                return collective(self, *args, **settings)

        return call

    for name in ("gather_object", "scatter_object"):  # Megatron calls these without ``save``
        patches.put(table.ELASTIC_FILES, saver._DistWrapper, name, needing_all(getattr(saver._DistWrapper, name)))
    patches.put(table.ELASTIC_FILES, saver, "_save_state_dict", save)
    for name in ("_ThreadBasedAsyncCheckpointExecutor", "_ProcessBasedAsyncCheckpointExecutor"):
        patches.put(table.ELASTIC_FILES, saver, name, BlockingExecutor)


def _load_alone(loader: ModuleType) -> None:
    """Let each rank read a distributed checkpoint by itself, because a new replica does that while the others train."""
    original = loader._DistWrapper

    def without_collectives(*args: object, **settings: object) -> object:
        ranks = original(*args, **settings)
        if isinstance(ranks.group or dist.group.WORLD, ProgramGroup):
            ranks.use_dist, ranks.is_coordinator = False, True  # its rank stays: files may be named by it
        return ranks

    patches.put(table.ELASTIC_FILES, loader, "_DistWrapper", without_collectives)

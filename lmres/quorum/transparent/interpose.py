"""Give an unchanged program groups that outlive their replicas, wherever it asks torch for one."""

from __future__ import annotations

import functools
import importlib
import inspect
from collections.abc import Callable
from urllib.parse import parse_qs, urlparse

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d
from torch.nn.parallel import DistributedDataParallel

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.patches import untraced
from lmres.adapters.replica.engine import ReplicaEngine
from lmres.errors import ProgramError
from lmres.quorum.collectives.gradients import GradientGroup, make_refillable
from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.collectives.reductions import Reductions
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.works import FutureWork, LaterWork
from lmres.quorum.transparent import dcp, ddp_join

rendezvous = importlib.import_module("torch.distributed.rendezvous")  # torch.distributed hides it behind a function
_ARCHIVE_END, _ARCHIVE_END_BYTES = b"PK\x05\x06\0\0\0\0", 22
_BACKENDS = ("ProcessGroupGloo", "ProcessGroupNCCL", "ProcessGroupNCCL2", "ProcessGroupNCCLLazy")


def _allow_copies() -> None:
    """Let the program copy or pickle a DDP module of all ranks. torch gives the copy the default group."""
    check = DistributedDataParallel._check_default_group

    def check_ranks(self: DistributedDataParallel) -> None:
        if not isinstance(self.process_group, GradientGroup) or self.process_group.size() != dist.get_world_size():
            check(self)

    patches.put(table.ELASTIC_DDP, DistributedDataParallel, "_check_default_group", check_ranks)


def _replace_builtin_hooks() -> None:
    """Use Python for DDP's built-in hooks. Those in C++ can not read the result of a work that is written in Python."""

    def register(self: DistributedDataParallel, kind: dist.BuiltinCommHookType) -> None:
        from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

        compresses = kind == dist.BuiltinCommHookType.FP16_COMPRESS
        hook = default_hooks.fp16_compress_hook if compresses else default_hooks.allreduce_hook
        self.register_comm_hook(self.process_group, hook)

    patches.put(table.ELASTIC_DDP, DistributedDataParallel, "_register_builtin_comm_hook", register)


def _hide_from_compiler() -> None:
    """Keep ``torch.compile`` out of the groups. A compiled DDP module calls them in its forward."""
    for kind in (ProgramGroup, GradientGroup, Reductions, FutureWork, LaterWork):
        for method in filter(inspect.isfunction, vars(kind).values()):
            untraced(inspect.unwrap(method).__code__, all_below=True)


def _use_store(store: dist.Store, rank: int, size: int) -> None:
    """Lead each ``init_method`` for all ranks to this store. In another one a new replica would wait for the others."""
    handlers = rendezvous._rendezvous_handlers

    def connect(original: Callable[..., object], url: str, **settings: object) -> object:
        parts = urlparse(url)
        is_for_all = parts.scheme == "env" or parse_qs(parts.query).get("world_size") == [str(size)]
        return iter([(store, rank, size)]) if is_for_all else original(url, **settings)

    led = {scheme: functools.partial(connect, handlers[scheme]) for scheme in ("env", "tcp", "file")}
    patches.put(table.ELASTIC_GROUPS, rendezvous, "_rendezvous_handlers", handlers | led)


def _unpickle_unsized(
    unpickle: Callable[..., object], data: torch.Tensor, size: torch.Tensor, *args: object, **settings: object
) -> object:
    """Ignore the size of a gathered object. torch gathers the sizes first. If a replica dies then, its size comes with
    the bytes of its player, which may be more. A pickle marks its own end. With ``weights_only`` the object is an
    archive, which is read from its end."""
    sent = data.numpy().tobytes() if any(each is True for each in (*args, *settings.values())) else b""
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
            return create_group(
                size, rank, ranks, backend, dist.PrefixStore(replicas.membership.me.life, store), *args, **more
            )
        ProgramGroup.expect(is_of_nccl="nccl" in str(backend) or (backend == "undefined" and torch.cuda.is_available()))
        with patches.Within(table.BACKENDS, distributed_c10d, dict.fromkeys(_BACKENDS, elastic)):
            return create_group(size, rank, ranks, backend, store, *args, **more)

    @functools.wraps(create_ddp)
    def create_elastic(self: DistributedDataParallel, *args: object, **settings: object) -> None:
        nonlocal elastic
        call = inspect.signature(create_ddp).bind(self, *args, **settings)
        mesh = call.arguments.get("device_mesh")
        wanted = mesh.get_group(0) if mesh is not None else call.arguments.get("process_group") or dist.group.WORLD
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
    _allow_copies()
    _replace_builtin_hooks()
    _hide_from_compiler()
    dcp.install()
    ddp_join.install(engine, replicas)


def is_within_replica(ranks: list[int], replicas: Replicas) -> bool:
    """Return whether a process group joins only ranks of one replica, given the program's ranks; none means all.

    Raises ProgramError if it joins several replicas, but not the same places of each.
    """
    size, slots = replicas.ranks.size, replicas.rules.size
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

"""DDP's gradients as one unit for each backward.

DDP's reducer starts a collective for each bucket of gradients while the backward still computes. The program's group
passes them on at once, but answers all of them together, in a callback at the end of the backward that runs before the
reducer's own. Until then each parameter's ``grad`` still holds the local gradient. So if a replica dies, the buckets
are filled again from there, without having kept a copy.

This needs ``gradient_as_bucket_view=False``, because otherwise ``grad`` lies in the bucket.

Reentrant activation checkpointing runs backwards within the backward, each with its own callbacks. The reducer queues
its callback with the last bucket, so the group does that too.
"""

from __future__ import annotations

import functools
import importlib
import inspect
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qs, urlparse

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Work
from torch.distributed import distributed_c10d
from torch.nn.parallel import DistributedDataParallel

from lmres.adapters.untraced import untraced
from lmres.quorum.edge import checkpoints
from lmres.quorum.edge.program_group import ProgramGroup, in_backward
from lmres.quorum.edge.reductions import LaterWork, Reduction, Reductions
from lmres.quorum.edge.replicas import Replicas

rendezvous = importlib.import_module("torch.distributed.rendezvous")  # torch.distributed hides it behind a function


class GradientGroup(ProgramGroup):
    """The process group of one DDP module."""

    has_equal_values = True

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self.ddp: Any = None
        self._reductions = Reductions(self.replicas, self.units, has_all_ranks=self._local is not None)
        self._buckets = 0
        self._layout: list[list[torch.Tensor]] = []
        self._first_backward = -1
        self._elements = 0
        """The size of all buckets. 0 if ``_fill`` can not fill them: then each is a unit, and is copied first."""
        self._elements_left = 0

    def serve(self, ddp: Any) -> None:
        """Reduce the gradients of this module, which is complete now."""
        self.ddp, self.keeps_own = ddp, self.replicas.trains_alone
        parameters, are_sparse = ddp._build_params_for_reducer()
        if not any(are_sparse) and not ddp._delay_all_reduce_params and all(map(_is_plain, parameters)):
            self._elements = sum(parameter.numel() for parameter in parameters)

    def allreduce(self, tensors: list[torch.Tensor], opts: Any = None) -> Work:
        is_ordinary = not self._elements or self.ddp._comm_hooks or self.replicas.trains_alone
        if not in_backward() or is_ordinary or self._is_delayed():
            return super().allreduce(tensors, opts)
        if not self._reductions:
            self._buckets, self._layout, self._elements_left = 0, [], self._elements
        (tensor,) = tensors
        if tensor.is_floating_point():
            restore, scale = functools.partial(self._fill, tensor, self._buckets), self._missing
            self._buckets += 1
            self._elements_left -= tensor.numel()
            if self._elements_left <= 0:
                torch.autograd.Variable._execution_engine.queue_callback(self._reductions.finish)
        else:  # the map of used parameters
            restore, scale = functools.partial(tensor.copy_, tensor.clone()), lambda living: 1.0
        return self._reductions.start(
            Reduction(
                tensor=tensor, options=opts, restore=restore, scale=scale, answer=LaterWork(tensors), value=tensors
            )
        )

    def _is_delayed(self) -> bool:
        """Return whether the reducer waits for each bucket in its own callback, so that it must be answered at once.
        With ``static_graph`` it does that in the first backward."""
        if self.ddp.static_graph and self._first_backward < 0:
            self._first_backward = torch._C._current_graph_task_id()
        return bool(self._first_backward == torch._C._current_graph_task_id())

    def _missing(self, living: int) -> float:
        """Return what makes a mean over the living replicas of a sum that was divided by the number of all."""
        return self._slots / living

    def _fill(self, flat: torch.Tensor, index: int) -> None:
        """Fill a bucket as the reducer did."""
        if not self._layout:  # once for each repeat, because torch allocates all gradients
            self._layout = [bucket.parameters() for bucket in self.ddp.reducer._get_zeros_like_grad_buckets()]
        offset = 0
        for parameter in self._layout[index]:
            part = flat.as_strided(parameter.shape, parameter.stride(), offset)
            if parameter.grad is None:
                part.zero_()
            else:
                torch.mul(parameter.grad, 1.0 / self.size(), out=part)
            offset += parameter.numel()


def make_refillable(settings: dict[str, Any]) -> None:
    """Change the arguments of a DDP module, so that its buckets can be filled again after a death."""
    settings["gradient_as_bucket_view"] = False
    settings.pop("skip_all_reduce_unused_params", None)  # buckets are known by their order


def _is_plain(parameter: torch.Tensor) -> bool:
    """Return whether a bucket holds the gradient with the parameter's own type and strides."""
    return not parameter.is_complex() and torch.empty_like(parameter, device="meta").stride() == parameter.stride()


def ddp_modules() -> list[Any]:
    """Return the DDP modules that join replicas. The program may never call them: ``replicate()`` hides its one."""
    return [group.ddp for group in distributed_c10d._world.pg_map if isinstance(group, GradientGroup)]


def _allow_copies() -> None:
    """Let the program copy or pickle a DDP module of all ranks. torch gives the copy the default group."""
    check = DistributedDataParallel._check_default_group

    def check_ranks(self: Any) -> None:
        if not isinstance(self.process_group, GradientGroup) or self.process_group.size() != dist.get_world_size():
            check(self)

    DistributedDataParallel._check_default_group = check_ranks


def _hide_from_compiler() -> None:
    """Keep ``torch.compile`` out of the groups. A compiled DDP module calls them in its forward."""
    for kind in (ProgramGroup, GradientGroup, Reductions, LaterWork):
        for method in filter(inspect.isfunction, vars(kind).values()):
            untraced(inspect.unwrap(method).__code__, all_below=True)


def _use_store(store: dist.Store, rank: int, size: int) -> None:
    """Lead each ``init_method`` for all ranks to this store. In another one a new replica would wait for the others."""
    handlers = rendezvous._rendezvous_handlers

    def connect(original: Callable[..., Any], url: str, **settings: Any) -> Any:
        parts = urlparse(url)
        is_for_all = parts.scheme == "env" or parse_qs(parts.query).get("world_size") == [str(size)]
        return iter([(store, rank, size)]) if is_for_all else original(url, **settings)

    for scheme in ("env", "tcp", "file"):
        handlers[scheme] = functools.partial(connect, handlers[scheme])


def _refuse_join(self: Any, **settings: Any) -> Any:
    raise RuntimeError(
        "mode: quorum does not support join(): give all ranks the same number of batches, for example with"
        " DistributedSampler, or use mode: restart"
    )


def _unpickle_whole(unpickle: Callable[..., Any], data: torch.Tensor, size: Any, *args: Any, **settings: Any) -> Any:
    """Ignore the size of a gathered object. torch gathers the sizes first. If a replica dies then, its size comes with
    the bytes of its player, which may be more. A pickle marks its own end."""
    return unpickle(data, data.numel(), *args, **settings)


def install(store: dist.Store, rank: int, size: int) -> None:
    """From now on the program gets groups that outlive their replicas. ``store``: what ``init_method`` leads to.

    They are made of gloo, also if it asks for NCCL, where a collective can not be repeated: then gradients go through
    the hosts' memory. Groups within a replica are what the program wants."""
    ordinary = {name: getattr(distributed_c10d, name, None) for name in ("ProcessGroupGloo", "ProcessGroupNCCL")}
    ProgramGroup.Options = getattr(ordinary["ProcessGroupNCCL"], "Options", None)
    _use_store(store, rank, size)
    create_group = distributed_c10d._new_process_group_helper
    create_ddp = DistributedDataParallel.__init__
    elastic: type[ProgramGroup] = ProgramGroup
    replicas = ProgramGroup.replicas

    @functools.wraps(create_group)
    def create_fitting(
        size: int, rank: int, ranks: list[int], backend: Any, store: Any, *args: Any, **more: Any
    ) -> Any:
        is_within = is_within_replica(ranks, replicas)
        if is_within:
            store = dist.PrefixStore(replicas.me.life, store)
        for name, kind in ordinary.items():
            setattr(distributed_c10d, name, kind if is_within else elastic)
        return create_group(size, rank, ranks, backend, store, *args, **more)

    @functools.wraps(create_ddp)
    def create_elastic(self: Any, *args: Any, **settings: Any) -> None:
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
        make_refillable(call.arguments)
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

    distributed_c10d._new_process_group_helper = create_fitting
    DistributedDataParallel.__init__ = create_elastic
    DistributedDataParallel.join_hook = _refuse_join
    distributed_c10d._tensor_to_object = functools.partial(_unpickle_whole, distributed_c10d._tensor_to_object)
    _allow_copies()
    _hide_from_compiler()
    checkpoints.install()


def is_within_replica(ranks: list[int], replicas: Replicas) -> bool:
    """Return whether a process group joins only ranks of one replica, given the program's ranks; none means all.

    Raises RuntimeError if it joins some ranks of several replicas, and not those with the same place in each.
    """
    size = replicas.local.size if replicas.local is not None else 1
    if not ranks or len(ranks) == size * replicas.size:
        return False
    if len({rank // size for rank in ranks}) == 1:
        return True
    if len(ranks) == replicas.size and len({rank % size for rank in ranks}) == 1:
        return False
    raise RuntimeError(
        f"mode: quorum does not support a process group of the ranks {ranks}: groups have all ranks, or ranks of one"
        f" node, or those with the same place on each node ({size} ranks a node)"
    )

"""Find the parts of a model that can be computed separately.

A part is a module that computes something: each module without children, and each module with children that holds at
most a quarter of the model. (A larger one costs too much, and its children are parts themselves.) A part is covered if
its inputs can be generated (floating-point tensors, and integers for embeddings) and if its framework can compute it a
second time without changing the program (``Framework.replay_problem``).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.utils import _pytree as pytree

from lmres.adapters.spi.framework import Framework
from lmres.adapters.spi.registry import PLAIN, framework_of
from lmres.adapters.spi.sharding import SHARDED, is_flattened, is_sharded

LARGEST_SHARE = 0.25
_CONTAINERS = frozenset({"Sequential", "ModuleList", "ModuleDict", "Identity", "ParameterList", "ParameterDict"})
_PLAIN = (bool, int, float, str, type(None))
# The only modules of torch that are computed. All others are wrappers that do something with the modules below them.
_TORCHS = ("torch.nn.modules.", "torch.nn.utils.", "torch.ao.nn.")
_WRAPPERS = frozenset({"FullyShardedDataParallel", "DistributedDataParallel", "SyncBatchNorm"})
_LIBRARIES = frozenset({"deepspeed", "fairscale", "megatron", "apex", "horovod", "colossalai"})
_SHARDED = ("_handle", "_flat_param", "_fsdp_wrapped_module")


@dataclass(slots=True, eq=False)
class ReplayPart:
    """One module that may be replayed.

    ``seen``: the arguments of a call as leaves (``Like`` for a tensor), their tree, and their number of elements.
    ``cast``: whether autocast was on in that call, and its type. It may be on only inside of the model.
    ``gathered``: in how many consecutive turns its parameters were gathered.
    ``device``: the CUDA device that computed that call, or None. ``batch``: the batch size of that step.
    ``lack``: why there was no room for it in its last turn. ``has_repeated``: its last results there were equal."""

    name: str
    module: Any
    problem: str = ""
    framework: Framework = PLAIN
    gathered: int = 0
    seen: tuple[list[Any], Any, int] | None = None
    cast: tuple[bool, Any] = (False, None)
    device: Any = None
    batch: int = 0
    lack: str = ""
    has_repeated: bool = False

    def problem_now(self) -> str:
        """Check the part again when its turn comes, because hooks and parameters may have changed. A part whose
        parameters are gathered in every turn is never computed. This is reported as a problem."""
        self.gathered = self.gathered + 1 if self.framework.is_gathered(self.module) else 0
        always = f"{SHARDED}, and its parameters stay gathered between the steps" if self.gathered > 1 else ""
        return self.framework.replay_problem(self.module) or always

    def to_compute(self) -> Any:
        """Return the module to call, or None if this rank has nothing to compute."""
        likes = [leaf for leaf in (self.seen[0] if self.seen is not None else []) if isinstance(leaf, Like)]
        dtype = next((like.dtype for like in likes if like.grad), None)
        return self.framework.replay_copy(self.module, dtype=dtype, device=likes[0].device if likes else None)


@dataclass(frozen=True, slots=True)
class Like:
    """The properties of a tensor to generate."""

    shape: tuple[int, ...]
    dtype: Any
    device: Any
    grad: bool


@dataclass(slots=True)
class Parts:
    """All parts of the program's models. ``batch``: the largest batch size of the steps whose inputs were recorded.
    ``present_batch``: that of the last one."""

    all: list[ReplayPart] = field(default_factory=list)
    batch: int = 0
    present_batch: int = 0

    @staticmethod
    def of(roots: list[Any]) -> Parts:
        return Parts([part for i, root in enumerate(roots) for part in _parts(i, root)])

    @property
    def covered(self) -> list[ReplayPart]:
        return [part for part in self.all if not part.problem and part.seen is not None]

    def record(self, part: ReplayPart, args: Any, kwargs: Any) -> None:
        """Record the arguments of a call, if they are larger than those recorded before."""
        leaves, tree = pytree.tree_flatten((args, kwargs))
        size = sum(leaf.numel() for leaf in leaves if torch.is_tensor(leaf))
        if part.seen is not None and part.seen[2] >= size:
            return
        likes: list[Any] = []
        for leaf in leaves:
            if torch.is_tensor(leaf) and type(leaf) in (torch.Tensor, torch.nn.Parameter):
                likes.append(Like(tuple(leaf.shape), leaf.dtype, leaf.device, leaf.is_floating_point()))
            elif isinstance(leaf, _PLAIN):
                likes.append(leaf)
            else:
                part.problem = f"an argument is a {type(leaf).__name__}"
                return
        numbers = [like for like in likes if isinstance(like, Like) and not like.grad]
        if numbers and (embedding_size(part.module) is None or any(n.dtype == torch.bool for n in numbers)):
            part.problem = f"an argument is a tensor of {numbers[0].dtype}"
            return
        part.seen, part.batch = (likes, tree, size), self.present_batch
        tensors = [*filter(torch.is_tensor, leaves), *part.module.parameters(), *part.module.buffers()]
        part.device = next((tensor.device for tensor in tensors if tensor.is_cuda), None)
        device = device_of(likes)
        part.cast = torch.is_autocast_enabled(device), torch.get_autocast_dtype(device)


def device_of(leaves: list[Any]) -> str:
    """Return the type of device that computes with these arguments."""
    return next((leaf.device.type for leaf in leaves if isinstance(leaf, Like)), "cpu")


def embedding_size(module: Any) -> int | None:
    """Return the number of indices that are valid for all embeddings of the module; None if it has none."""
    kinds = (torch.nn.Embedding, torch.nn.EmbeddingBag)
    return min((m.num_embeddings for m in module.modules() if isinstance(m, kinds)), default=None)


def _parts(index: int, root: Any) -> Iterator[ReplayPart]:
    outer = framework_of(root)
    inner, layers = outer.inner(root), set(map(id, outer.replay_layers(root)))
    most = LARGEST_SHARE * sum(p.numel() for p in inner.parameters())
    skipped: set[int] = set()
    for name, module in inner.named_modules():
        shown = f"{index}.{name}" if index else name or type(module).__name__
        if id(module) in layers:
            yield ReplayPart(shown, module, outer.replay_problem(module), outer)
        if id(module) in layers or id(module) in skipped:
            continue
        why = _wrapped(module)
        if why:
            skipped |= {id(m) for m in module.modules()}
            yield ReplayPart(shown, module, why)
            continue
        framework = framework_of(module)
        children = any(True for _ in module.children())
        if children and (module is inner or sum(p.numel() for p in module.parameters()) > most):
            continue
        if framework.class_of(module).__name__ not in _CONTAINERS:
            yield ReplayPart(shown, module, _problem_of(framework, module), framework)


def _problem_of(framework: Framework, module: Any) -> str:
    """Return why this module cannot be computed separately; empty if it can."""
    parts = [part for part in module.modules() if part is not module]
    inside = next((why for part in parts if (why := _wrapped(part))), "")
    if inside or any(framework_of(part) is not PLAIN for part in parts):
        return inside or SHARDED
    if framework is PLAIN:
        for parameter in module.parameters():
            if type(parameter) not in (torch.nn.Parameter, torch.Tensor):
                return SHARDED if is_sharded(parameter) else "a parameter is of a special class"
    return framework.replay_problem(module)


def _wrapped(module: Any) -> str:
    """Return why neither this module nor its children can be computed separately; empty if they may be."""
    own, kind = vars(module), framework_of(module).class_of(module)
    if kind.__name__ == "OptimizedModule" or getattr(module, "_compiled_call_impl", None) is not None:
        return "it is compiled"
    if any(name in own or name in module._parameters or name in module._modules for name in _SHARDED):
        return SHARDED
    for base in kind.__mro__:
        where = f"{base.__module__}."
        if base.__name__ in _WRAPPERS:
            return SHARDED if "Sharded" in base.__name__ else f"{base.__name__} communicates with other ranks"
        if where.partition(".")[0] in _LIBRARIES or (where.startswith("torch.") and not where.startswith(_TORCHS)):
            return f"{base.__name__} is not a plain module"
    groups = _groups()
    if groups and any(isinstance(value, groups) for value in own.values()):
        return "it holds a process group"
    return SHARDED if is_flattened(module) else ""


def _groups() -> tuple[type, ...]:
    if not torch.distributed.is_available():
        return ()
    from torch.distributed.device_mesh import DeviceMesh

    return torch.distributed.ProcessGroup, DeviceMesh

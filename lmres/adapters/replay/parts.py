"""Find the parts of a model that can be computed separately.

A part is a module that computes something: each module without children, and each module with children that holds at
most a quarter of the model. (A larger one costs too much, and its children are parts themselves.) A part is covered if
its inputs can be generated (floating-point tensors, and integers for embeddings) and if its framework can compute it a
second time without changing the program (``Framework.replay_problem``).

In a model that is divided among ranks, and in compiled code, stand-ins are computed (``stand_ins``).
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, field, replace
from inspect import getattr_static
from typing import NamedTuple, TypeAlias

import torch
import torch.distributed as dist
from torch.nn import Module
from torch.utils import _pytree as pytree

from lmres.adapters.interpose.patches import untraced
from lmres.adapters.replay.stand_ins import PLAIN_VALUES, Arguments, StandIns, signature, trace_inputs, unwrapped
from lmres.adapters.spi import copies
from lmres.adapters.spi.forms import SHARDED, Like, is_flattened, is_sharded
from lmres.adapters.spi.framework import Framework
from lmres.adapters.spi.outside import is_compiled
from lmres.adapters.spi.registry import PLAIN, framework_of

LARGEST_SHARE = 0.25
COMPILED = "it is compiled"
_CONTAINERS = frozenset({"Sequential", "ModuleList", "ModuleDict", "Identity", "ParameterList", "ParameterDict"})
# The only modules of torch that are computed. All others are wrappers that do something with the modules below them.
_TORCHS = ("torch.nn.modules.", "torch.nn.utils.", "torch.ao.nn.")
_WRAPPERS = frozenset({"FullyShardedDataParallel", "DistributedDataParallel", "SyncBatchNorm"})
_LIBRARIES = frozenset({"deepspeed", "fairscale", "megatron", "apex", "horovod", "colossalai"})
_PIECES = frozenset({"DTensor", "AsyncCollectiveTensor"})
"""What tensor parallelism passes between modules."""
_SHARDED = ("_handle", "_flat_param", "_fsdp_wrapped_module")
_GROUPS = (dist.ProcessGroup, dist.DeviceMesh) if dist.is_available() else ()


Leaf: TypeAlias = Like | bool | int | float | str | None
"""An argument of a part: the form of a tensor, or a plain value."""


class CallInputs(NamedTuple):
    """The arguments of a call. ``size``: the number of elements of their tensors."""

    leaves: list[Leaf]
    tree: pytree.TreeSpec
    size: int


@dataclass(slots=True, eq=False)
class ReplayPart:
    """One module that may be replayed.

    Attributes:
        problem: Why it is not covered.
        gathered: In how many consecutive turns its parameters were gathered.
        seen: The largest arguments of its calls.
        cast: Whether autocast was on in that call, and its type. It may be on only inside of the model.
        device: The CUDA device that computed that call, or None.
        batch: The batch size of that step.
        lack: Why the device had no room for it in its last turn.
        has_repeated: Its last results on the device were equal.
        share: The fraction of this rank's parameters for which this is the smallest part.
        first_labels: The integers and texts that it held in its first turn.
        stand_ins: Makes its ``stand_in``; None if the module itself is computed.
        twins: The other modules that the stand-in stands for.
        has_form: Its weight tells its input.
        is_compiled: It must get no hook.
    """

    name: str
    module: Module
    problem: str = ""
    framework: Framework = PLAIN
    gathered: int = 0
    seen: CallInputs | None = None
    cast: tuple[bool, torch.dtype | None] = (False, None)
    device: torch.device | None = None
    batch: int = 0
    lack: str = ""
    has_repeated: bool = False
    share: float = 0.0
    first_labels: dict[str, str] | None = None
    stand_ins: StandIns | None = None
    stand_in: Module | None = None
    twins: list[Module] = field(default_factory=list)
    has_form: bool = False
    is_compiled: bool = False

    @property
    def modules(self) -> list[Module]:
        return [self.module, *self.twins]

    def problem_now(self) -> str:
        """Check the part again when its turn comes, because hooks and parameters may have changed. A part whose
        parameters are gathered in every turn is never computed. This is reported as a problem."""
        if self.stand_ins is not None:
            self.stand_in = self.stand_ins.of(_source(self.framework, self.module))
            return _problem_of_stand_in(self.stand_in)
        self.gathered = self.gathered + 1 if self.framework.is_gathered(self.module) else 0
        if self.gathered > 1:
            always = f"{SHARDED}, and its parameters stay gathered between the steps"
        else:
            always = ""
        return self.framework.replay_problem(self.module) or always

    def to_compute(self) -> Module | None:
        """Return the module to call, or None if this rank has nothing to compute."""
        if self.stand_ins is not None:
            return copies.copy_of(self.stand_in)
        likes = [leaf for leaf in (self.seen.leaves if self.seen is not None else []) if isinstance(leaf, Like)]
        dtype = next((like.dtype for like in likes if like.grad), None)
        return self.framework.replay_copy(self.module, dtype=dtype, device=likes[0].device if likes else None)


@dataclass(slots=True)
class Parts:
    """All parts of the program's models. ``batch``: the largest batch size of the steps whose inputs were recorded.
    ``present_batch``: that of the last one. ``untraced``: why the inputs inside of compiled code are not all known."""

    all: list[ReplayPart] = field(default_factory=list)
    batch: int = 0
    present_batch: int = 0
    untraced: str = ""

    @staticmethod
    def of(roots: list[Module]) -> Parts:
        found: dict[Hashable, ReplayPart] = {}
        kinds: dict[Hashable, int] = {}
        # A module is in several parts, and a model with experts has very many.
        kind_of = functools.cache(lambda each: kinds.setdefault(signature(each), len(kinds)))
        for part in (part for i, root in enumerate(roots) for part in _parts(i, root)):
            key: Hashable = id(part)
            if part.stand_in is not None:
                key = part.is_compiled, *((name, kind_of(each)) for name, each in part.stand_in.named_modules())
            if (first := found.setdefault(key, part)) is not part:
                first.twins.append(part.module)
            elif part.stand_in is not None:
                part.problem = _problem_of_stand_in(part.stand_in)
        return Parts(list(found.values()))

    @property
    def covered(self) -> list[ReplayPart]:
        return [part for part in self.all if not part.problem and part.seen is not None]

    def problem_of(self, part: ReplayPart) -> str:
        """Return why a part is not covered."""
        unknown = f"{COMPILED}, and its inputs are not known: {self.untraced}"
        return part.problem or (unknown if part.is_compiled and self.untraced else "it was not called")

    def weigh(self, roots: list[Module]) -> None:
        """Set the shares of the covered parts."""
        sizes = {id(each): each.numel() for root in roots for each in root.parameters()}
        total = sum(sizes.values()) or 1
        for part in sorted(self.covered, key=lambda part: sum(1 for _ in part.module.modules())):
            part.share = sum(sizes.pop(id(each), 0) for module in part.modules for each in module.parameters()) / total

    def trace(self, roots: list[Module], arguments: Arguments) -> None:
        """Record the inputs of the compiled parts. ``arguments``: those of the forward that begins now."""
        hidden = [part for part in self.all if part.is_compiled and not part.problem and part.seen is None]
        if not hidden:
            return
        model = _inner(roots[0])[1]
        self.untraced = "the program calls several models" if len(roots) > 1 else _problem_inside(model, _obstacle)
        if self.untraced:
            return
        parts = {id(module): part for part in hidden for module in part.modules}
        stand_ins = hidden[0].stand_ins
        assert stand_ins is not None
        device = stand_ins.device

        def called(key: int, args: object, kwargs: object) -> None:
            if key in parts:
                self.record(parts[key], args, kwargs, device)

        self.untraced = trace_inputs(model, stand_ins, arguments, called)

    def record(self, part: ReplayPart, args: object, kwargs: object, device: torch.device | None = None) -> None:
        """Record the arguments of a call, if they are larger than those recorded before. ``device``: where they would
        be, if they are on the meta device."""
        if part.has_form and part.seen is not None:
            part.cast = _cast(part.seen.leaves)
            return
        leaves, tree = pytree.tree_flatten((args, kwargs))
        size = sum(leaf.numel() for leaf in leaves if torch.is_tensor(leaf))
        if part.seen is not None and part.seen.size >= size:
            return
        likes: list[Leaf] = []
        for leaf in leaves:
            if type(leaf) in (torch.Tensor, torch.nn.Parameter) or (part.stand_ins and type(leaf).__name__ in _PIECES):
                like = Like.of(leaf)
                likes.append(replace(like, device=device or like.device))
            elif isinstance(leaf, PLAIN_VALUES):
                likes.append(leaf)
            else:
                part.problem = f"an argument is a {type(leaf).__name__}"
                return
        numbers = [like for like in likes if isinstance(like, Like) and not like.grad]
        if numbers and (embedding_size(part.module) is None or any(n.dtype == torch.bool for n in numbers)):
            part.problem = f"an argument is a tensor of {numbers[0].dtype}"
            return
        part.batch = self.present_batch
        _see(part, likes, tree, size)


def _see(part: ReplayPart, likes: list[Leaf], tree: pytree.TreeSpec, size: int) -> None:
    held = [*(like for like in likes if isinstance(like, Like)), *part.module.parameters(), *part.module.buffers()]
    part.device = next((each.device for each in held if each.device.type == "cuda"), None)
    part.seen, part.cast = CallInputs(likes, tree, size), _cast(likes)


def _cast(likes: list[Leaf]) -> tuple[bool, torch.dtype | None]:
    device = device_of(likes)
    return torch.is_autocast_enabled(device), torch.get_autocast_dtype(device)


def device_of(leaves: list[Leaf]) -> str:
    """Return the type of device that computes with these arguments."""
    return next((leaf.device.type for leaf in leaves if isinstance(leaf, Like)), "cpu")


def embedding_size(module: Module) -> int | None:
    """Return the number of indices that are valid for all embeddings of the module; None if it has none."""
    kinds = (torch.nn.Embedding, torch.nn.EmbeddingBag)
    return min((m.num_embeddings for m in module.modules() if isinstance(m, kinds)), default=None)


def _inner(root: Module) -> tuple[Framework, Module]:
    """Return the framework of a root, and the program's model in it."""
    outer = framework_of(root := unwrapped(root))
    return outer, unwrapped(outer.inner(root))


def _parts(index: int, root: Module) -> Iterator[ReplayPart]:
    (outer, inner), stand_ins = _inner(root), StandIns(root)
    layers = set(map(id, outer.replay_layers(unwrapped(root))))
    compiled = {id(each) for module in root.modules() if _is_compiled(module) for each in module.modules()}
    most = LARGEST_SHARE * sum(p.numel() for p in inner.parameters())
    skipped: set[int] = set()
    made: dict[int, Module] = {}
    obstacle = functools.cache(_obstacle)
    for name, module in inner.named_modules():
        shown = f"{index}.{name}" if index else name or type(module).__name__
        is_layer = id(module) in layers
        is_hidden = id(module) in compiled
        framework = outer if is_layer else framework_of(module)
        if not is_layer:
            if id(module) in skipped or unwrapped(module) is not module:
                continue
            if why := _wrapped(module):
                skipped |= {id(m) for m in module.modules()}
                yield ReplayPart(shown, module, why)
                continue
            children = any(True for _ in module.children())
            is_large = children and (module is inner or sum(p.numel() for p in module.parameters()) > most)
            if is_large or framework.class_of(module).__name__ in _CONTAINERS:
                continue
        part = ReplayPart(shown, module, framework=framework, is_compiled=is_hidden)
        source = _source(framework, module)
        if source is None or (framework is PLAIN and not (is_hidden or stand_ins.is_divided)):
            if is_layer:
                problem = outer.replay_problem(module)
            else:
                problem = _problem_of(framework, module)
            part.problem = COMPILED if is_hidden else problem
        elif not is_layer and (why := _problem_inside(module, obstacle)):
            part.problem = why
        else:
            part.stand_ins, part.stand_in = stand_ins, stand_ins.of(source, made if source is module else None)
            if (like := stand_ins.input_of(source)) is not None:
                part.has_form = True
                _see(part, [like], pytree.tree_structure(((0,), {})), 0)
        yield part


def _source(framework: Framework, module: Module) -> Module | None:
    """Return the module from which a stand-in is made; None if the framework replays in its own way."""
    if framework is PLAIN:
        return module
    return framework.stand_in_for(module)


def _problem_inside(module: Module, obstacle: Callable[[Module], str]) -> str:
    return next(filter(None, map(obstacle, module.modules())), "")


def _obstacle(module: Module) -> str:
    """Return why this module cannot be inside of a stand-in; empty if it can."""
    if unwrapped(module) is not module:
        return ""
    return _wrapped(module) or ("" if _source(framework_of(module), module) is module else SHARDED)


def _problem_of_stand_in(stand_in: Module) -> str:
    other = next((each.dtype for each in stand_in.parameters() if not each.is_floating_point()), None)
    if other is None:
        return copies.problem_of(stand_in)
    return f"a parameter is a tensor of {other}"


def _is_compiled(module: Module) -> bool:
    forward = getattr_static(module, "forward", None)
    return "_orig_mod" in module._modules or module._compiled_call_impl is not None or is_compiled(forward)


def _problem_of(framework: Framework, module: Module) -> str:
    """Return why this module cannot be computed separately; empty if it can."""
    parts = [part for part in module.modules() if part is not module]
    if any(map(_is_compiled, parts)):
        inside = COMPILED
    else:
        inside = next((why for part in parts if (why := _wrapped(part))), "")
    if inside or any(framework_of(part) is not PLAIN for part in parts):
        return inside or SHARDED
    if framework is PLAIN:
        for parameter in module.parameters():
            if type(parameter) not in (torch.nn.Parameter, torch.Tensor):
                if is_sharded(parameter):
                    return SHARDED
                return "a parameter is of a special class"
    return framework.replay_problem(module)


def _wrapped(module: Module) -> str:
    """Return why neither this module nor its children can be computed separately; empty if they may be."""
    own = vars(module)
    kind = framework_of(module).class_of(module)
    if any(name in own or name in module._parameters or name in module._modules for name in _SHARDED):
        return SHARDED
    for base in kind.__mro__:
        where = f"{base.__module__}."
        if base.__name__ in _WRAPPERS:
            if "Sharded" in base.__name__:
                return SHARDED
            return f"{base.__name__} communicates with other ranks"
        if where.partition(".")[0] in _LIBRARIES or (where.startswith("torch.") and not where.startswith(_TORCHS)):
            return f"{base.__name__} is not a plain module"
    if any(isinstance(value, _GROUPS) for value in own.values()):
        return "it holds a process group"
    return SHARDED if is_flattened(module) else ""


untraced(Parts.record.__code__, all_below=True)

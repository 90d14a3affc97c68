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

        if self.framework.is_gathered(self.module):
            self.gathered += 1
        else:
            self.gathered = 0

        if reason := self.framework.replay_problem(self.module):
            return reason
        if self.gathered > 1:
            return f"{SHARDED}, and its parameters stay gathered between the steps"
        return ""

    def to_compute(self) -> Module | None:
        """Return the module to call, or None if this rank has nothing to compute."""
        if self.stand_ins is not None:
            return copies.copy_of(self.stand_in)

        specs = []
        if self.seen is not None:
            specs = [leaf for leaf in self.seen.leaves if isinstance(leaf, Like)]
        dtype = next((spec.dtype for spec in specs if spec.grad), None)
        device = specs[0].device if specs else None
        return self.framework.replay_copy(self.module, dtype=dtype, device=device)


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
        unique_parts: dict[Hashable, ReplayPart] = {}
        signature_ids: dict[Hashable, int] = {}
        # A module is in several parts, and a model with experts has very many.
        signature_id = functools.cache(lambda module: signature_ids.setdefault(signature(module), len(signature_ids)))

        for index, root in enumerate(roots):
            for part in _parts(index, root):
                key: Hashable = id(part)
                if part.stand_in is not None:
                    structure = ((name, signature_id(module)) for name, module in part.stand_in.named_modules())
                    key = part.is_compiled, *structure

                representative = unique_parts.setdefault(key, part)
                if representative is not part:
                    representative.twins.append(part.module)
                elif part.stand_in is not None:
                    part.problem = _problem_of_stand_in(part.stand_in)
        return Parts(list(unique_parts.values()))

    @property
    def covered(self) -> list[ReplayPart]:
        return [part for part in self.all if not part.problem and part.seen is not None]

    def problem_of(self, part: ReplayPart) -> str:
        """Return why a part is not covered."""
        if part.problem:
            return part.problem
        if part.is_compiled and self.untraced:
            return f"{COMPILED}, and its inputs are not known: {self.untraced}"
        return "it was not called"

    def weigh(self, roots: list[Module]) -> None:
        """Set the shares of the covered parts."""
        sizes = {id(parameter): parameter.numel() for root in roots for parameter in root.parameters()}
        total = sum(sizes.values()) or 1
        smallest_first = sorted(self.covered, key=lambda part: sum(1 for _ in part.module.modules()))
        for part in smallest_first:
            parameters = (parameter for module in part.modules for parameter in module.parameters())
            part.share = sum(sizes.pop(id(parameter), 0) for parameter in parameters) / total

    def trace(self, roots: list[Module], arguments: Arguments) -> None:
        """Record the inputs of the compiled parts. ``arguments``: those of the forward that begins now."""
        compiled_parts = [part for part in self.all if part.is_compiled and not part.problem and part.seen is None]
        if not compiled_parts:
            return

        _, model = _inner(roots[0])
        if len(roots) > 1:
            self.untraced = "the program calls several models"
        else:
            self.untraced = _problem_inside(model, _obstacle)
        if self.untraced:
            return

        part_by_module = {id(module): part for part in compiled_parts for module in part.modules}
        stand_ins = compiled_parts[0].stand_ins
        assert stand_ins is not None
        device = stand_ins.device

        def on_call(module_id: int, args: object, kwargs: object) -> None:
            if module_id in part_by_module:
                self.record(part_by_module[module_id], args, kwargs, device)

        self.untraced = trace_inputs(model, stand_ins, arguments, on_call)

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

        specs: list[Leaf] = []
        for leaf in leaves:
            if type(leaf) in (torch.Tensor, torch.nn.Parameter) or (part.stand_ins and type(leaf).__name__ in _PIECES):
                spec = Like.of(leaf)
                specs.append(replace(spec, device=device or spec.device))
            elif isinstance(leaf, PLAIN_VALUES):
                specs.append(leaf)
            else:
                part.problem = f"an argument is a {type(leaf).__name__}, which replay cannot generate"
                return

        integer_specs = [spec for spec in specs if isinstance(spec, Like) and not spec.grad]
        if integer_specs:
            has_mask = any(spec.dtype == torch.bool for spec in integer_specs)
            if embedding_size(part.module) is None or has_mask:
                part.problem = f"an argument is a tensor of {integer_specs[0].dtype}, which replay cannot generate"
                return

        part.batch = self.present_batch
        _see(part, specs, tree, size)


def _see(part: ReplayPart, likes: list[Leaf], tree: pytree.TreeSpec, size: int) -> None:
    input_specs = [leaf for leaf in likes if isinstance(leaf, Like)]
    tensors = [*input_specs, *part.module.parameters(), *part.module.buffers()]
    part.device = next((tensor.device for tensor in tensors if tensor.device.type == "cuda"), None)
    part.cast = _cast(likes)
    part.seen = CallInputs(likes, tree, size)


def _cast(likes: list[Leaf]) -> tuple[bool, torch.dtype | None]:
    device = device_of(likes)
    return torch.is_autocast_enabled(device), torch.get_autocast_dtype(device)


def device_of(leaves: list[Leaf]) -> str:
    """Return the type of device that computes with these arguments."""
    return next((leaf.device.type for leaf in leaves if isinstance(leaf, Like)), "cpu")


def embedding_size(module: Module) -> int | None:
    """Return the number of indices that are valid for all embeddings of the module; None if it has none."""
    classes = (torch.nn.Embedding, torch.nn.EmbeddingBag)
    return min((layer.num_embeddings for layer in module.modules() if isinstance(layer, classes)), default=None)


def _inner(root: Module) -> tuple[Framework, Module]:
    """Return the framework of a root, and the program's model in it."""
    root = unwrapped(root)
    framework = framework_of(root)
    return framework, unwrapped(framework.inner(root))


def _parts(index: int, root: Module) -> Iterator[ReplayPart]:
    root_framework, model = _inner(root)
    stand_ins = StandIns(root)
    layer_ids = set(map(id, root_framework.replay_layers(unwrapped(root))))
    compiled_ids = {id(child) for module in root.modules() if _is_compiled(module) for child in module.modules()}
    max_parameters = LARGEST_SHARE * _count_parameters(model)
    skipped_ids: set[int] = set()
    memo: dict[int, Module] = {}
    obstacle = functools.cache(_obstacle)

    for name, module in model.named_modules():
        if index > 0:
            label = f"{index}.{name}"
        else:
            label = name or type(module).__name__
        is_layer = id(module) in layer_ids
        in_compiled_code = id(module) in compiled_ids
        framework = root_framework if is_layer else framework_of(module)

        if not is_layer:
            if id(module) in skipped_ids or unwrapped(module) is not module:
                continue
            if reason := _wrapped(module):
                skipped_ids.update(map(id, module.modules()))
                yield ReplayPart(label, module, reason)
                continue
            has_children = any(True for _ in module.children())
            is_large = has_children and (module is model or _count_parameters(module) > max_parameters)
            if is_large or framework.class_of(module).__name__ in _CONTAINERS:
                continue

        part = ReplayPart(label, module, framework=framework, is_compiled=in_compiled_code)
        source = _source(framework, module)
        needs_stand_in = framework is not PLAIN or in_compiled_code or stand_ins.is_divided
        if source is None or not needs_stand_in:
            if is_layer:
                problem = root_framework.replay_problem(module)
            else:
                problem = _problem_of(framework, module)
            part.problem = COMPILED if in_compiled_code else problem
        elif not is_layer and (reason := _problem_inside(module, obstacle)):
            part.problem = reason
        else:
            _attach_stand_in(part, stand_ins, source, memo)
        yield part


def _attach_stand_in(part: ReplayPart, stand_ins: StandIns, source: Module, memo: dict[int, Module]) -> None:
    """Build the part's stand-in from ``source``, and derive its input from its weight if possible."""
    part.stand_ins = stand_ins
    part.stand_in = stand_ins.of(source, memo if source is part.module else None)

    input_spec = stand_ins.input_of(source)
    if input_spec is not None:
        part.has_form = True
        single_argument = pytree.tree_structure(((0,), {}))
        _see(part, [input_spec], single_argument, size=0)


def _count_parameters(module: Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())


def _source(framework: Framework, module: Module) -> Module | None:
    """Return the module from which a stand-in is made; None if the framework replays in its own way."""
    if framework is PLAIN:
        return module
    return framework.stand_in_for(module)


def _problem_inside(module: Module, obstacle: Callable[[Module], str]) -> str:
    for submodule in module.modules():
        if reason := obstacle(submodule):
            return reason
    return ""


def _obstacle(module: Module) -> str:
    """Return why this module cannot be inside of a stand-in; empty if it can."""
    if unwrapped(module) is not module:
        return ""
    if reason := _wrapped(module):
        return reason
    if _source(framework_of(module), module) is not module:
        return SHARDED
    return ""


def _problem_of_stand_in(stand_in: Module) -> str:
    for parameter in stand_in.parameters():
        if not parameter.is_floating_point():
            return f"a parameter is a tensor of {parameter.dtype}, which replay cannot generate"
    return copies.problem_of(stand_in)


def _is_compiled(module: Module) -> bool:
    forward = getattr_static(module, "forward", None)
    return "_orig_mod" in module._modules or module._compiled_call_impl is not None or is_compiled(forward)


def _problem_of(framework: Framework, module: Module) -> str:
    """Return why this module cannot be computed separately; empty if it can."""
    submodules = [submodule for submodule in module.modules() if submodule is not module]
    if any(map(_is_compiled, submodules)):
        return COMPILED
    for submodule in submodules:
        if reason := _wrapped(submodule):
            return reason
    if any(framework_of(submodule) is not PLAIN for submodule in submodules):
        return SHARDED

    if framework is PLAIN:
        for parameter in module.parameters():
            if type(parameter) not in (torch.nn.Parameter, torch.Tensor):
                if is_sharded(parameter):
                    return SHARDED
                return "a parameter is a tensor subclass"
    return framework.replay_problem(module)


def _wrapped(module: Module) -> str:
    """Return why neither this module nor its children can be computed separately; empty if they may be."""
    attributes = vars(module)
    cls = framework_of(module).class_of(module)
    if any(name in attributes or name in module._parameters or name in module._modules for name in _SHARDED):
        return SHARDED

    for base in cls.__mro__:
        import_path = f"{base.__module__}."
        if base.__name__ in _WRAPPERS:
            if "Sharded" in base.__name__:
                return SHARDED
            return f"{base.__name__} communicates with other ranks"
        is_torch_wrapper = import_path.startswith("torch.") and not import_path.startswith(_TORCHS)
        if import_path.partition(".")[0] in _LIBRARIES or is_torch_wrapper:
            return f"{base.__name__} is not a plain module"

    if any(isinstance(value, _GROUPS) for value in attributes.values()):
        return "it holds a process group"
    if is_flattened(module):
        return SHARDED
    return ""


untraced(Parts.record.__code__, all_below=True)

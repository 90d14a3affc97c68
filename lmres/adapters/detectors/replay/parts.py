"""Find the modules of a model that can be replayed in isolation, and record the shapes of their inputs.

A *replay part* is a leaf module, or a module with children that holds at most a quarter of the model's parameters.
Larger modules are too expensive to replay, and their children are parts anyway.

A part is *covered* if its inputs can be generated (floating-point tensors, and indices for embeddings), and if its
framework can recompute it without side effects on the program (``Framework.replay_problem``).

For sharded models and compiled code, a stand-in is replayed instead of the module (see ``stand_ins``).
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, field, replace
from inspect import getattr_static
from typing import NamedTuple, TypeAlias

import torch
import torch.distributed as dist
from torch.nn import Module
from torch.utils import _pytree as pytree

from lmres.adapters.detectors.replay.stand_ins import (
    PLAIN_VALUES,
    Arguments,
    StandInFactory,
    signature,
    trace_inputs,
    unwrap_module,
)
from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.spi import replay_copy
from lmres.adapters.spi.forms import SHARDED_REASON, TensorSpec, is_flattened, is_sharded
from lmres.adapters.spi.framework import Framework
from lmres.adapters.spi.registry import (
    PLAIN_PYTORCH,
    framework_of,
    is_layer_list,
    is_parallel_package,
    managed_modules,
    plain_layer_class,
)
from lmres.adapters.spi.side_effects import is_compiled

MAX_PARAMETER_FRACTION = 0.25
MAX_SEPARATE_PARTS = 88
"""In a model with more parts, identical modules share a replay.

With steps of 1 s and the default interval, two passes over this many parts take just under half an hour.
"""
COMPILED = "it is compiled"
_CONTAINERS = frozenset({"Sequential", "ModuleList", "ModuleDict", "Identity", "ParameterList", "ParameterDict"})
# The torch packages whose modules are replayed. Torch's other module classes are wrappers that act on their children.
_TORCH_LAYER_PACKAGES = ("torch.nn.modules.", "torch.nn.utils.", "torch.ao.nn.")
_WRAPPERS = frozenset({"FullyShardedDataParallel", "DistributedDataParallel", "SyncBatchNorm"})
_PARALLEL_PACKAGES_WITHOUT_ADAPTER = frozenset({"fairscale", "apex", "horovod", "colossalai"})
_DISTRIBUTED_TENSOR_CLASSES = frozenset({"DTensor", "AsyncCollectiveTensor"})
"""The tensor classes that tensor parallelism passes between modules."""
_FSDP_ATTRIBUTES = ("_handle", "_flat_param", "_fsdp_wrapped_module")
_PROCESS_GROUP_TYPES = (dist.ProcessGroup, dist.DeviceMesh) if dist.is_available() else ()


InputSpec: TypeAlias = TensorSpec | bool | int | float | str | None
"""One flattened argument of a module call: a tensor's spec, or a plain value."""


class CallInputs(NamedTuple):
    """The recorded arguments of a module call.

    Attributes:
        leaves: The flattened arguments.
        tree: The pytree structure of ``(args, kwargs)``.
        size: The total number of elements of the tensor arguments.
    """

    leaves: list[InputSpec]
    tree: pytree.TreeSpec
    size: int


@dataclass(slots=True, eq=False)
class ReplayPart:
    """A module that is a candidate for replay, with its recorded inputs and its replay status.

    Attributes:
        skip_reason: Why the module cannot be replayed, or empty.
        gathered_streak: The number of consecutive replay attempts that found the parameters gathered.
        inputs: The arguments of the largest recorded call.
        autocast: Whether autocast was enabled in that call, and its dtype. It may be enabled only inside the model.
        device: The CUDA device of that call, or None.
        batch_size: The model's batch size in the step of that call.
        memory_shortage: Why the last replay did not fit into device memory, or empty.
        is_reproducible: Whether all runs of the last replay on the device gave the same result.
        parameter_fraction: The fraction of this rank's parameters for which this is the smallest covered part.
        initial_labels: The module's integer and string attributes at its first replay.
        stand_in_factory: Builds ``stand_in``. None if a copy of the module itself is replayed.
        equivalent_modules: Other modules that are identical except for their values, which this part also represents.
        has_inferred_input: Whether the input shape was derived from the module's weight instead of being recorded.
        is_compiled: Whether the module runs in compiled code, and therefore must not get a hook.
    """

    name: str
    module: Module
    skip_reason: str = ""
    framework: Framework = PLAIN_PYTORCH
    gathered_streak: int = 0
    inputs: CallInputs | None = None
    autocast: tuple[bool, torch.dtype | None] = (False, None)
    device: torch.device | None = None
    batch_size: int = 0
    memory_shortage: str = ""
    is_reproducible: bool = False
    parameter_fraction: float = 0.0
    initial_labels: dict[str, str] | None = None
    stand_in_factory: StandInFactory | None = None
    stand_in: Module | None = None
    equivalent_modules: list[Module] = field(default_factory=list)
    has_inferred_input: bool = False
    is_compiled: bool = False

    @property
    def modules(self) -> list[Module]:
        return [self.module, *self.equivalent_modules]

    def recheck(self) -> str:
        """Return why the part cannot be replayed now, or an empty string if it can. Rebuilds the stand-in, if any.

        Call this before each replay, because hooks and parameters may have changed. Parameters that stay gathered count
        as a reason too, because the part would never be computed.
        """
        if self.stand_in_factory is not None:
            self.stand_in = self.stand_in_factory.build(_stand_in_source(self.framework, self.module))
            return _check_stand_in(self.stand_in)

        if self.framework.is_gathered(self.module):
            self.gathered_streak += 1
        else:
            self.gathered_streak = 0

        if reason := self.framework.replay_problem(self.module):
            return reason
        if self.gathered_streak > 1:
            return f"{SHARDED_REASON}, and its parameters stay gathered between the steps"
        return ""

    def copy_for_replay(self) -> Module | None:
        """Return a copy of the module or its stand-in to run, or None if this rank has nothing to compute."""
        if self.stand_in_factory is not None:
            return replay_copy.copy_for_replay(self.stand_in)

        specs = []
        if self.inputs is not None:
            specs = [leaf for leaf in self.inputs.leaves if isinstance(leaf, TensorSpec)]
        dtype = next((spec.dtype for spec in specs if spec.grad), None)
        device = specs[0].device if specs else None
        return self.framework.replay_copy(self.module, dtype=dtype, device=device)


@dataclass(slots=True)
class ReplayCatalog:
    """The replay parts of all of the program's models.

    Attributes:
        all: Every part, covered or not.
        max_batch_size: The largest batch size among the steps whose inputs were recorded.
        current_batch_size: The batch size of the latest such step.
        trace_error: Why tracing did not find all module inputs inside compiled code, or empty.
    """

    all: list[ReplayPart] = field(default_factory=list)
    max_batch_size: int = 0
    current_batch_size: int = 0
    trace_error: str = ""

    @staticmethod
    def from_models(roots: list[Module]) -> ReplayCatalog:
        """Find the parts of the models, and merge those with identical stand-ins."""
        unique_parts: dict[Hashable, ReplayPart] = {}
        signature_ids: dict[Hashable, int] = {}
        # Cached, because a module belongs to several parts, and a mixture-of-experts model has very many modules.
        signature_id = functools.cache(lambda module: signature_ids.setdefault(signature(module), len(signature_ids)))

        for index, root in enumerate(roots):
            for part in _find_parts(index, root):
                key: Hashable = id(part)
                if part.stand_in is not None:
                    structure = ((name, signature_id(module)) for name, module in part.stand_in.named_modules())
                    key = part.is_compiled, *structure

                representative = unique_parts.setdefault(key, part)
                if representative is not part:
                    representative.equivalent_modules.append(part.module)
                elif part.stand_in is not None:
                    part.skip_reason = _check_stand_in(part.stand_in)
        return ReplayCatalog(list(unique_parts.values()))

    @property
    def covered(self) -> list[ReplayPart]:
        """The parts that can be replayed and whose inputs are known."""
        return [part for part in self.all if not part.skip_reason and part.inputs is not None]

    def merge_identical_parts(self) -> None:
        """Let the first of several identical modules represent the rest, if the model has too many parts.

        A faulty device affects all of these modules. A fault that depends on one module's values does not, so a small
        model keeps a replay for each module. Call this after the inputs are recorded.
        """
        if len(self.covered) <= MAX_SEPARATE_PARTS:
            return

        representatives: dict[Hashable, ReplayPart] = {}
        merged: set[ReplayPart] = set()
        for part in self.covered:
            if part.stand_in_factory is None and part.framework is PLAIN_PYTORCH:
                representative = representatives.setdefault(_computation_key(part), part)
                if representative is not part:
                    representative.equivalent_modules.append(part.module)
                    merged.add(part)
        self.all = [part for part in self.all if part not in merged]

    def skip_reason(self, part: ReplayPart) -> str:
        """Return why a part is not covered."""
        if part.skip_reason:
            return part.skip_reason
        if part.is_compiled and self.trace_error:
            return f"{COMPILED}, and its inputs are not known: {self.trace_error}"
        return "it was not called"

    def assign_parameter_fractions(self, roots: list[Module]) -> None:
        """Set each covered part's ``parameter_fraction``. A parameter counts for the smallest part that contains it."""
        sizes = {key: size for root in roots for key, size in _parameter_sizes(root).items()}
        total = sum(sizes.values()) or 1
        smallest_first = sorted(self.covered, key=lambda part: sum(1 for _ in part.module.modules()))
        for part in smallest_first:
            parameters = (parameter for module in part.modules for parameter in module.parameters())
            part.parameter_fraction = sum(sizes.pop(id(parameter), 0) for parameter in parameters) / total

    def trace_compiled_inputs(self, roots: list[Module], arguments: Arguments) -> None:
        """Find the inputs of the compiled parts by tracing the model on the meta device.

        Args:
            roots: The program's models. Tracing is skipped if there are several.
            arguments: The arguments of the forward pass that is about to run.
        """
        compiled_parts = [
            part for part in self.all if part.is_compiled and not part.skip_reason and part.inputs is None
        ]
        if not compiled_parts:
            return

        _, model = _unwrap_root(roots[0])
        if len(roots) > 1:
            self.trace_error = "the program calls several models"
        else:
            self.trace_error = _check_submodules(model, _check_stand_in_member)
        if self.trace_error:
            return

        part_by_module = {id(module): part for part in compiled_parts for module in part.modules}
        stand_ins = compiled_parts[0].stand_in_factory
        assert stand_ins is not None
        device = stand_ins.device

        def on_call(module_id: int, args: object, kwargs: object) -> None:
            if module_id in part_by_module:
                self.record(part_by_module[module_id], args, kwargs, device)

        self.trace_error = trace_inputs(model, stand_ins, arguments, on_call)

    def record(self, part: ReplayPart, args: object, kwargs: object, device: torch.device | None = None) -> None:
        """Record a call's arguments as the part's inputs, if they are larger than those recorded so far.

        If an argument cannot be generated, set the part's ``skip_reason`` instead.

        Args:
            part: The part whose module was called.
            args: The positional arguments of the call.
            kwargs: The keyword arguments of the call.
            device: The real device of the arguments, if the call was traced on the meta device.
        """
        if part.has_inferred_input and part.inputs is not None:
            part.autocast = _autocast_state(part.inputs.leaves)
            return
        leaves, tree = pytree.tree_flatten((args, kwargs))
        size = sum(leaf.numel() for leaf in leaves if torch.is_tensor(leaf))
        if part.inputs is not None and part.inputs.size >= size:
            return

        specs: list[InputSpec] = []
        for leaf in leaves:
            if type(leaf) in (torch.Tensor, torch.nn.Parameter) or (
                part.stand_in_factory and type(leaf).__name__ in _DISTRIBUTED_TENSOR_CLASSES
            ):
                spec = TensorSpec.of(leaf)
                specs.append(replace(spec, device=device or spec.device))
            elif isinstance(leaf, PLAIN_VALUES):
                specs.append(leaf)
            else:
                part.skip_reason = f"an argument is a {type(leaf).__name__}, which replay cannot generate"
                return

        integer_specs = [spec for spec in specs if isinstance(spec, TensorSpec) and not spec.grad]
        if integer_specs:
            has_mask = any(spec.dtype == torch.bool for spec in integer_specs)
            if embedding_size(part.module) is None or has_mask:
                part.skip_reason = f"an argument is a tensor of {integer_specs[0].dtype}, which replay cannot generate"
                return

        part.batch_size = self.current_batch_size
        _set_inputs(part, specs, tree, size)


def _computation_key(part: ReplayPart) -> Hashable:
    """Return a key that is equal for identical modules that run on the same device with the same precision.

    All ranks must merge the same parts, so the key omits everything that a batch can change about the arguments: their
    shapes, plain values such as a length, and optional tensors such as a padding mask.
    """
    assert part.inputs is not None
    input_dtype = next((leaf.dtype for leaf in part.inputs.leaves if isinstance(leaf, TensorSpec)), None)
    structure = []
    for name, module in part.module.named_modules():
        tables = module._forward_pre_hooks, module._forward_hooks, module._backward_pre_hooks, module._backward_hooks
        hooks = tuple(tuple(map(id, table.values())) for table in tables)
        structure.append((name, signature(module), hooks))
    return part.autocast, part.device, input_dtype, *structure


def _set_inputs(part: ReplayPart, specs: list[InputSpec], tree: pytree.TreeSpec, size: int) -> None:
    """Store a part's inputs, together with its device and the current autocast state.

    Args:
        part: The part to update.
        specs: The flattened arguments.
        tree: The pytree structure of ``(args, kwargs)``.
        size: The total number of elements of the tensor arguments.
    """
    input_specs = [leaf for leaf in specs if isinstance(leaf, TensorSpec)]
    tensors = [*input_specs, *part.module.parameters(), *part.module.buffers()]
    part.device = next((tensor.device for tensor in tensors if tensor.device.type == "cuda"), None)
    part.autocast = _autocast_state(specs)
    part.inputs = CallInputs(specs, tree, size)


def _autocast_state(specs: list[InputSpec]) -> tuple[bool, torch.dtype | None]:
    device = device_type_of(specs)
    return torch.is_autocast_enabled(device), torch.get_autocast_dtype(device)


def device_type_of(leaves: list[InputSpec]) -> str:
    """Return the device type of the first tensor argument, or ``"cpu"`` if there is none."""
    return next((leaf.device.type for leaf in leaves if isinstance(leaf, TensorSpec)), "cpu")


def embedding_size(module: Module) -> int | None:
    """Return the smallest ``num_embeddings`` in the module, or None if it contains no embedding."""
    classes = (torch.nn.Embedding, torch.nn.EmbeddingBag)
    return min((layer.num_embeddings for layer in module.modules() if isinstance(layer, classes)), default=None)


def _unwrap_root(root: Module) -> tuple[Framework, Module]:
    """Return the framework that manages a root module, and the model inside the root's wrappers."""
    root = unwrap_module(root)
    framework = framework_of(root)
    return framework, unwrap_module(framework.inner(root))


def _find_parts(index: int, root: Module) -> Iterator[ReplayPart]:
    """Yield the replay parts of the root module with the given index, including those that must be skipped."""
    root_framework, model = _unwrap_root(root)
    stand_ins = StandInFactory(root)
    layer_ids = set(map(id, root_framework.replay_layers(unwrap_module(root))))
    compiled_ids = {id(child) for module in root.modules() if _is_compiled(module) for child in module.modules()}
    sizes = _parameter_sizes(root)
    max_parameters = MAX_PARAMETER_FRACTION * _count_parameters(model, sizes)
    skipped_ids: set[int] = set()
    memo: dict[int, Module] = {}
    check_member = functools.cache(_check_stand_in_member)

    for name, module in model.named_modules():
        if index > 0:
            label = f"{index}.{name}"
        else:
            label = name or type(module).__name__
        is_layer = id(module) in layer_ids
        in_compiled_code = id(module) in compiled_ids
        framework = root_framework if is_layer else framework_of(module)

        if not is_layer:
            if id(module) in skipped_ids or unwrap_module(module) is not module:
                continue
            if is_layer_list(module):
                continue
            if reason := _check_wrapper(module):
                skipped_ids.update(map(id, module.modules()))
                yield ReplayPart(label, module, reason)
                continue
            has_children = any(True for _ in module.children())
            is_large = has_children and (module is model or _count_parameters(module, sizes) > max_parameters)
            if is_large or framework.class_of(module).__name__ in _CONTAINERS:
                continue

        part = ReplayPart(label, module, framework=framework, is_compiled=in_compiled_code)
        source = _stand_in_source(framework, module)
        needs_stand_in = framework is not PLAIN_PYTORCH or in_compiled_code or stand_ins.is_sharded
        needs_stand_in |= plain_layer_class(module) is not None
        if source is None or not needs_stand_in:
            if is_layer:
                problem = root_framework.replay_problem(module)
            else:
                problem = _check_module(framework, module)
            part.skip_reason = COMPILED if in_compiled_code else problem
        elif not is_layer and (reason := _check_submodules(module, check_member)):
            part.skip_reason = reason
        else:
            _attach_stand_in(part, stand_ins, source, memo)
        yield part


def _attach_stand_in(part: ReplayPart, stand_ins: StandInFactory, source: Module, memo: dict[int, Module]) -> None:
    """Build a part's stand-in, and infer its input from its weight if possible.

    Args:
        part: The part to update.
        stand_ins: The stand-in factory of the part's model.
        source: The part's module, or the plain layer that its framework provides as a replacement.
        memo: The stand-ins that were already built, by id of the original module.
    """
    part.stand_in_factory = stand_ins
    part.stand_in = stand_ins.build(source, memo if source is part.module else None)

    input_spec = stand_ins.infer_input(source)
    if input_spec is not None:
        part.has_inferred_input = True
        single_argument = pytree.tree_structure(((0,), {}))
        _set_inputs(part, [input_spec], single_argument, size=0)


def _count_parameters(module: Module, sizes: dict[int, int]) -> int:
    return sum(sizes[id(parameter)] for parameter in module.parameters())


def _parameter_sizes(root: Module) -> dict[int, int]:
    """Return the number of elements of each parameter by its id, even while a framework has emptied the parameter."""
    sizes = {id(parameter): parameter.numel() for parameter in root.parameters()}
    for framework, module in managed_modules(root):
        for owner, name, spec in framework.gathered_forms(module):
            key = id(owner._parameters.get(name))
            if sizes.get(key) == 0:
                sizes[key] = math.prod(spec.shape)
    return sizes


def _stand_in_source(framework: Framework, module: Module) -> Module | None:
    """Return the module to build a stand-in from, or None if the framework replays the module without one."""
    if framework is PLAIN_PYTORCH:
        return module
    return framework.stand_in_for(module)


def _check_submodules(module: Module, check: Callable[[Module], str]) -> str:
    """Return the first non-empty result of ``check`` for the module and its descendants, or an empty string."""
    for submodule in module.modules():
        if reason := check(submodule):
            return reason
    return ""


def _check_stand_in_member(module: Module) -> str:
    """Return why a stand-in cannot contain this module, or an empty string if it can."""
    if unwrap_module(module) is not module:
        return ""
    if reason := _check_wrapper(module):
        return reason
    if _stand_in_source(framework_of(module), module) is not module:
        return SHARDED_REASON
    return ""


def _check_stand_in(stand_in: Module) -> str:
    """Return why a stand-in cannot be replayed, or an empty string if it can."""
    for parameter in stand_in.parameters():
        if not parameter.is_floating_point():
            return f"a parameter is a tensor of {parameter.dtype}, which replay cannot generate"
    return replay_copy.find_replay_problem(stand_in)


def _is_compiled(module: Module) -> bool:
    forward = getattr_static(module, "forward", None)
    return "_orig_mod" in module._modules or module._compiled_call_impl is not None or is_compiled(forward)


def _check_module(framework: Framework, module: Module) -> str:
    """Return why a module cannot be replayed with its real parameters, or an empty string if it can."""
    submodules = [submodule for submodule in module.modules() if submodule is not module]
    if any(map(_is_compiled, submodules)):
        return COMPILED
    for submodule in submodules:
        if reason := _check_wrapper(submodule):
            return reason
    if any(framework_of(submodule) is not PLAIN_PYTORCH for submodule in submodules):
        return SHARDED_REASON

    if framework is PLAIN_PYTORCH:
        for parameter in module.parameters():
            if type(parameter) not in (torch.nn.Parameter, torch.Tensor):
                if is_sharded(parameter):
                    return SHARDED_REASON
                return "a parameter is a tensor subclass"
    return framework.replay_problem(module)


def _check_wrapper(module: Module) -> str:
    """Return why a module and all its descendants must be skipped, or an empty string if they need not be."""
    if plain_layer_class(module) is not None:
        return ""

    attributes = vars(module)
    cls = framework_of(module).class_of(module)
    if any(name in attributes or name in module._parameters or name in module._modules for name in _FSDP_ATTRIBUTES):
        return SHARDED_REASON

    for base in cls.__mro__:
        import_path = f"{base.__module__}."
        if base.__name__ in _WRAPPERS:
            if "Sharded" in base.__name__:
                return SHARDED_REASON
            return f"{base.__name__} communicates with other ranks"
        is_torch_wrapper = import_path.startswith("torch.") and not import_path.startswith(_TORCH_LAYER_PACKAGES)
        package = import_path.partition(".")[0]
        if package in _PARALLEL_PACKAGES_WITHOUT_ADAPTER or is_parallel_package(package) or is_torch_wrapper:
            return f"{base.__name__} is not a plain module"

    if any(isinstance(value, _PROCESS_GROUP_TYPES) for value in attributes.values()):
        return "it holds a process group"
    if is_flattened(module):
        return SHARDED_REASON
    return ""


skip_compilation(ReplayCatalog.record.__code__, recursive=True)

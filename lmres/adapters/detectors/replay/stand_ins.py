"""Build stand-ins, which are replayed in place of sharded or compiled modules.

No rank holds all parameters of a sharded module, and a compiled module must not be modified. A *stand-in* has the
module's class and attributes, and meta parameters with the shapes that this rank computes with. A replay fills them
with random values, because a faulty device computes wrong results with any weights. Modules with identical stand-ins
are *equivalent*, and one replay covers them all. The README has the details.
"""

import copy
from collections.abc import Callable, Hashable, Iterator

import torch
from torch import nn
from torch.utils import _pytree as pytree

from lmres.adapters.capture.rng import preserve_rng
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.spi import replay_copy
from lmres.adapters.spi.forms import TensorSpec, is_sharded
from lmres.adapters.spi.registry import framework_of, managed_modules, plain_layer_class
from lmres.adapters.spi.side_effects import is_compiled
from lmres.system.torch_support import explain_error
from lmres.system.warning_filters import ignore_warnings

INPUT_ROWS = 128
"""Number of rows of an input whose shape is inferred from a layer's weight."""
_WRAPPERS = {"OptimizedModule": "_orig_mod", "ActivationWrapper": "_checkpoint_wrapped_module"}
"""The wrapper classes of ``torch.compile`` and activation checkpointing, with the name of the wrapped child."""
_BASE_MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))
_WRAPPER_ATTRIBUTES = ("__composable_api_state_key", "_compiled_call_impl")
PLAIN_VALUES = (bool, int, float, str, type(None))
Arguments = tuple[object, object]
"""The positional and the keyword arguments of a forward."""


class StandInFactory:
    """Builds the stand-ins for the modules of one model.

    Attributes:
        is_sharded: Whether any of the model's parameters is sharded across ranks.
        device: The device on which the model computes.
    """

    def __init__(self, root: nn.Module) -> None:
        self._gathered_specs = {
            (id(owner), name): spec
            for framework, module in managed_modules(root)
            for owner, name, spec in framework.gathered_forms(module)
        }
        self._ignored_prefixes = (*_WRAPPER_ATTRIBUTES, *framework_of(unwrap_module(root)).added_attributes)
        self.is_sharded = bool(self._gathered_specs) or any(map(is_sharded, root.parameters()))
        tensors = [*self._gathered_specs.values(), *root.parameters()]
        self.device = next((tensor.device for tensor in tensors if tensor.device.type != "cpu"), torch.device("cpu"))

    def build(self, module: nn.Module, memo: dict[int, nn.Module] | None = None) -> nn.Module:
        """Build a module's stand-in: the same class and attributes, with meta parameters and no hooks or wrappers.

        The stand-in shares buffers and other attributes with the module, so it must be copied before it is run.

        Args:
            module: The original module.
            memo: Caches the stand-ins of the module and its descendants, by id of the original. Updated in place.
        """
        module = unwrap_module(module)
        if memo is None:
            memo = {}
        if id(module) in memo:
            return memo[id(module)]

        layer_class = plain_layer_class(module)
        stand_in: nn.Module = object.__new__(layer_class or framework_of(module).class_of(module))
        memo[id(module)] = stand_in
        nn.Module.__init__(stand_in)
        attributes = vars(stand_in)
        if layer_class is None:
            attributes |= {
                name: value for name, value in _custom_attributes(module) if not name.startswith(self._ignored_prefixes)
            }
        else:
            attributes |= {name: getattr(module, name) for name in layer_class.__constants__}
        if is_compiled(attributes.get("forward")):
            del attributes["forward"]
        attributes |= {"training": module.training, "_buffers": dict(module._buffers)}

        for name, child in module._modules.items():
            stand_in._modules[name] = None if child is None else self.build(child, memo)
        for name, parameter in module._parameters.items():
            if parameter is None:
                stand_in._parameters[name] = None
            else:
                meta_tensor = self._parameter_spec(module, name).without_values()
                stand_in._parameters[name] = nn.Parameter(meta_tensor, parameter.requires_grad)

        is_embedding = isinstance(stand_in, nn.Embedding) and "weight" in stand_in._parameters
        if is_embedding and len(stand_in.weight) != stand_in.num_embeddings:  # tensor parallelism has split the rows
            attributes |= {"num_embeddings": len(stand_in.weight), "padding_idx": None}
        return stand_in

    def infer_input(self, module: nn.Module) -> TensorSpec | None:
        """Derive an input spec from the weight of an embedding, linear, normalization or convolution layer.

        The spec is the same on all ranks, even if they process different numbers of tokens, as experts do.

        Returns:
            The spec, or None for any other module.
        """
        if module._parameters.get("weight") is None:
            return None
        weight = self._parameter_spec(module, "weight")
        if isinstance(module, nn.Embedding):
            return TensorSpec((INPUT_ROWS,), torch.int64, weight.device, False)

        shape: tuple[int, ...]
        if isinstance(module, nn.Linear):
            shape = INPUT_ROWS, weight.shape[-1]
        elif isinstance(module, (nn.LayerNorm, nn.RMSNorm)):
            shape = INPUT_ROWS, *weight.shape
        elif isinstance(module, (nn.Conv1d, nn.Conv2d, nn.Conv3d)):
            spatial_sizes = (
                dilation * size + 8 for dilation, size in zip(module.dilation, module.kernel_size, strict=True)
            )
            shape = 2, weight.shape[1] * module.groups, *spatial_sizes
        else:
            return None
        return TensorSpec(shape, weight.dtype, weight.device, True)

    def _parameter_spec(self, module: nn.Module, name: str) -> TensorSpec:
        """Return the spec that a parameter has during the forward pass, after any gathering."""
        return self._gathered_specs.get((id(module), name)) or TensorSpec.of(module._parameters[name])


def unwrap_module(module: nn.Module) -> nn.Module:
    """Strip the wrappers of ``torch.compile`` and activation checkpointing, which do not change a module's result."""
    for cls in type(module).__mro__:
        if cls.__name__ in _WRAPPERS:
            child_name = _WRAPPERS[cls.__name__]
            return unwrap_module(module._modules[child_name])
    return module


def signature(module: nn.Module) -> Hashable:
    """Return a key for a module's class, mode, tensor specs and attributes, excluding its children.

    Two stand-ins are identical if the keys of all their modules are equal.
    """
    components: list[object] = [type(module), module.training]
    for value in pytree.tree_leaves(
        [*module._parameters.items(), *module._buffers.items(), *_custom_attributes(module)]
    ):
        if isinstance(value, torch.Tensor):
            components.append((TensorSpec.of(value), value.requires_grad))
        elif isinstance(value, PLAIN_VALUES):
            components.append(repr(value))
        else:
            components.append(id(value))
    return tuple(components)


def _custom_attributes(module: nn.Module) -> Iterator[tuple[str, object]]:
    return ((name, value) for name, value in vars(module).items() if name not in _BASE_MODULE_ATTRIBUTES)


def trace_inputs(
    model: nn.Module, factory: StandInFactory, arguments: Arguments, on_call: Callable[[int, object, object], None]
) -> str:
    """Find the inputs of a model's modules by running a copy of its stand-in on the meta device.

    This computes only shapes. It is meant for compiled code, where a hook would cause a graph break or a recompilation.

    Args:
        model: The model to trace.
        factory: The model's stand-in factory.
        arguments: The arguments of the model's forward pass.
        on_call: Called for each module call, with the id of the original module, ``args`` and ``kwargs``.

    Returns:
        Why the forward pass could not start or complete, or an empty string on success.
    """
    stand_in_by_id: dict[int, nn.Module] = {}
    root = factory.build(model, stand_in_by_id)
    for leaf in pytree.tree_leaves(arguments):
        if not isinstance(leaf, (torch.Tensor, *PLAIN_VALUES)):
            return f"an argument is a {type(leaf).__name__}, which replay cannot generate"
    if reason := replay_copy.find_replay_problem(root):
        return reason

    attributes = [
        value for module in stand_in_by_id.values() for value in (*module._buffers.values(), *vars(module).values())
    ]
    memo = {id(leaf): _to_meta(leaf) for leaf in pytree.tree_leaves(attributes) if torch.is_tensor(leaf)}
    try:
        clone = copy.deepcopy(root, memo)
        for key, module in stand_in_by_id.items():
            memo[id(module)].register_forward_pre_hook(
                lambda _, args, kwargs, key=key: on_call(key, args, kwargs), with_kwargs=True
            )
        args, kwargs = pytree.tree_map_only(torch.Tensor, _to_meta, arguments)
        with (
            preserve_rng(),
            ignore_warnings(),
            torch.no_grad(),
            torch.device("meta"),
            replay_copy.ReplayGuard(clone),
        ):
            clone(*args, **kwargs)
    except Exception as error:  # the forward may depend on tensor values, which meta tensors lack
        reraise_if_from_signal(error)
        return f"{explain_error(error):.200}"
    return ""


def _to_meta(tensor: torch.Tensor) -> torch.Tensor:
    return TensorSpec.of(tensor).without_values()

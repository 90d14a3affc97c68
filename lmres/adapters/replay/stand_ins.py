"""Compute a module whose parameters no rank holds whole, or that must not be touched because it is compiled.

A *stand-in* (see the README) has parameters with the forms that this rank computes with, but without values. A device
that computes wrongly does so with any weights. Modules with equal stand-ins are *twins*, and one is computed for all.
"""

import copy
import warnings
from collections.abc import Callable, Hashable, Iterator

import torch
from torch import nn
from torch.utils import _pytree as pytree

from lmres.adapters.capture.rng import preserve_rng
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.spi import replay_copy
from lmres.adapters.spi.forms import TensorSpec, is_sharded
from lmres.adapters.spi.registry import framework_of, managed_modules
from lmres.adapters.spi.side_effects import is_compiled
from lmres.system.torch_support import explain_error

INPUT_ROWS = 128
"""Of the input of a layer whose parameters tell its form."""
_WRAPPERS = {"OptimizedModule": "_orig_mod", "ActivationWrapper": "_checkpoint_wrapped_module"}
"""Of ``torch.compile`` and of activation checkpointing, each with the name of the module that it holds."""
_BASE_MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))
_WRAPPER_ATTRIBUTES = ("__composable_api_state_key", "_compiled_call_impl")
PLAIN_VALUES = (bool, int, float, str, type(None))
Arguments = tuple[object, object]
"""The positional and the keyword arguments of a forward."""


class StandInFactory:
    """Makes the stand-ins of one model. ``is_sharded``: its ranks hold different pieces of some parameters.
    ``device``: where it computes."""

    def __init__(self, root: nn.Module) -> None:
        self._gathered_specs = {
            (id(owner), name): spec
            for framework, module in managed_modules(root)
            for owner, name, spec in framework.gathered_forms(module)
        }
        self.is_sharded = bool(self._gathered_specs) or any(map(is_sharded, root.parameters()))
        tensors = [*self._gathered_specs.values(), *root.parameters()]
        self.device = next((tensor.device for tensor in tensors if tensor.device.type != "cpu"), torch.device("cpu"))

    def build(self, module: nn.Module, memo: dict[int, nn.Module] | None = None) -> nn.Module:
        """Return the stand-in. It shares buffers and other values with the module, so only a copy may be computed.
        ``made`` gets the stand-in of each module inside, by the id of that module."""
        module = unwrap_module(module)
        if memo is None:
            memo = {}
        if id(module) in memo:
            return memo[id(module)]

        stand_in: nn.Module = object.__new__(framework_of(module).class_of(module))
        memo[id(module)] = stand_in
        nn.Module.__init__(stand_in)
        attributes = vars(stand_in)
        attributes |= {
            name: value for name, value in _custom_attributes(module) if not name.startswith(_WRAPPER_ATTRIBUTES)
        }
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
        """Return an input for a layer of a kind whose weight tells the form; else None. It is the same on all ranks,
        also if they get different numbers of tokens, as experts do."""
        if module._parameters.get("weight") is None:
            return None
        weight = self._parameter_spec(module, "weight")
        if isinstance(module, nn.Embedding):
            return TensorSpec((INPUT_ROWS,), torch.int64, weight.device, False)

        shape: tuple[int, ...]
        if isinstance(module, nn.Linear):
            shape = INPUT_ROWS, weight.shape[1]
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
        return self._gathered_specs.get((id(module), name)) or TensorSpec.of(module._parameters[name])


def unwrap_module(module: nn.Module) -> nn.Module:
    """Return the module inside of wrappers that do not change what it computes."""
    for cls in type(module).__mro__:
        if cls.__name__ in _WRAPPERS:
            child_name = _WRAPPERS[cls.__name__]
            return unwrap_module(module._modules[child_name])
    return module


def signature(module: nn.Module) -> Hashable:
    """Return what one module of a stand-in is and holds, without its children. Twins are equal in all their modules."""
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
    """Find the inputs of the modules inside compiled code, where a hook would break the graph or compile it again.

    A copy of the model's stand-in makes one forward on the meta device, which computes only shapes. ``called`` gets the
    id of each module of the model that it calls, and the arguments. Return why the forward was not made or has not come
    to its end; empty if it has.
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
            warnings.catch_warnings(),
            torch.no_grad(),
            torch.device("meta"),
            replay_copy.ReplayGuard(clone),
        ):
            warnings.simplefilter("ignore")
            clone(*args, **kwargs)
    except Exception as error:  # a forward may need values
        reraise_if_from_signal(error)
        return f"{explain_error(error):.200}"
    return ""


def _to_meta(tensor: torch.Tensor) -> torch.Tensor:
    return TensorSpec.of(tensor).without_values()

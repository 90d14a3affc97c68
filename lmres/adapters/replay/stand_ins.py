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

from lmres.adapters.capture.rng import kept_rng
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.spi import copies
from lmres.adapters.spi.forms import Like, is_sharded
from lmres.adapters.spi.outside import is_compiled
from lmres.adapters.spi.registry import framework_of, managed
from lmres.system.torch_names import describe

ROWS = 128
"""Of the input of a layer whose parameters tell its form."""
_WRAPPERS = {"OptimizedModule": "_orig_mod", "ActivationWrapper": "_checkpoint_wrapped_module"}
"""Of ``torch.compile`` and of activation checkpointing, each with the name of the module that it holds."""
_OF_MODULE = frozenset(vars(nn.Module()))
_OF_WRAPPERS = ("__composable_api_state_key", "_compiled_call_impl")
PLAIN_VALUES = (bool, int, float, str, type(None))
Arguments = tuple[object, object]
"""The positional and the keyword arguments of a forward."""


class StandIns:
    """Makes the stand-ins of one model. ``is_divided``: its ranks hold different pieces of some parameters.
    ``device``: where it computes."""

    def __init__(self, root: nn.Module) -> None:
        self._gathered = {
            (id(owner), name): spec
            for framework, module in managed(root)
            for owner, name, spec in framework.gathered_forms(module)
        }
        self.is_divided = bool(self._gathered) or any(map(is_sharded, root.parameters()))
        tensors = [*self._gathered.values(), *root.parameters()]
        self.device = next((tensor.device for tensor in tensors if tensor.device.type != "cpu"), torch.device("cpu"))

    def of(self, module: nn.Module, made: dict[int, nn.Module] | None = None) -> nn.Module:
        """Return the stand-in. It shares buffers and other values with the module, so only a copy may be computed.
        ``made`` gets the stand-in of each module inside, by the id of that module."""
        module = unwrapped(module)
        if made is None:
            made = {}
        if id(module) in made:
            return made[id(module)]

        stand_in: nn.Module = object.__new__(framework_of(module).class_of(module))
        made[id(module)] = stand_in
        nn.Module.__init__(stand_in)
        attributes = vars(stand_in)
        attributes |= {name: value for name, value in _own(module) if not name.startswith(_OF_WRAPPERS)}
        if is_compiled(attributes.get("forward")):
            del attributes["forward"]
        attributes |= {"training": module.training, "_buffers": dict(module._buffers)}

        for name, child in module._modules.items():
            stand_in._modules[name] = None if child is None else self.of(child, made)
        for name, parameter in module._parameters.items():
            if parameter is None:
                stand_in._parameters[name] = None
            else:
                meta_tensor = self._form(module, name).without_values()
                stand_in._parameters[name] = nn.Parameter(meta_tensor, parameter.requires_grad)

        is_embedding = isinstance(stand_in, nn.Embedding) and "weight" in stand_in._parameters
        if is_embedding and len(stand_in.weight) != stand_in.num_embeddings:  # tensor parallelism has split the rows
            attributes |= {"num_embeddings": len(stand_in.weight), "padding_idx": None}
        return stand_in

    def input_of(self, module: nn.Module) -> Like | None:
        """Return an input for a layer of a kind whose weight tells the form; else None. It is the same on all ranks,
        also if they get different numbers of tokens, as experts do."""
        if module._parameters.get("weight") is None:
            return None
        weight = self._form(module, "weight")
        if isinstance(module, nn.Embedding):
            return Like((ROWS,), torch.int64, weight.device, False)

        shape: tuple[int, ...]
        if isinstance(module, nn.Linear):
            shape = ROWS, weight.shape[1]
        elif isinstance(module, (nn.LayerNorm, nn.RMSNorm)):
            shape = ROWS, *weight.shape
        elif isinstance(module, (nn.Conv1d, nn.Conv2d, nn.Conv3d)):
            spatial_sizes = (
                dilation * size + 8 for dilation, size in zip(module.dilation, module.kernel_size, strict=True)
            )
            shape = 2, weight.shape[1] * module.groups, *spatial_sizes
        else:
            return None
        return Like(shape, weight.dtype, weight.device, True)

    def _form(self, module: nn.Module, name: str) -> Like:
        return self._gathered.get((id(module), name)) or Like.of(module._parameters[name])


def unwrapped(module: nn.Module) -> nn.Module:
    """Return the module inside of wrappers that do not change what it computes."""
    for cls in type(module).__mro__:
        if cls.__name__ in _WRAPPERS:
            child_name = _WRAPPERS[cls.__name__]
            return unwrapped(module._modules[child_name])
    return module


def signature(module: nn.Module) -> Hashable:
    """Return what one module of a stand-in is and holds, without its children. Twins are equal in all their modules."""
    components: list[object] = [type(module), module.training]
    for value in pytree.tree_leaves([*module._parameters.items(), *module._buffers.items(), *_own(module)]):
        if isinstance(value, torch.Tensor):
            components.append((Like.of(value), value.requires_grad))
        elif isinstance(value, PLAIN_VALUES):
            components.append(repr(value))
        else:
            components.append(id(value))
    return tuple(components)


def _own(module: nn.Module) -> Iterator[tuple[str, object]]:
    return ((name, value) for name, value in vars(module).items() if name not in _OF_MODULE)


def trace_inputs(
    model: nn.Module, stand_ins: StandIns, arguments: Arguments, called: Callable[[int, object, object], None]
) -> str:
    """Find the inputs of the modules inside compiled code, where a hook would break the graph or compile it again.

    A copy of the model's stand-in makes one forward on the meta device, which computes only shapes. ``called`` gets the
    id of each module of the model that it calls, and the arguments. Return why the forward was not made or has not come
    to its end; empty if it has.
    """
    stand_in_by_id: dict[int, nn.Module] = {}
    root = stand_ins.of(model, stand_in_by_id)
    for leaf in pytree.tree_leaves(arguments):
        if not isinstance(leaf, (torch.Tensor, *PLAIN_VALUES)):
            return f"an argument is a {type(leaf).__name__}, which replay cannot generate"
    if reason := copies.problem_of(root):
        return reason

    attributes = [
        value for module in stand_in_by_id.values() for value in (*module._buffers.values(), *vars(module).values())
    ]
    memo = {id(leaf): _on_meta(leaf) for leaf in pytree.tree_leaves(attributes) if torch.is_tensor(leaf)}
    try:
        clone = copy.deepcopy(root, memo)
        for key, module in stand_in_by_id.items():
            memo[id(module)].register_forward_pre_hook(
                lambda _, args, kwargs, key=key: called(key, args, kwargs), with_kwargs=True
            )
        args, kwargs = pytree.tree_map_only(torch.Tensor, _on_meta, arguments)
        with kept_rng(), warnings.catch_warnings(), torch.no_grad(), torch.device("meta"), copies.ReplayGuard(clone):
            warnings.simplefilter("ignore")
            clone(*args, **kwargs)
    except Exception as error:  # a forward may need values
        pass_on(error)
        return f"{describe(error):.200}"
    return ""


def _on_meta(tensor: torch.Tensor) -> torch.Tensor:
    return Like.of(tensor).without_values()

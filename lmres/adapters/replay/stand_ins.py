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
            (id(owner), name): like
            for framework, module in managed(root)
            for owner, name, like in framework.gathered_forms(module)
        }
        self.is_divided = bool(self._gathered) or any(map(is_sharded, root.parameters()))
        forms = [*self._gathered.values(), *root.parameters()]
        self.device = next((each.device for each in forms if each.device.type != "cpu"), torch.device("cpu"))

    def of(self, module: nn.Module, made: dict[int, nn.Module] | None = None) -> nn.Module:
        """Return the stand-in. It shares buffers and other values with the module, so only a copy may be computed.
        ``made`` gets the stand-in of each module inside, by the id of that module."""
        module = unwrapped(module)
        made = {} if made is None else made
        if id(module) in made:
            return made[id(module)]
        new: nn.Module = object.__new__(framework_of(module).class_of(module))
        made[id(module)] = new
        nn.Module.__init__(new)
        own = vars(new)
        own |= {name: value for name, value in _own(module) if not name.startswith(_OF_WRAPPERS)}
        if is_compiled(own.get("forward")):
            del own["forward"]
        own |= {"training": module.training, "_buffers": dict(module._buffers)}
        for name, child in module._modules.items():
            new._modules[name] = None if child is None else self.of(child, made)
        for name, held in module._parameters.items():
            form = None if held is None else self._form(module, name).without_values()
            new._parameters[name] = None if held is None else nn.Parameter(form, held.requires_grad)
        if isinstance(new, nn.Embedding) and "weight" in new._parameters and len(new.weight) != new.num_embeddings:
            own |= {"num_embeddings": len(new.weight), "padding_idx": None}  # tensor parallelism has split the rows
        return new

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
            sides = (gap * size + 8 for gap, size in zip(module.dilation, module.kernel_size, strict=True))
            shape = 2, weight.shape[1] * module.groups, *sides
        else:
            return None
        return Like(shape, weight.dtype, weight.device, True)

    def _form(self, module: nn.Module, name: str) -> Like:
        return self._gathered.get((id(module), name)) or Like.of(module._parameters[name])


def unwrapped(module: nn.Module) -> nn.Module:
    """Return the module inside of wrappers that do not change what it computes."""
    name = next((_WRAPPERS[kind.__name__] for kind in type(module).__mro__ if kind.__name__ in _WRAPPERS), None)
    if name is None:
        return module
    return unwrapped(module._modules[name])


def signature(module: nn.Module) -> Hashable:
    """Return what one module of a stand-in is and holds, without its children. Twins are equal in all their modules."""
    found: list[object] = [type(module), module.training]
    for value in pytree.tree_leaves([*module._parameters.items(), *module._buffers.items(), *_own(module)]):
        if isinstance(value, torch.Tensor):
            found.append((Like.of(value), value.requires_grad))
        else:
            found.append(repr(value) if isinstance(value, PLAIN_VALUES) else id(value))
    return tuple(found)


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
    made: dict[int, nn.Module] = {}
    whole = stand_ins.of(model, made)
    for leaf in pytree.tree_leaves(arguments):
        if not isinstance(leaf, (torch.Tensor, *PLAIN_VALUES)):
            return f"an argument is a {type(leaf).__name__}"
    if why := copies.problem_of(whole):
        return why
    held = [value for each in made.values() for value in (*each._buffers.values(), *vars(each).values())]
    copied = {id(each): _on_meta(each) for each in pytree.tree_leaves(held) if torch.is_tensor(each)}
    try:
        twin = copy.deepcopy(whole, copied)
        for key, each in made.items():
            copied[id(each)].register_forward_pre_hook(
                lambda _, args, kwargs, key=key: called(key, args, kwargs), with_kwargs=True
            )
        args, kwargs = pytree.tree_map_only(torch.Tensor, _on_meta, arguments)
        with kept_rng(), warnings.catch_warnings(), torch.no_grad(), torch.device("meta"), copies.ReplayGuard(twin):
            warnings.simplefilter("ignore")
            twin(*args, **kwargs)
    except Exception as error:  # a forward may need values
        pass_on(error)
        return f"{describe(error):.200}"
    return ""


def _on_meta(tensor: torch.Tensor) -> torch.Tensor:
    return Like.of(tensor).without_values()

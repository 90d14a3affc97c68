"""Find the inputs of the modules inside compiled code, where a hook would break the graph or make it compile again.

A copy of the model's stand-in makes one forward on the meta device, which computes only shapes.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable
from typing import Any

import torch
from torch.utils import _pytree as pytree

from lmres.adapters.capture.rng import kept_rng
from lmres.adapters.replay.stand_ins import StandIns
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.spi import copies
from lmres.adapters.spi.forms import Like
from lmres.system.torch_names import describe

_PLAIN = (bool, int, float, str, type(None))


def trace(model: Any, stand_ins: StandIns, arguments: tuple[Any, Any], called: Callable[[int, Any, Any], None]) -> str:
    """Call ``called`` with the id of each module of the model that a forward calls, and with its arguments. Return why
    the forward was not made or has not come to its end; empty if it has."""
    made: dict[int, Any] = {}
    whole = stand_ins.of(model, made)
    other = next(
        (leaf for leaf in pytree.tree_leaves(arguments) if not isinstance(leaf, (torch.Tensor, *_PLAIN))), None
    )
    if why := f"an argument is a {type(other).__name__}" if other is not None else copies.problem_of(whole):
        return why
    held = [value for each in made.values() for value in (*each._buffers.values(), *vars(each).values())]
    copied: dict[int, Any] = {id(each): _on_meta(each) for each in pytree.tree_leaves(held) if torch.is_tensor(each)}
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


def _on_meta(tensor: Any) -> Any:
    return Like.of(tensor).without_values()

"""Find a program's models from the parameters of its optimizers, if no call of a module reveals them.

This is needed when the forward runs inside a compiled function or a traced graph, and on a frozen pipeline stage.
"""

import gc
from collections.abc import Collection

import torch

from lmres.adapters.capture.program import walk_modules


def find_owners(parameters: list[torch.Tensor], known_models: Collection[torch.nn.Module]) -> list[torch.nn.Module]:
    """Return the outermost modules that hold these parameters, in the same order in every process.

    The heap is searched only if none of ``known_models`` holds any of them. The result is empty for a program without
    modules, and for an optimizer that updates copies of the parameters.
    """
    positions = {id(parameter): position for position, parameter in enumerate(parameters)}
    owners = [model for model in known_models if _held_positions(model, positions)]
    if owners:
        return owners

    modules = [obj for obj in gc.get_objects() if issubclass(type(obj), torch.nn.Module) and "_modules" in vars(obj)]
    child_ids = {id(child) for module in modules for child in module._modules.values()}
    candidates = [(_held_positions(module, positions), module) for module in modules if id(module) not in child_ids]
    # A traced graph may hold the parameters too, but it has fewer submodules than the model.
    candidates.sort(key=lambda pair: (-len(pair[0]), min(pair[0], default=0), -len(walk_modules(pair[1]))))

    covered: set[int] = set()
    for held, module in candidates:
        if not held <= covered:
            covered |= held
            owners.append(module)
    return owners


def _held_positions(model: torch.nn.Module, positions: dict[int, int]) -> set[int]:
    held = (id(parameter) for _, module in walk_modules(model) for parameter in module._parameters.values())
    return {positions[key] for key in held if key in positions}

"""The frameworks of this process, and the questions that are put to all of them.

It begins empty. The assembly of a worker, and ``lmres.enable``, fill it (``frameworks.builtin.register``).
"""

from collections.abc import Iterable, Sequence

from torch.nn import Module

from lmres.adapters.spi.compatibility import Cost
from lmres.adapters.spi.framework import Framework

PLAIN_PYTORCH = Framework()
_frameworks: list[Framework] = []


def add(*frameworks: Framework) -> None:
    """Put these before the known ones, so that they are asked first. One that is known keeps its place."""
    _frameworks[:0] = [framework for framework in frameworks if framework not in _frameworks]


def framework_of(module: Module) -> Framework:
    """Return the framework that manages this module."""
    return next((framework for framework in _frameworks if framework.manages(module)), PLAIN_PYTORCH)


def managed_modules(root: Module) -> list[tuple[Framework, Module]]:
    """Return the modules in ``root`` that are not plain PyTorch, with their frameworks."""
    pairs = [(framework_of(module), module) for module in root.modules()]
    return [(framework, module) for framework, module in pairs if framework is not PLAIN_PYTORCH]


def model_files(root: Module) -> list[tuple[Module, dict[str, str]]]:
    """Return the models in ``root`` that need files beside their weights, each with the texts by file name."""
    return [(module, dict(files)) for framework in _frameworks for module, files in framework.model_files(root)]


def has_finished(objects: Sequence[object]) -> bool:
    """Return whether one of the program's objects shows to a framework that the training is over."""
    overriding = [framework for framework in _frameworks if type(framework).has_finished is not Framework.has_finished]
    return any(framework.has_finished(obj) for framework in overriding for obj in objects)


def compatibility_warnings(roots: Iterable[Module]) -> str:
    """Return the untested versions that the program has imported, and what does not fit in the frameworks that it
    trains with. Call it at the start of a training forward."""
    warnings = []
    for framework in _frameworks:
        if remark := framework.version_remark():
            warnings.append(f"{remark} (continuing anyway)")
    for framework in used_frameworks(roots):
        warnings.extend(framework.misfits().values())
    return "; ".join(dict.fromkeys(warnings))


def used_frameworks(roots: Iterable[Module]) -> list[Framework]:
    """Return the frameworks beside PyTorch that the program trains with. Call it at the start of a training forward."""
    return [framework for framework in _frameworks if "torch" not in framework.packages and framework.is_used(roots)]


def incompatibilities(roots: Iterable[Module], *costs: Cost) -> list[str]:
    """Return what does not fit in the frameworks that the program trains with, and has one of these costs."""
    problems = []
    for framework in used_frameworks(roots):
        problems += [problem for cost, problem in framework.misfits().items() if cost in costs]
    return problems

"""The registry of this process's framework adapters, and queries across all of them.

The registry starts empty. Workers, ``lmres.enable`` and exports fill it through ``frameworks.builtin.register``.
"""

import contextlib
from collections.abc import Iterable, Iterator, Sequence

from torch.nn import Module

from lmres.adapters.schema.findings import Finding
from lmres.adapters.spi.framework import Framework
from lmres.adapters.spi.lookups import forget_lookups, module_lookup

PLAIN_PYTORCH = Framework()
_frameworks: list[Framework] = []


def add(*frameworks: Framework) -> None:
    """Register adapters with precedence over the existing adapters. Already registered adapters keep their position."""
    _frameworks[:0] = [framework for framework in frameworks if framework not in _frameworks]


@module_lookup
def framework_of(module: Module) -> Framework:
    """Return the framework that manages this module."""
    for framework in _frameworks:
        if framework.manages(module):
            return framework
    return PLAIN_PYTORCH


@module_lookup
def managed_modules(root: Module) -> Sequence[tuple[Framework, Module]]:
    """Return the modules in ``root`` that are not plain PyTorch, with their frameworks."""
    pairs = [(framework_of(module), module) for module in root.modules()]
    return [(framework, module) for framework, module in pairs if framework is not PLAIN_PYTORCH]


@contextlib.contextmanager
def exposed_state(roots: Iterable[Module]) -> Iterator[None]:
    """Enter ``Framework.shown`` for all managed modules of the models."""
    with contextlib.ExitStack() as stack:
        for root in roots:
            for framework, module in managed_modules(root):
                if type(framework).shown is not Framework.shown:
                    stack.enter_context(framework.shown(module))
                    forget_lookups()  # the adapter may have replaced the parameters by which modules are recognized
        yield


def plain_layer_class(module: Module) -> type[Module] | None:
    """Return the torch layer class that replay runs in place of a framework's own layer, or None."""
    return next(filter(None, (framework.plain_layer_class(module) for framework in _frameworks)), None)


def is_layer_list(module: Module) -> bool:
    """Return whether a module belongs to a framework, and only calls its children in order."""
    return any(framework.is_layer_list(module) for framework in _frameworks)


def is_parallel_package(package: str) -> bool:
    """Return whether the module classes of a top-level package may communicate with other ranks."""
    return any(package in framework.parallel_packages for framework in _frameworks)


def sharded_by(name: str) -> str:
    """Return what keeps shards other than DTensors if a snapshot has this class or state name, or an empty string."""
    return next((framework.sharded_by[name] for framework in _frameworks if name in framework.sharded_by), "")


def flattened_by(name: str) -> str:
    """Return what may have flattened the parameters of a model with this class name, or an empty string."""
    return next((framework.flattened_by[name] for framework in _frameworks if name in framework.flattened_by), "")


def model_files(root: Module) -> list[tuple[Module, dict[str, str]]]:
    """Return the models in ``root`` that need auxiliary files, each with the file contents by name."""
    return [(module, dict(files)) for framework in _frameworks for module, files in framework.model_files(root)]


def has_finished(objects: Sequence[object]) -> bool:
    """Return whether any adapter concludes from the program's objects that training has finished."""
    overriding = [framework for framework in _frameworks if type(framework).has_finished is not Framework.has_finished]
    return any(framework.has_finished(obj) for framework in overriding for obj in objects)


def compatibility_warnings(roots: Iterable[Module]) -> str:
    """Return a warning about untested framework versions and about incompatibilities in the adapters in use.

    Must be called at the start of a training forward pass. The result is empty if there is nothing to report.
    """
    warnings = []
    for framework in _frameworks:
        if remark := framework.version_remark():
            warnings.append(f"{remark} (continuing anyway)")
    for framework in used_frameworks(roots):
        warnings.extend(framework.misfits().values())
    return "; ".join(dict.fromkeys(warnings))


def used_frameworks(roots: Iterable[Module]) -> list[Framework]:
    """Return the frameworks that the program trains with, other than PyTorch itself.

    Must be called at the start of a training forward pass.
    """
    return [framework for framework in _frameworks if "torch" not in framework.packages and framework.is_used(roots)]


def exactness_findings(roots: Iterable[Module]) -> list[Finding]:
    """Return the incompatibilities that may make a resume inexact, of the frameworks that the program trains with."""
    findings = []
    for framework in used_frameworks(roots):
        misfits = framework.misfits()
        if "exactness" in framework.fit.problems:
            findings.append(Finding("incompatible_adapter", (framework.name, framework.fit.problems["exactness"])))
        elif "exactness" in misfits:  # from an adapter that overrides the method
            findings.append(Finding("quoted", (misfits["exactness"],)))
    return findings

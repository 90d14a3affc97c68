"""Compare the public API with the signatures that are pinned in ``tests/public_api.txt``.

``python -m tests.signatures`` pins new names, members and parameters. It refuses to record an incompatible change.
"""

import ast
import enum
import functools
import inspect
import pkgutil
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.public_api import SECTIONS

PINNED_FILE = Path(__file__).with_name("public_api.txt")
HEADER = "# The pinned signatures of the public API. To pin additions: python -m tests.signatures\n"
PUBLIC_DUNDERS = {"__call__", "__enter__", "__exit__", "__getitem__", "__iter__", "__len__"}

Signatures = dict[str, str]
"""For each ``module:name`` or ``module:Class.member``, its parameters like ``(a, b=...)``. Empty for an attribute."""


def format_parameters(function: object) -> str:
    """Return the parameter list of a function or class, without ``self``, annotations and default values."""
    try:
        signature = inspect.signature(function)
    except ValueError:  # the constructor is inherited from a built-in class
        return ""

    parameters = []
    for parameter in signature.parameters.values():
        if parameter.name != "self":
            default = parameter.empty if parameter.default is parameter.empty else ...
            parameters.append(inspect.Parameter(parameter.name, parameter.kind, default=default))
    return str(inspect.Signature(parameters)).replace("=Ellipsis", "=...")


@functools.cache
def declared_members(cls: type) -> set[str]:
    """Return the public methods and attributes in the source of a class, without inherited ones.

    Unlike ``dir``, the source shows instance attributes, and does not depend on the versions of Python and torch.
    """
    (definition,) = ast.parse(inspect.getsource(cls)).body
    names = set()
    for statement in definition.body:
        is_method = isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef)
        if is_method:
            names.add(statement.name)
        for node in ast.walk(statement):
            match node:
                case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                    names.add(node.attr)
                case ast.Name(ctx=ast.Store()) if not is_method:
                    names.add(node.id)
    return {name for name in names if not name.startswith("_") or name in PUBLIC_DUNDERS}


def signatures_of(path: str, value: object) -> Signatures:
    """Return the signature of an object and, for a class of ``lmres``, those of its members."""
    if inspect.isroutine(value):
        return {path: format_parameters(value)}
    signatures = {path: ""}
    if not inspect.isclass(value) or not value.__module__.startswith("lmres."):
        return signatures

    # Python generates the constructors of enums and protocols, differently in each version.
    if not issubclass(value, enum.Enum) and not getattr(value, "_is_protocol", False):
        signatures[path] = format_parameters(value)
    for base in value.__mro__:
        if base.__module__.startswith("lmres."):
            for name in declared_members(base):
                member = getattr(value, name, None)
                is_method = inspect.isfunction(member) or inspect.ismethod(member)
                signatures[f"{path}.{name}"] = format_parameters(member) if is_method else ""
    return signatures


def current_signatures() -> Signatures:
    """Import all public names and return their signatures. Names that cannot be imported are left out."""
    signatures = {}
    for section in SECTIONS:
        for path in section.paths():
            try:
                value = pkgutil.resolve_name(path)
            except (ImportError, AttributeError) as error:
                print(f"failed to import {path}: {error}", file=sys.stderr)
                continue
            signatures.update(signatures_of(path, value))
    return signatures


def pinned_signatures() -> Signatures:
    """Read the checked-in signatures."""
    signatures = {}
    for line in PINNED_FILE.read_text(encoding="utf-8").removeprefix(HEADER).splitlines():
        path = line.partition("(")[0]
        signatures[path] = line.removeprefix(path)
    return signatures


def _parse(parameters: str) -> inspect.Signature:
    return inspect.signature(eval(f"lambda {parameters[1:-1]}: None"))


def is_compatible(pinned: str, current: str) -> bool:
    """Return whether each call that fits the pinned parameter list means the same with the current one."""
    if pinned == current:
        return True
    if not pinned or not current:
        return False

    old_parameters = _parse(pinned).parameters
    new_parameters = _parse(current).parameters
    for position, old in enumerate(old_parameters.values()):
        new = new_parameters.get(old.name)
        if new is None or new.kind not in (old.kind, new.POSITIONAL_OR_KEYWORD):
            return False
        if _is_required(new) and not _is_required(old):
            return False
        is_positional = old.kind not in (old.KEYWORD_ONLY, old.VAR_KEYWORD)
        if is_positional and list(new_parameters).index(old.name) != position:
            return False
    return all(new.name in old_parameters for new in new_parameters.values() if _is_required(new))


def _is_required(parameter: inspect.Parameter) -> bool:
    is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    return parameter.default is parameter.empty and not is_variadic


def breaking_changes(pinned: Signatures, current: Signatures) -> Iterator[str]:
    """Describe each pinned name that is missing or has changed incompatibly."""
    for path, parameters in pinned.items():
        if path not in current:
            yield f"{path} is missing"
        elif not is_compatible(parameters, current[path]):
            yield f"{path} changed from {parameters or 'an attribute'} to {current[path] or 'an attribute'}"


def main() -> None:
    current = current_signatures()
    changes = list(breaking_changes(pinned_signatures(), current))
    if changes:
        sys.exit("\n".join(["the public API changed incompatibly; see CONTRIBUTING.md:", *changes]))
    lines = [f"{path}{parameters}\n" for path, parameters in sorted(current.items())]
    PINNED_FILE.write_text(HEADER + "".join(lines), encoding="utf-8")


if __name__ == "__main__":
    main()

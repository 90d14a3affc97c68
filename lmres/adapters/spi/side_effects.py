"""Static analysis that checks whether replaying a module could have side effects on the program.

A replay runs on a copy of the module (see ``replay_copy``), so changes that a forward pass or a hook makes to the
module are discarded. Only output and changes to globals, closure variables and class attributes would persist. A
function is therefore safe to replay if it uses only functions, classes and immutable values from outer scopes, and
assigns to none of them. This is determined from its bytecode.

The analysis is conservative. It recursively checks every function that a name could refer to, and treats unclear cases
as unsafe.
"""

import builtins
import contextlib
import dis
import enum
import functools
import itertools
import random
import sys
import types
from collections.abc import Collection, Iterator
from inspect import getattr_static, isdatadescriptor
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

_STATELESS_LIBRARIES = frozenset(
    ["torch", "numpy", "math", "einops", "functools", "itertools", "typing", "random", "warnings", "lmres"]
)
"""Libraries whose functions keep no state other than random generators, which are restored after a replay."""
_IMMUTABLE_TYPES = (bool, int, float, complex, str, bytes, type(None), type(Ellipsis), enum.Enum, slice, range)
_UNSAFE_BUILTINS = frozenset({"print", "input", "exec", "eval", "breakpoint", "exit", "quit", "__import__"})
_SYSTEM_MODULES = frozenset({"posix", "_io", "_socket"})


def find_side_effect(functions: Collection[Any], classes: Collection[type]) -> str:
    """Look for a side effect that makes it unsafe to call the functions an extra time.

    Args:
        functions: The functions that a replay calls.
        classes: The classes of all objects that the module holds, whose methods the functions may call.

    Returns:
        A description of the first possible side effect, or an empty string if there is none.
    """
    pending = list(functions)
    seen = set()
    reachable_classes = set(classes)
    while pending:
        function = pending.pop()
        code = getattr(function, "__code__", None)
        if is_compiled(function):  # different inputs would trigger a recompilation
            return f"{function.__qualname__} is compiled"
        if not isinstance(code, CodeType) or id(function) in seen or _is_library(function):
            continue
        seen.add(id(function))

        names = _name_usage(code)
        if names.outer_writes:
            return f"{function.__qualname__} assigns to {min(names.outer_writes)}"

        used = dict(_outer_values(function, names.outer_reads))
        namespaces = [value for name, value in used.items() if name != "__class__" and _is_user_namespace(value)]
        if names.attribute_writes and (
            names.may_access_class or not all(isinstance(value, FunctionType) for value in namespaces)
        ):
            return (
                f"{function.__qualname__} may assign to {min(names.attribute_writes)} of a class or of a Python module"
            )

        reachable_classes |= {namespace for namespace in namespaces if isinstance(namespace, type)}
        for namespace in namespaces:
            if isinstance(namespace, type):
                continue
            if overwritten := names.attribute_writes & vars(namespace).keys():
                return f"{function.__qualname__} assigns to {min(overwritten)}"
            used |= {name: vars(namespace)[name] for name in names.attribute_reads if name in vars(namespace)}
        used |= _class_attributes(reachable_classes, names.attribute_reads)

        for name, value in used.items():
            if not _is_safe_to_use(value):
                return f"{function.__qualname__} uses {name} ({type(value).__name__})"

        pending += [callee for value in used.values() for callee in underlying_functions(value)]
        members = (getattr_static(cls, name, None) for cls in reachable_classes for name in names.attribute_reads)
        pending += [callee for member in members for callee in underlying_functions(member)]
    return ""


def _class_attributes(classes: Collection[type], names: Collection[str]) -> dict[str, object]:
    """Return the class attributes with these names, including inherited ones, keyed by ``Class.name``."""
    bases = {base for cls in classes for base in cls.__mro__ if _is_user_namespace(base)}
    attributes = {}
    for base in bases:
        members = vars(base)
        for name in names:
            if name in members and not _is_accessor(members[name]):
                attributes[f"{base.__name__}.{name}"] = members[name]
    return attributes


def is_compiled(function: object) -> bool:
    """Return whether a function was produced by ``torch.compile``."""
    return hasattr(function, "_torchdynamo_orig_callable") and not hasattr(function, "_torchdynamo_disable")


def underlying_functions(value: object) -> Iterator[object]:
    """Yield the Python functions that are called when this value is called or read."""
    if isinstance(value, functools.partial):
        yield from underlying_functions(value.func)
    elif isinstance(value, property):
        yield value.fget
    elif isinstance(value, (MethodType, staticmethod, classmethod)):
        yield value.__func__
    elif isinstance(value, FunctionType):
        yield value
        yield from underlying_functions(getattr(value, "__wrapped__", None))
    elif isinstance(value, type) and not _is_library(value):  # a constructor or a custom autograd function
        for name in ("__init__", "forward", "setup_context", "backward"):
            yield from underlying_functions(vars(value).get(name))


class _NameUsage:
    """The names that a function and its nested code read and write.

    Attributes:
        outer_reads: The globals, builtins and closure variables that are read.
        outer_writes: The globals and closure variables that are assigned or deleted.
        attribute_reads: The attributes that are read on any object.
        attribute_writes: The attributes that are assigned or deleted on any object.
        may_access_class: Whether the code may reach a class through ``type``, ``__class__`` or ``cls``.
    """

    def __init__(self, code: CodeType) -> None:
        self.outer_reads: set[str] = set(code.co_freevars)
        self.outer_writes: set[str] = set()
        self.attribute_reads: set[str] = set()
        self.attribute_writes: set[str] = set()

        code_objects = (code, *nested_code(code))
        for instruction in itertools.chain.from_iterable(map(dis.get_instructions, code_objects)):
            match instruction.opname:
                case "LOAD_GLOBAL" | "LOAD_NAME":
                    self.outer_reads.add(instruction.argval)
                case "LOAD_ATTR" | "LOAD_METHOD" | "LOAD_SUPER_ATTR":
                    self.attribute_reads.add(instruction.argval)
                case "STORE_ATTR" | "DELETE_ATTR":
                    self.attribute_writes.add(instruction.argval)
                case "STORE_GLOBAL" | "DELETE_GLOBAL":
                    self.outer_writes.add(instruction.argval)
                case "STORE_DEREF" | "DELETE_DEREF" if instruction.argval in code.co_freevars:
                    self.outer_writes.add(instruction.argval)
        self.may_access_class = (
            "type" in self.outer_reads or "__class__" in self.attribute_reads or "cls" in code.co_varnames
        )


_name_usage = functools.lru_cache(maxsize=4096)(_NameUsage)


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of the functions and comprehensions inside this code, at any depth."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from nested_code(constant)


def _outer_values(function: FunctionType, names: Collection[str]) -> Iterator[tuple[str, object]]:
    """Yield (name, value) for the given names in a function's outer scopes, and for its default arguments."""
    closure = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=False))
    for name in names:
        if name in closure:
            with contextlib.suppress(ValueError):  # the cell is empty
                yield name, closure[name].cell_contents
        else:
            yield name, function.__globals__.get(name, getattr(builtins, name, None))

    for value in function.__defaults__ or ():
        yield "a default argument", value
    yield from (function.__kwdefaults__ or {}).items()


def _is_safe_to_use(value: object) -> bool:
    """Return whether a replayed function may use this value from an outer scope."""
    import torch

    if isinstance(value, BuiltinFunctionType):
        owner = value.__self__
        if value.__module__ in _SYSTEM_MODULES or value.__name__ in _UNSAFE_BUILTINS:
            return False
        return owner is None or isinstance(owner, (ModuleType, type)) or _is_global_rng(owner)

    if isinstance(value, (MethodType, functools.partial)):
        if isinstance(value, MethodType):
            bound_values = [value.__self__]
        else:
            bound_values = [*value.args, *value.keywords.values()]
        return all(map(_is_safe_to_use, bound_values)) or _is_global_rng(bound_values[0])

    if isinstance(value, (tuple, frozenset)):
        return all(map(_is_safe_to_use, value))
    return (
        isinstance(value, (*_IMMUTABLE_TYPES, type, ModuleType, FunctionType, torch.dtype, torch.device, torch.Size))
        or type(value).__module__.startswith(("torch._ops", "torch._C", "typing"))
        or (type(value).__module__ == "numpy" and type(value).__name__ != "ndarray")
    )


def _is_user_namespace(value: object) -> bool:
    """Return whether a value is a class, Python module or function on which the program could store state."""
    is_class = isinstance(value, type) and value.__module__ != "builtins"
    return (is_class or isinstance(value, (ModuleType, FunctionType))) and not _is_library(value)


def _is_accessor(value: object) -> bool:
    """Return whether a class attribute is a descriptor that only provides a method or an instance's value."""
    native_methods = types.MethodDescriptorType, types.WrapperDescriptorType
    accessor_types = (staticmethod, classmethod, functools.cached_property, *native_methods)
    return isinstance(value, accessor_types) or isdatadescriptor(value)


def _is_library(value: object) -> bool:
    # A decorator's wrapper copies ``__module__`` from the wrapped function, but its globals show where it was defined.
    # On the class ``FunctionType``, ``__globals__`` is a descriptor.
    if isinstance(value, ModuleType):  # it may answer for any attribute, as a lazy module does
        return value.__name__.partition(".")[0] in _STATELESS_LIBRARIES
    namespace = getattr(value, "__globals__", None)
    if isinstance(namespace, dict) and "__name__" in namespace:
        name = namespace["__name__"]
    else:
        name = getattr(value, "__module__", None) or getattr(value, "__name__", "")
    return str(name).partition(".")[0] in _STATELESS_LIBRARIES


def _is_global_rng(value: object) -> bool:
    """Return whether a value is the global generator of Python or NumPy, whose state is restored after a replay."""
    numpy_random = getattr(sys.modules.get("numpy"), "random", None)
    mtrand = getattr(numpy_random, "mtrand", None)
    numpy_generator = getattr(mtrand, "_rand", None)
    python_generator = getattr(random, "_inst", None)
    return value is not None and (value is python_generator or value is numpy_generator)

"""Decides which classes and functions the pickle of a library's object may use.

A snapshot may come from a file or from another host, so a resume rebuilds only *data classes* that the program has
imported. The same rules apply when an object is stored, so that the user learns at once what cannot be restored.

1. A class must be imported already, and must not be a resource, an iterator or a metaclass.
2. An instance is allocated without its constructor, unless the class has a pickle method of its own that asks for one.
3. The only functions are those that libraries provide for their pickles, as their names show.
"""

import copyreg
import enum
import functools
import io
import re
import sys
import types
from collections.abc import Iterable
from typing import TypeGuard

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.variables import resources
from lmres.adapters.variables.names import label_of

_PICKLE_METHODS = ("__reduce__", "__reduce_ex__", "__getnewargs__", "__getnewargs_ex__")
_BUILTIN_DATA = (bool, int, float, complex, str, bytes, bytearray, tuple, list, dict, set, frozenset, slice, range)
_RECONSTRUCTOR_NAME = re.compile(r"^_.*(unpickle|reconstruct|restore|rebuild|_ctor$)|^_new_|^newObj$|^_frombuffer$")
_OTHER_RECONSTRUCTORS = {
    "numpy._core.multiarray": {"scalar"},
    "numpy.core.multiarray": {"scalar"},
    "re": {"_compile"},
    "pyarrow.lib": {
        *("py_buffer", "chunked_array", "schema", "field", "type_for_alias", "timestamp", "duration", "time32"),
        *("time64", "binary", "decimal128", "list_", "large_list", "struct", "map_", "dictionary", "scalar"),
    },
}
"""Functions that pickles use although their names do not say so."""
_RUNS_CODE = frozenset({"exec", "eval", "loads"})


def find_imported(label: str) -> object:
    """Resolve ``module:qualname`` without importing anything or running any code. Return ``MISSING`` on failure."""
    module, _, name = label.partition(":")
    target: object = sys.modules.get(module, MISSING)
    for part in name.split("."):
        target = getattr(target, "__dict__", {}).get(part, MISSING)
    return target


def is_class(value: object) -> TypeGuard[type]:
    return issubclass(type(value), type)


def is_data_class(cls: object) -> bool:
    """Return whether a pickle may name a class, by rule 1."""
    return is_class(cls) and _holds_only_data(cls) and find_imported(label_of(cls)) is cls


@resources.cached_per_class
def _holds_only_data(cls: type) -> bool:
    if cls.__module__ == "builtins":
        return cls in _BUILTIN_DATA or cls is object or issubclass(cls, BaseException)
    is_code = issubclass(cls, (type, functools.partial)) or cls.__module__ in ("ctypes", "operator")
    is_iterator = resources.defines(cls, "__next__") and cls is not io.BytesIO
    return not (is_code or is_iterator or resources.is_resource_class(cls))


def is_constant(value: object) -> bool:
    """Return whether a pickle may name a module's global that is neither a class nor a function, such as ``pd.NA``."""
    is_operator = type(value).__name__ == "ufunc"
    return is_operator or not (value is MISSING or callable(value) or resources.is_resource_class(type(value)))


def is_reconstructor(function: object) -> bool:
    """Return whether a pickle may name and call a function or a class method, by rule 3."""
    name = getattr(function, "__name__", None)
    if type(name) is not str or is_class(function) or not callable(function):
        return False
    owner = getattr(function, "__self__", None)
    if is_class(owner):
        return is_data_class(owner) and _RECONSTRUCTOR_NAME.search(name) is not None

    module = str(getattr(function, "__module__", ""))
    package = module.partition(".")[0]
    is_of_library = package not in sys.stdlib_module_names and package != "torch"
    has_name = name in _OTHER_RECONSTRUCTORS.get(module, ()) or (is_of_library and _RECONSTRUCTOR_NAME.search(name))
    return bool(has_name) and find_imported(label_of(function)) is function


def may_call(factory: object, arguments: Iterable[object]) -> bool:
    """Return whether a pickle may call a class or a function. No class that opens something can be passed to it."""
    if any(is_class(argument) and resources.is_closable(argument) for argument in arguments):
        return False
    if not isinstance(factory, type):
        return is_reconstructor(factory)
    if not is_data_class(factory) or resources.is_closable(factory):
        return False
    has_pickle_method = any(name in vars(base) for base in factory.__mro__[:-1] for name in _PICKLE_METHODS)
    is_known = factory in _BUILTIN_DATA or factory in copyreg.dispatch_table or issubclass(factory, enum.Enum)
    return has_pickle_method or is_known


@resources.cached_per_class
def runs_code_when_loaded(cls: type) -> bool:
    """Return whether ``__setstate__`` executes code from the state, which a resume refuses (see ``unpickling``)."""
    methods = {name: member for base in reversed(cls.__mro__) for name, member in vars(base).items()}
    used = ["__setstate__"]
    for name in used:  # the list grows during the iteration
        method = methods.get(name)
        if type(method) is types.FunctionType:
            used += [other for other in method.__code__.co_names if other not in used]
    return not _RUNS_CODE.isdisjoint(name for name in used if name not in methods)

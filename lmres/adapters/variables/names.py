"""Decides which objects are walked, and resolves the class and function names in a stored object graph.

A graph may come from a file or from another host, so restoring it imports no module. A graph can only reference the
user's functions, functions that compute with tensors, and functions of libraries whose objects the setup has created.
``data_classes`` has the rules for the objects that are pickled.
"""

import functools
import sys
import types
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import torch

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.runtime.call_stack import is_user_module, program_stack
from lmres.adapters.spi.hints import EXCLUDED_MODULES
from lmres.adapters.spi.side_effects import nested_code
from lmres.adapters.variables.frames import cell_contents
from lmres.system.classes import subclasses

_WALKED_STDLIB_MODULES = frozenset({"builtins", "collections", "types", "argparse", "dataclasses", "queue"})
_WALKED_TORCH_MODULES = (
    "torch.nn",
    "torch.optim",
    "torch.utils.data",
    "torch.amp",
    "torch.ao",
    "torch.distributions",
    "torch.distributed.algorithms.ddp_comm_hooks",
    "torch.distributed.algorithms.model_averaging",
)
_EXCLUDED_TORCH_MODULES = ("torch.nn.parallel", "torch.utils.data._utils", "torch.utils.data.datapipes")
LOGGING_PACKAGES = frozenset(
    {
        *("tqdm", "rich", "loguru", "structlog", "absl", "colorama", "click", "typer", "hydra", "psutil", "pynvml"),
        *("tensorboard", "tensorboardX", "wandb", "mlflow", "clearml", "comet_ml", "neptune", "aim", "swanlab"),
        *("trackio", "opentelemetry", "prometheus_client", "matplotlib"),
    }
)
_PICKLED_LIBRARIES = {
    *LOGGING_PACKAGES,
    *("lmres", "numpy", "scipy", "pandas", "pyarrow", "datasets", "h5py", "lmdb", "PIL", "cv2"),
    *("tokenizers", "tiktoken", "sentencepiece", "regex", "jinja2", "yaml", "triton", "sympy", "typing_extensions"),
    *("fsspec", "s3fs", "gcsfs", "adlfs", "boto3", "botocore", "s3transfer", "aiobotocore", "google", "azure"),
    *("requests", "urllib3", "httpx", "httpcore", "aiohttp", "grpc", "zmq", "redis", "sqlalchemy", "huggingface_hub"),
    *("filelock", "ray", "submitit", "pycocotools", "_pytest", "coverage"),
}
"""Packages whose objects are observed as a whole, like most of the standard library, because they have many parts.

The list only chooses the method. A change to such an object is found, and stored, like any other.
"""
_MATH_MODULES = ("torch.nn.functional", "torch.utils.data._utils.collate", "math")
_OPERATOR_PREFIX = "torch:_VariableFunctionsClass."
_PLAIN_TYPES = {f"builtins:{cls.__name__}": cls for cls in (int, float, bool, str, list, dict, set, tuple)}


@functools.cache
def is_walked(module: str) -> bool:
    """Return whether a walk reads the attributes of the instances of this module's classes one by one."""
    package = module.partition(".")[0]
    is_user_code = is_user_module(module)
    if package in _PICKLED_LIBRARIES:  # the program may have a package of the same name, such as ``datasets``
        return is_user_code and "__version__" not in getattr(sys.modules.get(package), "__dict__", {})
    if is_user_code and package not in EXCLUDED_MODULES:
        return True
    if package in sys.stdlib_module_names:
        return module in _WALKED_STDLIB_MODULES
    if package == "torch":
        return module.startswith(_WALKED_TORCH_MODULES) and not module.startswith(_EXCLUDED_TORCH_MODULES)
    return not is_excluded(module)


def is_excluded(module: str) -> bool:
    """Return whether an adapter takes care of the objects of this module."""
    parts = module.split(".")
    return not EXCLUDED_MODULES.isdisjoint(".".join(parts[:count]) for count in range(1, len(parts) + 1))


def label_of(named: object) -> str:
    """Return the label of a class or function, in the form ``module:qualname``."""
    return f"{getattr(named, '__module__', '')}:{getattr(named, '__qualname__', '')}"


def find(label: str) -> Any:
    """Resolve a label to a class or function in an imported, permitted module. Return ``MISSING`` on failure."""
    module, _, name = label.partition(":")
    if is_walked(module) or module in _MATH_MODULES:
        target = sys.modules.get(module, MISSING)
    else:
        target = MISSING
    for part in name.split("."):
        target = getattr(target, "__dict__", {}).get(part, MISSING)
    target = _unbound(target)
    if label_of(target) != label:
        return MISSING
    return target


def find_class(label: str) -> object:
    """Resolve a label like ``find``, but also find a class defined inside a function if the match is unambiguous."""
    cls = find(label)
    if cls is MISSING and is_walked(label.partition(":")[0]):
        return _search_class(label)
    return cls


@functools.cache
def _search_class(label: str) -> object:
    name = label.partition(":")[2]
    candidates = [cls for cls in subclasses(object) if cls.__qualname__ == name and label_of(cls) == label]
    # A function creates its local classes again on each call. These classes are interchangeable if they bind the same
    # values.
    if len(set(map(_bound_values, candidates))) == 1:
        return candidates[-1]
    return MISSING


def _bound_values(kind: type) -> tuple[object, ...]:
    """Return a key that is equal for classes with the same bases, code, closures and class attributes."""
    bound: list[object] = list(kind.__bases__)
    for name, member in vars(kind).items():
        if type(member) is property:
            function = member.fget
        else:
            function = _unbound(member)
        if type(function) is types.FunctionType:
            bound.append(function.__code__)
            bound.extend(function.__defaults__ or ())
            bound.extend(map(cell_contents, function.__closure__ or ()))
        elif not name.startswith(("__", "_abc_")):
            bound.append(member)
    return tuple(id(value) for value in bound if value is not kind)


clear_class_cache = _search_class.cache_clear


def _unbound(member: Any) -> Any:
    if type(member) in (staticmethod, classmethod):
        return member.__func__
    return member


def libraries_of(labels: Iterable[str]) -> frozenset[str]:
    """Return the top-level packages of the labels, excluding the standard library and torch."""
    return frozenset(map(_package, set(labels))) - sys.stdlib_module_names - {"torch"}


def _package(label: str) -> str:
    return label.partition(":")[0].partition(".")[0]


def _may_be_called(label: str, libraries: Collection[str]) -> bool:
    module = label.partition(":")[0]
    return is_user_module(module) or module in _MATH_MODULES or (_package(label) in libraries and is_walked(module))


def find_callable(label: str, libraries: Collection[str] = ()) -> object:
    """Resolve a label to a callable that a graph is allowed to restore, or return ``MISSING``.

    Args:
        label: The label of the function or class.
        libraries: The packages that are allowed in addition to user code, math functions and plain built-in types.
    """
    if label.startswith(_OPERATOR_PREFIX) and not label.endswith("from_file"):
        operator = vars(torch).get(label.removeprefix(_OPERATOR_PREFIX))
        return operator if label_of(operator) == label else MISSING
    if _may_be_called(label, libraries):
        return find(label)
    return _PLAIN_TYPES.get(label, MISSING)


def label_of_code(function: types.FunctionType) -> str:
    """Return a label that identifies a nested function's code and is not affected by ``functools.wraps``."""
    code = function.__code__
    label = f"{function.__globals__.get('__name__')}:{code.co_name}({','.join(code.co_freevars)})"
    if code.co_name == "<lambda>":  # lambdas all have the same name, so tell them apart by their contents
        numbers = [constant for constant in code.co_consts if type(constant) in (int, float)]
        label += f" {(code.co_varnames, code.co_names, numbers)}"
    return label


def new_closure(label: str, code_label: str, libraries: Collection[str]) -> object:
    """Recreate a nested function with empty closure cells.

    Args:
        label: The module and qualified name to give to the function.
        code_label: The result of ``label_of_code`` for the captured function.
        libraries: The allowed packages, as in ``find_callable``.

    Returns:
        The function, or ``MISSING`` unless its module is allowed and contains exactly one matching code object.
    """
    module = sys.modules.get(code_label.partition(":")[0])
    if module is None or not _may_be_called(code_label, libraries):
        return MISSING

    outer_codes = {frame.f_code for frame in program_stack(sys._getframe()) if frame.f_globals is vars(module)}
    outer_codes.update(function.__code__ for function in _functions(vars(module), module.__name__))
    inner_codes = {code for outer_code in outer_codes for code in nested_code(outer_code)}

    matches = []
    for code in inner_codes:
        empty_cells = tuple(types.CellType() for _ in code.co_freevars)
        candidate = types.FunctionType(code, vars(module), closure=empty_cells)
        if label_of_code(candidate) == code_label:
            matches.append(candidate)
    if len(matches) != 1:
        return MISSING

    closure = matches[0]
    closure.__module__, _, closure.__qualname__ = label.partition(":")
    return closure


def _functions(namespace: Mapping[str, object], module: str, depth: int = 2) -> Iterator[types.FunctionType]:
    for member in list(namespace.values()):
        function = _unbound(member)
        if type(function) is types.FunctionType and function.__globals__.get("__name__") == module:
            yield function
        elif depth and issubclass(type(member), type) and vars(member).get("__module__") == module:
            yield from _functions(vars(member), module, depth - 1)

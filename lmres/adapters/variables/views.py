"""Per-type rules for converting one object to a graph node, and for modifying or recreating the object.

A *viewer* returns a *view* of an object: a node whose attributes and items are still the live objects. ``walk``
replaces these with references to other nodes.
"""

import argparse
import array
import contextlib
import functools
import gc
import io
import itertools
import mmap
import os
import queue
import stat
import sys
import threading
import types
import weakref
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple

import torch
import xxhash
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler
from torch.utils.hooks import RemovableHandle

from lmres.adapters.capture import rng
from lmres.adapters.capture.nested import MISSING
from lmres.adapters.runtime.call_stack import is_user_file, is_user_module, module_of
from lmres.adapters.spi.hints import WALKED_ATTRIBUTES
from lmres.adapters.variables import (
    data_classes,
    frames,
    itertools_state,
    late_hooks,
    names,
    queues,
    resources,
    values,
)
from lmres.adapters.variables.bytecode import control_flow
from lmres.adapters.variables.names import is_walked, label_of
from lmres.adapters.variables.nodes import ATOMS, MEMBER_PREFIXES, SYNTHETIC_PREFIX, GraphNode, Kind
from lmres.adapters.variables.scopes import Scope
from lmres.system.warning_filters import ignore_warnings

Viewer = Callable[[Any], GraphNode]
EXHAUSTED = -1
"""The yield number of a generator that has finished."""
WEAK_REFERENCE = "weak reference"
ID = "id"
ARRAY = "numpy:ndarray"
HOOK_HANDLE = label_of(RemovableHandle)
SPARSE = "sparse tensor"
FINISHED_FUTURE = "finished future"
NAMED = "named"
"""The ``data`` of a function or class node, which marks the object as being looked up by name."""
CODE = f"{SYNTHETIC_PREFIX}code>"
"""The synthetic attribute that holds the code label from which a nested function is recreated."""
_DEFAULT_PREFIX = "default argument "
CONTAINERS = (OrderedDict, dict, list, deque, set)
HOOKS = (
    "_forward_pre_hooks",
    "_forward_hooks",
    "_backward_hooks",
    "_optimizer_step_pre_hooks",
    "_optimizer_step_post_hooks",
)
SPECIAL: dict[type, Viewer] = {}
"""Additional viewers, by base class."""
CHANNELS: weakref.WeakSet[object] = weakref.WeakSet()
"""The conditions on which another thread has been seen waiting. The queue of such a condition holds jobs."""
ITERATORS = {
    label_of(factory): factory
    for factory in (iter, reversed, enumerate, zip, map, filter, *vars(itertools).values())
    if getattr(factory, "__module__", "") in ("builtins", "itertools")
}
_MODULE_INTERNALS = frozenset(vars(torch.nn.Module())) - {"training"} | {"_compiled_call_impl"}
_SPARSE_LAYOUTS = (torch.sparse_coo, torch.sparse_csr, torch.sparse_csc, torch.sparse_bsr, torch.sparse_bsc)
_QUEUE_INTERNALS = ("mutex", "not_empty", "not_full", "all_tasks_done", "get", "put")
_OPTIMIZER_INTERNALS = ("state", "step", "_zero_grad_profile_name")
_CODE_TYPES = (types.FunctionType, types.BuiltinFunctionType, types.ModuleType, type)
_TRAINING_TYPES = (torch.nn.Module, torch.optim.Optimizer, torch.amp.GradScaler, queue.Queue, functools.partial)
_ACTIVE_TYPES = (Dataset, DataLoader, Sampler)
_PROGRESS_BAR_PACKAGES = ("tqdm", "rich")
ARCHIVE_LABELS = ("zipfile:ZipFile", "tarfile:TarFile")
_POINTER_BYTES = 8
_DIGEST_BYTES = 16
_STDERR_FD = 2
_viewers: dict[type, Viewer] = {}


def to_node(value: object) -> GraphNode:
    """Return the view of an object that is not an atom. ``TensorCollector`` adds the data of tensors and arrays."""
    cls = type(value)
    viewer = _viewers.get(cls)
    if viewer is None:
        viewer = _viewers.setdefault(cls, _choose_viewer(cls))
    return viewer(value)


def kind_of(value: object) -> Kind:
    """Return the kind of an object's view, without building the view of a plain object."""
    viewer = _viewers.get(type(value))
    if type(viewer) is functools.partial and viewer.func is _object_node:
        return Kind.OBJECT
    return to_node(value).kind


def is_record_class(cls: Any) -> bool:
    """Return whether the instances of a class consist only of their attributes, or are named tuples."""
    if not is_walked(str(cls.__module__)) or hasattr(cls, "__del__"):
        return False
    if issubclass(cls, tuple):
        return hasattr(cls, "_fields") and not cls.__dictoffset__
    viewer = _viewers.get(cls) or _viewers.setdefault(cls, _choose_viewer(cls))
    is_plain = type(viewer) is functools.partial and viewer.func is _object_node and _layout(cls).base is object
    # Other code looks for optimizers, schedulers, datasets and iterators among the objects that have a node.
    is_active = any(resources.defines(cls, name) for name in ("state_dict", "__next__", "__call__"))
    return is_plain and not is_active and not issubclass(cls, _ACTIVE_TYPES)


def has_opaque_type(value: object) -> bool:
    """Return whether a walk cannot read the attributes of such an object, as for most that are implemented in C."""
    cls = type(value)
    viewers = (_hidden_node, _unknown_node, _pickled_node)
    return cls not in ATOMS and (_viewers.get(cls) or _choose_viewer(cls)) in viewers


def is_code(value: object) -> bool:
    """Return whether an object is a function, a class or a module."""
    return issubclass(type(value), _CODE_TYPES)


def is_training_object(value: object) -> bool:
    """Return whether an object is captured by other means than its attributes alone, as a model is."""
    return issubclass(type(value), (*_TRAINING_TYPES, *WALKED_ATTRIBUTES, *SPECIAL))


def is_mapped(value: object) -> bool:
    """Return whether an object is an array that is backed by a memory-mapped file, and so is not process state."""
    numpy = sys.modules.get("numpy")
    if numpy is None or not issubclass(type(value), numpy.ndarray):
        return False
    while (inner := getattr(value, "base", None)) is not None:
        value = inner
    return isinstance(getattr(value, "obj", value), mmap.mmap)


def _partial_node(attributes: Sequence[str], instance: object) -> GraphNode:
    selected = {name: value for name, value in vars(instance).items() if name in attributes}
    return _node_with_attributes(label_of(type(instance)), selected)


def _choose_viewer(cls: Any) -> Viewer:
    label = label_of(cls)
    module = _defining_module(cls)
    numpy = sys.modules.get("numpy")
    viewer = _BY_TYPE.get(cls) or values.find_viewer(cls)
    if viewer is not None:
        return viewer
    if label == "torch.nested._internal.nested_tensor:NestedTensor":
        return _jagged_node
    for base, attributes in WALKED_ATTRIBUTES.items():
        if issubclass(cls, base):
            return functools.partial(_partial_node, attributes)
    for base, special in (*SPECIAL.items(), *_BY_BASE.items()):
        if issubclass(cls, base):
            return special

    if cls in (bytearray, array.array) or (numpy is not None and cls is numpy.ndarray):
        return lambda _: GraphNode(Kind.ARRAY, label)
    if issubclass(cls, (tuple, frozenset)):
        return lambda value: GraphNode(Kind.TUPLE, label, items=list(_container_base(cls).__iter__(value)))
    if issubclass(cls, torch.optim.Optimizer) or (is_walked(module) and _layout(cls).is_plain):
        return functools.partial(_object_node, label, _layout(cls).base, _layout(cls).slots)
    if any(label_of(base) in ARCHIVE_LABELS for base in cls.__mro__):
        return _archive_node
    if hasattr(cls, "__next__") and module != "unittest.mock":  # libraries use mocks for missing dependencies
        if module in ("builtins", "itertools", "collections", "_collections", "array"):
            return _iterator_node
        return _hidden_node
    if cls.__name__ == "SummaryWriter" and module.startswith(("torch.", "tensorboardX.")):
        return _tensorboard_node
    if module.partition(".")[0] == "tqdm" and hasattr(cls, "update"):  # a progress bar resumes its count
        return lambda bar: _node_with_attributes(
            label, {name: vars(bar)[name] for name in ("iterable", "n") if name in vars(bar)}
        )
    if cls is RemovableHandle or resources.defines(cls, "hexdigest"):
        return _unknown_node
    if names.is_excluded(module) or resources.is_resource_class(cls):
        return _inert_node
    return _stream_node if issubclass(cls, IterableDataset) else _pickled_node


def _defining_module(cls: type) -> str:
    """Return the name of the module that a class belongs to.

    A dynamically created class, such as a PyTorch Geometric batch, reports the module of its factory. For such a class,
    the module of its base class is used.
    """
    module = str(cls.__module__)
    is_dynamic = module in ("abc", "types") and getattr(sys.modules[module], cls.__name__, None) is not cls
    if is_dynamic and cls.__bases__[0] is not object:
        return _defining_module(cls.__bases__[0])
    return module


def _node_with_attributes(
    label: str, attributes: dict[str, object], kind: Kind = Kind.OBJECT, data: object = None
) -> GraphNode:
    """Build a node that has attributes but no items.

    Args:
        label: The node's label.
        attributes: The attribute values by name.
        kind: The node's kind.
        data: The kind-specific data.
    """
    return GraphNode(kind, label, list(attributes), list(attributes.values()), data=data)


def _inert_node(value: object) -> GraphNode:
    return GraphNode(Kind.INERT, label_of(type(value)))


def _tensorboard_node(writer: Any) -> GraphNode:
    """Return an inert node for a TensorBoard writer. Flush the writer like a file, unless that would upload data."""
    if "://" not in str(vars(writer).get("log_dir") or vars(writer).get("logdir")):
        with contextlib.suppress(OSError):  # the program will run into the same error
            writer.flush()
    return _inert_node(writer)


def _hidden_node(value: object) -> GraphNode:
    return GraphNode(Kind.HIDDEN, label_of(type(value)))


def _unknown_node(value: Any) -> GraphNode:
    """Build the node of an object that cannot be restored. A checksum shows its state, although it has no pickle."""
    cls = type(value)
    if cls is RemovableHandle:
        return GraphNode(Kind.UNKNOWN, label_of(cls))
    state = value.digest(_DIGEST_BYTES) if cls.__name__ == "HASHXOF" else value.digest()
    return GraphNode(Kind.UNKNOWN, label_of(cls), data=xxhash.xxh3_64_intdigest(state))


def _stream_node(value: object) -> GraphNode:
    """Build the view of a library's iterable dataset from its settings, tensors and random generators.

    The rest is its position, which running iterators share. That is restored with them, and checked by their batches.
    """
    attributes = instance_dict(value)
    stateful = [name for name, part in attributes.items() if type(part) not in ATOMS and _is_tensor_or_state(part)]
    return _node_with_attributes(label_of(type(value)), _public_attributes(attributes, *stateful))


def _is_tensor_or_state(value: object) -> bool:
    return issubclass(type(value), torch.Tensor) or rng.is_generator(value)


def _pickled_node(value: object) -> GraphNode:
    """Return the empty node of a library's object, unless it is a resource. ``library_objects`` fills it in."""
    return GraphNode(Kind.INERT if resources.owns_resource(value) else Kind.PICKLED, label_of(type(value)))


# -- objects and containers --------------------------------------------------------------------------------------------


def _container_base(cls: type) -> Any:
    return next((base for base in (*CONTAINERS, tuple, frozenset) if issubclass(cls, base)), object)


class _Layout(NamedTuple):
    """The memory layout of a class's instances.

    Attributes:
        is_plain: Whether all state is in attributes and items, with no additional native fields.
        base: The built-in container class that the class derives from, or ``object``.
        slots: The slot descriptors by name.
    """

    is_plain: bool
    base: Any
    slots: dict[str, types.MemberDescriptorType]


@functools.lru_cache(maxsize=4096)
def _layout(kind: type) -> _Layout:
    base = _container_base(kind)
    namespaces = [vars(cls) for cls in kind.__mro__ if "__slots__" in vars(cls) or cls is defaultdict]
    slots = {}
    declared: list[str] = []
    for namespace in namespaces:
        for name, member in namespace.items():
            if type(member) is types.MemberDescriptorType:
                slots[name] = member
        if type(namespace.get("__slots__")) in (list, tuple):
            declared.extend(namespace["__slots__"])

    # A slot that is declared twice takes memory twice.
    pointers = sum(max(1, declared.count(name)) for name in slots)
    if kind.__dictoffset__ > 0:
        pointers += 1
    if kind.__weakrefoffset__ > 0:
        pointers += 1

    has_parts = bool(base is not object or slots or kind.__dictoffset__)
    has_native_fields = kind.__basicsize__ > base.__basicsize__ + _POINTER_BYTES * pointers or kind.__itemsize__
    return _Layout(has_parts and not has_native_fields, base, slots)


def has_plain_layout(value: object) -> bool:
    """Return whether all of an object's state is in its attributes and items."""
    cls: Any = type(value)
    return _layout(cls).is_plain


def attributes_of(value: object) -> tuple[Any, ...]:
    """Return the attributes and items of an object with a plain layout."""
    cls: Any = type(value)
    _, base, slots = _layout(cls)
    node = _object_node("", base, slots, value)
    return node.names, node.values, node.keys, node.items


def instance_dict(value: Any) -> dict[str, Any]:
    if type(value) is threading.local:  # the attributes of the training thread
        return vars(value)
    if not type(value).__dictoffset__:
        return {}
    attributes: dict[str, Any] = object.__getattribute__(value, "__dict__")
    return attributes


def _object_node(label: str, base: Any, slots: dict[str, types.MemberDescriptorType], value: Any) -> GraphNode:
    """Build the view of an ordinary object or container, without running any of its code.

    Args:
        label: The label of the object's class.
        base: The built-in container class that the class derives from, or ``object``.
        slots: The class's slot descriptors by name.
        value: The object.
    """
    attributes = instance_dict(value)
    attributes = {} if attributes is value else attributes.copy()  # some dicts are their own ``__dict__``
    for name, slot in slots.items():
        try:  # noqa: SIM105 (this is hot)
            attributes[name] = slot.__get__(value)
        except AttributeError:
            pass
    if issubclass(type(value), torch.optim.Optimizer):
        attributes = _optimizer_attributes(type(value), attributes)

    node = _node_with_attributes(label, attributes)
    if issubclass(base, dict):
        node.keys = list(base.keys(value))
        node.items = list(base.values(value))
    elif base is not object:
        node.items = list(base.__iter__(value))
        if base is deque:
            node.data = value.maxlen
    return node


def _optimizer_attributes(cls: type, attributes: dict[str, Any]) -> dict[str, object]:
    """Select the attributes and hooks of an optimizer to walk. Its ``state`` is captured with the parameters."""
    hooks = _hooks_in(attributes)
    if _is_user_function(attributes.get("step")):
        hooks["step"] = attributes["step"]
    selected = {
        name: value
        for name, value in attributes.items()
        if name not in _OPTIMIZER_INTERNALS and not name.endswith("_hooks")
    }
    if not is_walked(cls.__module__):
        selected = _public_attributes(selected, "param_groups")
    return selected | hooks


def _public_attributes(attributes: dict[str, object], *more: str) -> dict[str, object]:
    """Select the public attributes whose values are atoms, plus the attributes named in ``more``."""
    return {
        name: value for name, value in attributes.items() if name in more or (name[0] != "_" and type(value) in ATOMS)
    }


@functools.lru_cache(maxsize=4096)
def _is_wrapper(cls: type) -> bool:
    """Return whether a module class is a wrapper whose internals are not walked, such as DDP.

    FSDP2 only adds a base class to the program's class, so in that case the base classes decide.
    """
    bases = cls.__mro__[1:] if hasattr(cls, "_get_fsdp_state") else (cls,)
    return not any(is_walked(str(base.__module__)) for base in bases)


def _module_node(value: torch.nn.Module) -> GraphNode:
    cls: Any = type(value)
    attributes = vars(value)
    if isinstance(value, torch.jit.ScriptModule):  # its members live in C++ and are restored in place
        return _node_with_attributes(
            label_of(cls), {f".{name}": member for name, member in value.state_dict(keep_vars=True).items()}
        )

    selected = {name: member for name, member in attributes.items() if name not in _MODULE_INTERNALS}
    if _is_wrapper(cls):
        selected = _public_attributes(selected)
    for hook, state in attributes.get("_comm_hooks", ()):  # DDP's reducer holds both, so restore them in place
        selected[f"{SYNTHETIC_PREFIX}communication hook>"] = hook
        selected[f"{SYNTHETIC_PREFIX}state of the communication hook>"] = state
    for prefix, table_name in MEMBER_PREFIXES.items():
        for name, member in attributes[table_name].items():
            selected[prefix + name] = member
    return _node_with_attributes(label_of(cls), selected | _hooks_in(attributes))


def _hooks_in(attributes: dict[str, Any]) -> dict[str, object]:
    """Return the user-defined hooks of a module or optimizer, named by position, and its late hooks."""
    by_name = {}
    for name in HOOKS:
        if attributes.get(name):
            for position, key in enumerate(_user_hook_ids(attributes[name])):
                by_name[f"{name} {position}"] = attributes[name][key]
    for name, (hooks, key) in late_hooks.find(attributes, _is_user_function).items():
        by_name[name] = hooks[key]
    return by_name


def _user_hook_ids(hooks: dict[int, object]) -> list[int]:
    return [key for key, hook in hooks.items() if _is_user_function(hook)]


def _is_user_function(function: object) -> bool:
    if type(function) is functools.partial:
        function = function.func
    code = getattr(function, "__code__", None)
    if code is not None:
        return is_user_file(code.co_filename)
    return is_user_module(str(type(function).__module__))


def set_attribute(owner: Any, name: str, value: object) -> None:
    """Set an attribute under the name that ``to_node`` uses, bypassing the object's code. ``MISSING`` deletes it."""
    cls: Any = type(owner)
    if cls is Scope:
        if value is not MISSING:
            owner.assign(name, value)
    elif issubclass(cls, type):
        if name.startswith("__"):  # special attributes are never captured
            return
        if value is MISSING:
            type.__delattr__(owner, name)
        else:
            type.__setattr__(owner, name, value)
    elif cls is types.FunctionType and name in owner.__code__.co_freevars:
        if value is not MISSING:
            cell = owner.__closure__[owner.__code__.co_freevars.index(name)]
            cell.cell_contents = value
    elif cls is types.FunctionType and name.startswith(_DEFAULT_PREFIX):
        if value is not MISSING:
            defaults = list(owner.__defaults__)
            defaults[int(name.removeprefix(_DEFAULT_PREFIX))] = value
            owner.__defaults__ = tuple(defaults)
    elif (slot := _layout(cls).slots.get(name)) is not None:
        if value is MISSING:
            slot.__delete__(owner)
        else:
            slot.__set__(owner, value)
    else:
        _set_in_dict(owner, name, value)


def _set_in_dict(owner: object, name: str, value: object) -> None:
    """Write an ordinary attribute, a member of a module, or a hook."""
    table: Any = instance_dict(owner)
    key: str | int = name
    if issubclass(type(owner), torch.nn.Module) and name[0] in MEMBER_PREFIXES:
        table = table[MEMBER_PREFIXES[name[0]]]
        key = name[1:]
    elif name.startswith(late_hooks.PREFIX):
        # Only replace an existing late hook. Registering it is left to its iteration, which may have other effects too.
        table, key = late_hooks.find(table, _is_user_function).get(name, ({}, name))
    elif name.startswith(HOOKS) and " " in name:
        table_name, number = name.split()
        position = int(number)
        table = table[table_name]
        hook_ids = _user_hook_ids(table)
        if position >= len(hook_ids) and value is not MISSING:
            key = RemovableHandle(table).id
        else:
            key = hook_ids[min(position, len(hook_ids) - 1)]

    if value is MISSING:
        table.pop(key, None)
    else:
        table[key] = value


def set_items(owner: Any, keys: Sequence[object] | None, items: Sequence[object]) -> None:
    """Replace the contents of a container, bypassing any methods that a subclass overrides."""
    base = _container_base(type(owner))
    base.clear(owner)
    if keys is not None:
        for key, item in zip(keys, items, strict=False):
            base.__setitem__(owner, key, item)
    elif base is set:
        base.update(owner, items)
    else:
        base.extend(owner, items)


def _class_of(node: GraphNode, template: object) -> object:
    """Return a node's class. The template's class is preferred, because a lookup by name may not find it."""
    if label_of(type(template)) == node.label:
        return type(template)
    return names.find_class(node.label)


def create_empty(node: GraphNode, template: object) -> object:
    """Create an empty instance of a node's class without calling its constructor.

    Args:
        node: The captured node.
        template: The live object at the same location, which helps to find the class.

    Returns:
        The instance, or ``MISSING`` if the class is unknown or cannot be instantiated safely.
    """
    if node.label == label_of(threading.local):
        return threading.local()
    cls = _class_of(node, template)
    if not isinstance(cls, type) or not is_walked(cls.__module__) or hasattr(cls, "__del__"):
        return MISSING
    is_plain, base, _ = _layout(cls)
    if not is_plain:
        return MISSING

    allocator = cls if cls is types.SimpleNamespace else base
    instance: Any = allocator.__new__(cls)
    if base is deque:
        deque.__init__(instance, (), node.data)
    if issubclass(cls, torch.nn.Module):
        vars(instance).update(vars(torch.nn.Module()))
    if issubclass(cls, queue.Queue):
        queue.Queue.__init__(instance)
    if issubclass(cls, torch.optim.Optimizer):
        torch.optim.Optimizer.__setstate__(instance, {"defaults": {}, "state": defaultdict(dict)})
    return instance


def create_from_items(node: GraphNode, items: Sequence[Any], template: object) -> object:
    """Recreate the object of a ``Kind.TUPLE`` node from its restored items, or return ``MISSING``."""
    if node.label in _FACTORIES:
        return _FACTORIES[node.label](*items)
    if node.label == _BUILTIN_METHOD:  # any other method could reach beyond its object, as that of a file does
        owner, method_name = items
        is_of_data = type(owner) in CONTAINERS and not method_name.startswith("_")
        if is_of_data or method_name in ("__next__", "__getitem__", "send", getattr(template, "__name__", "")):
            return getattr(owner, method_name)
        return MISSING
    cls = _class_of(node, template)
    if isinstance(cls, type) and issubclass(cls, (tuple, frozenset)) and is_walked(cls.__module__):
        return _container_base(cls).__new__(cls, items)

    cls = data_classes.find_imported(node.label)
    if isinstance(cls, type) and issubclass(cls, tuple) and data_classes.is_data_class(cls):  # a library's result
        is_written_in_c = resources.defines(cls, "n_sequence_fields")
        return cls(items) if is_written_in_c else tuple.__new__(cls, items)
    return MISSING


# -- code --------------------------------------------------------------------------------------------------------------


def _function_node(value: types.FunctionType) -> GraphNode:
    """Build the view of a function from its closure variables, stateful default arguments and attributes."""
    module = str(value.__globals__.get("__name__"))
    attributes = {}
    is_user_code = is_user_file(value.__code__.co_filename)
    is_nested = value.__closure__ or (is_user_code and value.__name__ == "<lambda>")
    if is_nested and (is_user_code or (is_walked(module) and module.partition(".")[0] != "torch")):
        cells = zip(value.__code__.co_freevars, map(frames.cell_contents, value.__closure__ or ()), strict=True)
        attributes = {name: bound for name, bound in cells if bound is not MISSING and name != "__class__"}
        if not (value.__defaults__ or value.__kwdefaults__ or "__class__" in value.__code__.co_freevars):
            attributes[CODE] = names.label_of_code(value)

    if "<" in value.__qualname__ and is_walked(module):  # an inner function may bind values as defaults
        for position, bound in enumerate(value.__defaults__ or ()):
            if issubclass(type(bound), (torch.Tensor, float)):
                attributes[f"{_DEFAULT_PREFIX}{position}"] = bound

    if is_user_code:
        attributes |= vars(value)
        defaults = enumerate(value.__defaults__ or ())
        attributes |= {f"<default {position}>": bound for position, bound in defaults if type(bound) in CONTAINERS}
    elif "__wrapped__" in vars(value):
        attributes["__wrapped__"] = vars(value)["__wrapped__"]
    return _node_with_attributes(label_of(value), attributes, data=NAMED)


def _class_node(value: type) -> GraphNode:
    attributes = {}
    if is_user_module(str(value.__module__)) and not hasattr(value, "__members__"):
        for name, member in vars(value).items():
            if not name.startswith("__") and not hasattr(type(member), "__get__"):
                attributes[name] = member
    return _node_with_attributes(label_of(value), attributes, data=NAMED)


def _builtin_node(value: Any) -> GraphNode:
    owner = value.__self__
    if owner is None or isinstance(owner, _CODE_TYPES):
        return _node_with_attributes(label_of(value), {}, data=NAMED)
    return GraphNode(Kind.TUPLE, _BUILTIN_METHOD, items=[owner, value.__name__])


def _frame_node(kind: Kind, label: str, scope: Scope) -> GraphNode:
    """Build the view of a scope or generator from its live variables and the iterators of its running loops."""
    variables = scope.variables()
    frame = scope.frame
    if scope.names is not None:  # most globals are definitions and imports
        variables = {name: value for name, value in variables.items() if _may_hold_state(name, value)}
    if frame is None:
        return _node_with_attributes(label, variables, kind)

    code = frame.f_code
    flow = control_flow(code)
    offset = frames.offset(frame)
    assigned, unread = flow.assigned_and_dead(offset)
    if kind is Kind.GENERATOR:
        arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    else:
        arguments = ()
    dead = {
        name
        for name in unread
        if name not in arguments and not isinstance(variables.get(name), (str, int, os.PathLike))
    }
    live_variables = {name: value for name, value in variables.items() if name not in dead}

    node = _node_with_attributes(label, live_variables, kind, sorted(assigned))
    if scope.is_of_setup:
        node.data = []
    elif frames.has_known_layout():
        node.items = [frames.read_stack(frame, slot) for slot in flow.iterator_slots(offset)]
    return node


def _may_hold_state(name: str, value: Any) -> bool:
    """Return whether a global variable must be walked. Plain function definitions and imports are skipped."""
    cls = type(value)
    if not issubclass(cls, _CODE_TYPES):
        return True
    if cls is types.FunctionType and is_user_file(value.__code__.co_filename):
        return bool(value.__closure__ or value.__defaults__ or vars(value) or value.__name__ != name)
    if issubclass(cls, types.ModuleType):
        return False
    return is_user_module(str(value.__module__)) or value.__name__ != name or hasattr(value, "__wrapped__")


def _generator_node(value: Any) -> GraphNode:
    frame = value.gi_frame
    name = getattr(value.gi_code, "co_qualname", value.gi_code.co_name)
    if value.gi_running:  # its frame is one of the scopes
        return _inert_node(value)
    if frame is None:
        return GraphNode(Kind.GENERATOR, "", data=EXHAUSTED)
    module = module_of(frame)
    is_inspectable = is_walked(module) or module.partition(".")[0] in (
        *_PROGRESS_BAR_PACKAGES,
        "torch",
        "_collections_abc",
    )
    if module == "contextlib" or not frames.has_known_layout() or not (is_inspectable or module == "collections.abc"):
        return GraphNode(Kind.HIDDEN, f"{module}:{name}")
    node = _frame_node(Kind.GENERATOR, f"{module}:{name}", Scope(frame))
    node.data = yield_number(value)
    return node


def yield_number(generator: Any) -> int:
    """Return the number of the ``yield`` at which a generator is suspended, 0 if not started, or ``EXHAUSTED``."""
    frame = generator.gi_frame
    if frame is None:
        return EXHAUSTED
    has_started = getattr(generator, "gi_suspended", frame.f_lasti >= 0)
    if not has_started:
        return 0
    return control_flow(frame.f_code).yield_number(frame.f_lasti)


def _iterator_node(value: Any) -> GraphNode:
    try:
        with ignore_warnings(DeprecationWarning):  # raised by itertools in Python 3.12 and 3.13
            factory, arguments, *optional_state = itertools_state.reduce(value)
    except TypeError:
        return _hidden_node(value)

    state = optional_state[0] if optional_state else None
    if factory is iter and len(arguments) == 1 and type(arguments[0]) is range and state is not None:
        arguments = (arguments[0][state:],)  # normalize to the form that newer Python versions use
        state = None

    source = None
    if factory is iter and len(arguments) == 2:
        function, _sentinel = arguments
        source = getattr(function, "__self__", None)
    if label_of(factory) not in ITERATORS or (
        source is not None and to_node(source).kind in (Kind.INERT, Kind.UNKNOWN, Kind.PICKLED)
    ):
        return _hidden_node(value)
    if factory is iter and state == 0:  # a dict iterator is restored as a list iterator, and must compare equal
        state = None
    return GraphNode(Kind.ITERATOR, label_of(factory), ["state"], [state], items=list(arguments))


# -- files and others --------------------------------------------------------------------------------------------------


def _file_node(file: Any) -> GraphNode:
    """Build the node of an open file. The file is flushed, so that it contains the output of all captured steps."""
    try:
        if file.closed or file.fileno() <= _STDERR_FD or not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            return _inert_node(file)
        try:
            position = file.tell()
        except OSError:
            position = frames.next_line_offset(file)
        else:
            file.flush()
        size = os.fstat(file.fileno()).st_size
        if "w" in file.mode and "+" not in file.mode and position != size:
            # Do not truncate on restore. The data after the position is not from lost steps: another rank wrote it, or
            # the program has moved the position.
            position = 0
        path = file.name if isinstance(file.name, str) else ""
        data = [path, file.mode, getattr(file, "encoding", None), position, size]
    except (OSError, ValueError, AttributeError):  # not a file on disk, or the program will run into the same error
        return _inert_node(file)
    if position is None:
        return _hidden_node(file)
    return GraphNode(Kind.FILE, "file", data=data)


def archive_members(archive: object) -> list[object] | None:
    """Return the live list of members of a zip or tar archive, or None unless it is open for writing."""
    fields = vars(archive)
    is_open = fields.get("fp") is not None or fields.get("closed") is False
    members: list[object] | None = fields.get("filelist", fields.get("members"))
    return members if is_open and fields.get("mode", "r") != "r" else None


def _archive_node(archive: object) -> GraphNode:
    """Build an inert node with the number of members written. Flush them, so that a resume can copy them."""
    members = archive_members(archive)
    if members is None:
        return _inert_node(archive)
    file = vars(archive).get("fp") or vars(archive).get("fileobj")
    with contextlib.suppress(AttributeError, OSError, ValueError):  # the resume reports what the file lacks
        file.flush()  # type: ignore[union-attr]
    return GraphNode(Kind.INERT, label_of(type(archive)), data=len(members))


def count_waiters(condition: object) -> int:
    """Return how many threads are waiting on a ``threading.Condition``."""
    return len(vars(condition)["_waiters"])


def _queue_node(value: queue.Queue[object]) -> GraphNode:
    """Build the node of a queue. Between threads, it is opaque if it appears to hold batches, and inert otherwise."""
    if not queues.is_channel(value):
        attributes = {name: member for name, member in vars(value).items() if name not in _QUEUE_INTERNALS}
        return _node_with_attributes(label_of(type(value)), attributes)
    head = list(value.queue)[:1]
    if head and isinstance(head[0], (torch.Tensor, tuple, list, dict)) and value.not_empty not in CHANNELS:
        return _hidden_node(value)
    return _inert_node(value)


def _dict_node(value: dict[object, object]) -> GraphNode:
    """Build the view of a plain dict. A module's namespace, such as a function's globals, is inert like the module."""
    name = value.get("__name__")
    if type(name) is str and getattr(sys.modules.get(name), "__dict__", None) is value:
        return _inert_node(value)
    return GraphNode(Kind.OBJECT, "builtins:dict", (), (), list(value), list(value.values()))


def _dict_view_node(view: object) -> GraphNode:
    """Build the node of a dict view. Its only referent is the dict, which the program may not hold anywhere else."""
    return GraphNode(Kind.TUPLE, type(view).__name__, items=gc.get_referents(view))


def _jagged_node(value: Any) -> GraphNode:
    """Build the node of a jagged nested tensor, such as a batch of packed sequences, from its plain parts."""
    return GraphNode(Kind.TUPLE, _JAGGED, items=[value._values, value._offsets, value._lengths, value._ragged_idx])


def _jagged_tensor(values: torch.Tensor, offsets: torch.Tensor, lengths: torch.Tensor | None, dim: int) -> object:
    return torch.nested.nested_tensor_from_jagged(values, offsets, lengths, jagged_dim=dim)


def sparse_parts(tensor: torch.Tensor) -> list[object] | None:
    """Return the items from which a sparse tensor is rebuilt, or None for any other tensor."""
    if type(tensor) is not torch.Tensor or tensor.layout not in _SPARSE_LAYOUTS or tensor.requires_grad:
        return None
    _, (_, parts) = tensor.__reduce_ex__(2)
    return [_SPARSE_LAYOUTS.index(tensor.layout), *parts]


def _sparse_tensor(layout_number: int, *parts: Any) -> object:
    layout = _SPARSE_LAYOUTS[layout_number]
    if layout is not torch.sparse_coo:
        return torch.sparse_compressed_tensor(*parts, layout=layout, check_invariants=True)
    indices, entries, size, is_coalesced = parts
    return torch.sparse_coo_tensor(indices, entries, size, check_invariants=True, is_coalesced=is_coalesced)


def _future_node(value: Future[object]) -> GraphNode:
    has_result = value.done() and not value.cancelled() and value.exception() is None
    if has_result:
        return GraphNode(Kind.TUPLE, FINISHED_FUTURE, items=[value.result()])
    return _inert_node(value)


def _finished_future(result: object = None) -> Future[object]:
    future: Future[object] = Future()
    future.set_result(result)
    return future


def _weak_reference(target: object = None) -> object:
    if target is None:
        return weakref.ref(set())  # a dead reference: the set is freed at once
    return weakref.ref(target)


_BUILTIN_METHOD = "method in C"
_JAGGED = "jagged tensor"
_FACTORIES: dict[str, Callable[..., object]] = {
    "dict_keys": dict.keys,
    "dict_values": dict.values,
    "dict_items": dict.items,
    "method": types.MethodType,
    "partial": lambda function, args, keywords: functools.partial(function, *args[:], **dict.copy(keywords)),
    WEAK_REFERENCE: _weak_reference,
    "slice": slice,
    ID: id,
    _JAGGED: _jagged_tensor,
    SPARSE: _sparse_tensor,
    FINISHED_FUTURE: _finished_future,
}
_BY_TYPE: dict[type, Viewer] = {
    list: lambda value: GraphNode(Kind.OBJECT, "builtins:list", (), (), None, value.copy()),
    dict: _dict_node,
    Scope: lambda scope: _frame_node(Kind.SCOPE, "", scope),
    slice: lambda value: GraphNode(Kind.TUPLE, "slice", items=[value.start, value.stop, value.step]),
    functools.partial: lambda value: GraphNode(Kind.TUPLE, "partial", items=[value.func, value.args, value.keywords]),
    weakref.ref: lambda value: GraphNode(Kind.TUPLE, WEAK_REFERENCE, items=[value()]),
    types.MethodType: lambda value: GraphNode(Kind.TUPLE, "method", items=[value.__func__, value.__self__]),
    **dict.fromkeys((types.BuiltinFunctionType, types.MethodWrapperType), _builtin_node),
    **dict.fromkeys((type({}.keys()), type({}.values()), type({}.items())), _dict_view_node),
    types.FunctionType: _function_node,
    types.GeneratorType: _generator_node,
    **dict.fromkeys((io.TextIOWrapper, io.BufferedReader, io.BufferedWriter, io.BufferedRandom, io.FileIO), _file_node),
    **dict.fromkeys((*weakref.ProxyTypes, types.ModuleType), _inert_node),
    io.BytesIO: _pickled_node,
    threading.local: lambda value: _node_with_attributes(label_of(threading.local), vars(value).copy()),
}
_BY_BASE: dict[type, Viewer] = {
    torch.Tensor: lambda _: GraphNode(Kind.TENSOR, "tensor"),
    torch.nn.Module: _module_node,
    torch.amp.GradScaler: lambda value: GraphNode(Kind.OBJECT, label_of(type(value))),
    type: _class_node,
    queue.Queue: _queue_node,
    Future: _future_node,
    **dict.fromkeys((types.ModuleType, argparse.ArgumentParser), _inert_node),
}

"""Unpickle a state from another replica without running code that the data chooses.

A pickle refers to classes and functions (*globals*) by name, and calls them. Each global is handled in one of three
ways:

- An **allowed global** is listed in ``_ALLOWED_GLOBALS``, or registered with ``torch.serialization.add_safe_globals``.
  It works as in any pickle.
- A **plain class** is a dataclass, a NamedTuple, an enum, or any class whose instances consist only of their
  attributes. Its module must already be imported. The instance is allocated and its attributes are set, without running
  any of its methods.
- Anything else is rejected.

Two rules prevent the data from chaining harmless pieces into a call. First, a global that is not allowed never becomes
a value; a ``_BlockedGlobal`` placeholder represents it. Second, instances of plain classes are never passed to code of
torch, NumPy or Python.

The implementation extends the pure-Python unpickler, because only that one allows overriding individual opcodes.
"""

import collections
import contextlib
import copyreg
import dataclasses
import enum
import gc
import importlib
import io
import pickle
import sys
import types
from collections.abc import Sequence
from typing import Any, ClassVar

import torch

from lmres.errors import ProgramError

_MULTIARRAY_NAMES = "_reconstruct scalar"
_ALLOWED_GLOBALS = {
    "builtins": "bool bytearray bytes complex dict float frozenset int list object range set slice str tuple Ellipsis",
    "array": "array _array_reconstructor",
    "collections": "Counter OrderedDict defaultdict deque",
    "datetime": "date datetime time timedelta timezone",
    "decimal": "Decimal",
    "fractions": "Fraction",
    "pathlib": "Path PosixPath PurePosixPath",
    "random": "Random",
    "uuid": "UUID",
    "numpy": "dtype bool_ int8 int16 int32 int64 uint8 uint16 uint32 uint64 float16 float32 float64",
    "numpy.core.multiarray": _MULTIARRAY_NAMES,
    "numpy._core.multiarray": _MULTIARRAY_NAMES,
    "numpy.core.numeric": "_frombuffer",
    "numpy._core.numeric": "_frombuffer",
    "numpy.random": "MT19937 PCG64 PCG64DXSM Philox SFC64 SeedSequence",
    "numpy.random._pickle": "__bit_generator_ctor __generator_ctor __randomstate_ctor",
    "numpy.random.bit_generator": "__pyx_unpickle_SeedSequence",
    "torch": "Generator Size Tensor device",
    "torch.nn": "Parameter",
    "torch.serialization": "_get_layout",
    "torch._tensor": "_rebuild_from_type_v2",
    "torch._utils": "_rebuild_meta_tensor_no_storage _rebuild_parameter _rebuild_parameter_with_state _rebuild_qtensor"
    " _rebuild_sparse_tensor _rebuild_tensor_v2 _rebuild_tensor_v3 _rebuild_wrapper_subclass",
}
_IMPORTABLE_MODULES = (*_ALLOWED_GLOBALS, "torch.distributed.tensor")
"""Modules that are imported on demand. Importing the last one registers ``DTensor`` and its parts as safe globals."""
_CONSTANT_TYPES = (torch.dtype, torch.layout, torch.memory_format, torch.qscheme)
_IMMUTABLE_BASES = (tuple, frozenset, int, float, str, bytes)
_PLAIN_BASES = (*_IMMUTABLE_BASES, collections.OrderedDict, dict, list, types.SimpleNamespace, object)
"""The built-in types from which a plain class may inherit its memory layout."""
_NO_ARG_REDUCERS: tuple[Any, ...] = (collections.OrderedDict.__reduce__, types.SimpleNamespace.__reduce__)
"""``__reduce__`` methods that pickle an object as a call of its class without arguments, followed by its contents."""
_CODE_TYPES = (type, types.ModuleType, types.FunctionType, types.BuiltinFunctionType)
_DATACLASS_SETSTATE = getattr(dataclasses, "_dataclass_setstate", None)
"""The ``__setstate__`` of frozen dataclasses with slots. Their state is the list of their fields."""


class NotLoadable(ProgramError):
    """A state from another replica contains an object that cannot be unpickled without running code.

    Allow its class with ``torch.serialization.add_safe_globals``, or remove the object from the state.
    """


def loads(data: bytes, tensors: Sequence[torch.Tensor] = ()) -> Any:
    """Unpickle ``data`` with restrictions, resolving persistent ids as indices into ``tensors``. Raises NotLoadable."""
    return _RestrictedUnpickler(data, tensors).load_checked()


def _not_loadable(name: str, reason: str) -> NotLoadable:
    short_name = name.rsplit(".", maxsplit=1)[-1]
    return NotLoadable(
        f"refusing to unpickle {name} in the state from another replica: {reason}. Use tensors and plain values"
        f" instead, or allow it in the program with torch.serialization.add_safe_globals([{short_name}])"
    )


def _qualified_name(obj: Any) -> str:
    if type(obj) is _BlockedGlobal:
        return obj.qualified_name
    named = obj if isinstance(obj, _CODE_TYPES) else type(obj)
    module = getattr(named, "__module__", "")
    qualname = getattr(named, "__qualname__", named.__name__)
    return f"{module}.{qualname}"


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class _BlockedGlobal:
    """A placeholder on the unpickler's stack for ``target``, a class or function that is not allowed."""

    qualified_name: str
    target: Any


class _Memo(dict[int, Any]):
    """The unpickler's memo, extended to count the ``_BlockedGlobal`` placeholders pushed onto the stack.

    A placeholder that no opcode consumes is used as a value in the data, and must be rejected.
    """

    def __init__(self) -> None:
        super().__init__()
        self.unconsumed: collections.Counter[_BlockedGlobal] = collections.Counter()

    def __getitem__(self, index: int) -> Any:
        value = super().__getitem__(index)
        if type(value) is _BlockedGlobal:
            self.unconsumed[value] += 1
        return value

    def consume(self, name: _BlockedGlobal) -> Any:
        """Mark one occurrence of a placeholder as consumed, and return the global that it represents."""
        self.unconsumed[name] -= 1
        return name.target


class _RestrictedUnpickler(pickle._Unpickler):
    """An unpickler that calls only allowed globals, and builds instances of plain classes without their methods."""

    dispatch: ClassVar[dict[int, Any]] = dict(pickle._Unpickler.dispatch)
    stack: list[Any]
    pop_mark: Any

    def __init__(self, data: bytes, tensors: Sequence[torch.Tensor]) -> None:
        super().__init__(io.BytesIO(data))
        self.memo = _Memo()
        self._tensors = tensors
        self._user_allowed_ids = {id(obj) for obj in _safe_globals() if not _qualified_name(obj).startswith("torch.")}
        self._allowed_ids: set[int] = set()
        # The objects that this pickle created, by id. BUILD may modify only these, never existing objects of the
        # process.
        self._created: dict[int, Any] = {}
        self._plain_ids: set[int] = set()

    def load_checked(self) -> Any:
        """Load the object, and raise NotLoadable if it contains a blocked global as a value."""
        loaded = self.load()
        for name, count in self.memo.unconsumed.items():
            if count > 0:
                raise _not_loadable(name.qualified_name, "the program would call this class or function")
        return loaded

    def persistent_load(self, index: Any) -> torch.Tensor:
        if type(index) is not int:
            raise pickle.UnpicklingError("malformed state from another replica: a tensor index is not an integer")
        return self._tensors[index]

    def find_class(self, module: str, name: str) -> Any:
        """Resolve a global, or return a ``_BlockedGlobal`` placeholder if it is not allowed."""
        if (module, name) == ("torch.storage", "_load_from_bytes"):
            resolved: Any = _load_storage
        else:
            resolved = _resolve_global(module, name)
            if isinstance(resolved, _CONSTANT_TYPES):
                return resolved
            if not _is_allowed(resolved):
                placeholder = _BlockedGlobal(f"{module}.{name}", resolved)
                self.memo.unconsumed[placeholder] += 1
                return placeholder
        self._allowed_ids.add(id(resolved))
        return resolved

    # -- calls ---------------------------------------------------------------------------------------------------------

    def load_reduce(self) -> None:
        args = self._pop_arguments()
        function = self.stack.pop()
        if type(function) is _BlockedGlobal:
            self.stack.append(self._emulate_reduce(function, args))
            return

        if function is torch._tensor._rebuild_from_type_v2:  # this function calls its first argument
            rebuild = args[0]
            self._check_call(rebuild, args)
            if rebuild is function or not isinstance(rebuild, types.FunctionType):
                raise _not_loadable(_qualified_name(rebuild), "it does not rebuild a tensor")
        elif (
            _is_numpy(function, "_reconstruct")
            and type(args[0]) is _BlockedGlobal
            and _is_numpy(args[0].target, "ndarray")
        ):
            # ``ndarray`` is allowed only here, never as a value: calling it with a buffer could forge pointers.
            args = (
                self.memo.consume(args[0]),
                *args[1:],
            )
        elif _is_numpy(function, "dtype"):
            # Request a copy, or setting its state would change the shared dtype for the whole process.
            args = (args[0], False, True)

        self._check_call(function, args)
        self._push(function(*args))

    def load_newobj(self) -> None:
        self._new_object(self._pop_arguments(), {})

    def load_newobj_ex(self) -> None:
        kwargs = self.stack.pop()
        self._check_arguments(kwargs)
        self._new_object(self._pop_arguments(), dict(kwargs))

    def _new_object(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        cls = self.stack.pop()
        if type(cls) is _BlockedGlobal:
            self.stack.append(self._allocate(cls, args, has_keywords=bool(kwargs)))
        else:
            self._check_call(cls, args)
            if _is_numpy(cls, "dtype"):
                raise pickle.UnpicklingError("malformed state from another replica: unexpected NumPy dtype encoding")
            self._push(cls.__new__(cls, *args, **kwargs))

    def _pop_arguments(self) -> tuple[Any, ...]:
        args = self.stack.pop()
        if type(args) is not tuple:
            raise pickle.UnpicklingError("malformed state from another replica: call arguments are not a tuple")
        return args

    def _push(self, instance: Any) -> None:
        """Push the result of a call onto the stack, and allow BUILD on it unless it is code or an enum member."""
        if not isinstance(instance, (*_CODE_TYPES, enum.Enum)):
            self._created[id(instance)] = instance
        self.stack.append(instance)

    def _check_call(self, function: Any, args: tuple[Any, ...]) -> None:
        """Raise NotLoadable unless ``function`` is allowed and may be called with ``args``."""
        if id(function) not in self._allowed_ids:
            raise _not_loadable(_qualified_name(function), "it would be called")
        for arg in args:
            if type(arg) is _BlockedGlobal:
                raise _not_loadable(arg.qualified_name, f"{_qualified_name(function)} would use it")
        if function is collections.Counter and [type(arg) for arg in args] == [dict]:
            return  # ``Counter`` only copies the items
        if id(function) not in self._user_allowed_ids:
            self._check_arguments(args)

    def _check_arguments(self, args: Any) -> None:
        """Reject instances of plain classes at any depth of ``args``, because the callee might call their methods."""
        pending = [args]
        seen = set()
        while pending and self._plain_ids:
            value = pending.pop()
            if id(value) in self._plain_ids and not _is_dtensor_spec_type(type(value)):
                raise _not_loadable(_qualified_name(value), "it is inside an object that would call its methods")
            if id(value) not in seen and not issubclass(type(value), _CODE_TYPES):
                seen.add(id(value))
                pending += gc.get_referents(value)

    # -- plain classes -------------------------------------------------------------------------------------------------

    def _emulate_reduce(self, name: _BlockedGlobal, args: tuple[Any, ...]) -> Any:
        """Produce the result of calling a blocked global, without calling it.

        This works for enum members and for allocations of plain classes. Any other call raises NotLoadable.
        """
        target = name.target
        first_arg = args[0] if args else None
        if (
            target is getattr
            and len(args) == 2
            and type(first_arg) is _BlockedGlobal
            and isinstance(first_arg.target, enum.EnumMeta)
        ):
            member_name = args[1]
            self.memo.consume(name)
            self._check_arguments(member_name)
            return self.memo.consume(first_arg).__members__[member_name]
        if isinstance(target, enum.EnumMeta) and len(args) == 1:
            self._check_arguments(first_arg)
            return _enum_member(self.memo.consume(name), first_arg)
        if target is getattr(copyreg, "__newobj__") and type(first_arg) is _BlockedGlobal:  # noqa: B009
            self.memo.consume(name)
            return self._allocate(first_arg, args[1:])
        if isinstance(target, type) and not args and target.__reduce__ in _NO_ARG_REDUCERS:
            return self._allocate(name, ())
        raise _not_loadable(name.qualified_name, "it would be called")

    def _allocate(self, name: _BlockedGlobal, args: tuple[Any, ...], *, has_keywords: bool = False) -> Any:
        """Allocate an instance of a plain class with the ``__new__`` of its built-in base. Raises NotLoadable."""
        cls = self.memo.consume(name)
        if not isinstance(cls, type) or cls is _BlockedGlobal:
            raise _not_loadable(name.qualified_name, "it is not a plain class")
        method = _find_implicit_method(cls)
        if method:
            raise _not_loadable(name.qualified_name, f"its {method} would run")

        base: Any = _builtin_base(cls)
        is_namedtuple = base is tuple and hasattr(cls, "_fields")
        if is_namedtuple:
            args = (args,)
        expected_types = [base] if base in _IMMUTABLE_BASES else []
        if not has_keywords and [type(arg) for arg in args] == expected_types:
            with contextlib.suppress(TypeError):  # a class that is written in C needs its own ``__new__``
                instance = base.__new__(cls, *args)
                self._created[id(instance)] = instance
                self._plain_ids.add(id(instance))
                return instance
        raise _not_loadable(name.qualified_name, "its __new__ would run")

    # -- object state and container items ------------------------------------------------------------------------------

    def load_build(self) -> None:
        state = self.stack.pop()
        instance = self.stack[-1]
        cls = type(instance)
        if id(instance) not in self._created:
            raise _not_loadable(_qualified_name(instance), "it would be changed")

        setstate = getattr(cls, "__setstate__", None)
        if setstate is None:
            _set_attributes(instance, state)
        elif setstate is _DATACLASS_SETSTATE and type(state) is list:
            field_names = (field.name for field in dataclasses.fields(cls))
            _set_attributes(instance, dict(zip(field_names, state, strict=True)))
        elif id(instance) in self._plain_ids:
            raise _not_loadable(_qualified_name(instance), "its __setstate__ would run")
        elif not _is_object_dtype(instance, state):
            if id(cls) not in self._user_allowed_ids:
                self._check_arguments(state)
            setstate(instance, state)

    def load_append(self) -> None:
        self._extend([self.stack.pop()])

    def load_appends(self) -> None:
        self._extend(self.pop_mark())

    def load_setitem(self) -> None:
        value = self.stack.pop()
        key = self.stack.pop()
        self._update([key, value])

    def load_setitems(self) -> None:
        self._update(self.pop_mark())

    def load_additems(self) -> None:
        items = self.pop_mark()
        set.update(self.stack[-1], items)

    def _extend(self, items: list[Any]) -> None:
        self._container_class(list, collections.deque).extend(self.stack[-1], items)

    def _update(self, items: list[Any]) -> None:
        cls = self._container_class(dict)
        for key, value in zip(items[::2], items[1::2], strict=True):
            cls.__setitem__(self.stack[-1], key, value)

    def _container_class(self, *allowed_types: type) -> Any:
        """Return the class whose methods fill the object on top of the stack."""
        container = self.stack[-1]
        if id(type(container)) not in self._user_allowed_ids and not issubclass(type(container), allowed_types):
            raise _not_loadable(_qualified_name(container), "its methods would run to fill it")
        if id(container) in self._plain_ids:
            return _builtin_base(type(container))
        return type(container)

    def _reject_opcode(self) -> None:
        raise pickle.UnpicklingError("malformed state from another replica: a pickle opcode that lmres never sends")


for _opname in ("REDUCE", "NEWOBJ", "NEWOBJ_EX", "BUILD", "APPEND", "APPENDS", "SETITEM", "SETITEMS", "ADDITEMS"):
    _RestrictedUnpickler.dispatch[ord(getattr(pickle, _opname))] = getattr(
        _RestrictedUnpickler, f"load_{_opname.lower()}"
    )
for _opname in ("INST", "OBJ", "EXT1", "EXT2", "EXT4", "READONLY_BUFFER"):
    _RestrictedUnpickler.dispatch[ord(getattr(pickle, _opname))] = _RestrictedUnpickler._reject_opcode


def _resolve_global(module: str, name: str) -> Any:
    """Look up a global by module and name, bypassing any ``__getattr__``, which might import a module."""
    for importable in _IMPORTABLE_MODULES:
        if module not in sys.modules and f"{module}.".startswith(f"{importable}."):
            importlib.import_module(importable)

    resolved: Any = sys.modules.get(module)
    for part in name.removeprefix("torch.").split("."):
        if not isinstance(resolved, type | types.ModuleType) or part not in vars(resolved):
            raise _not_loadable(f"{module}.{name}", "this process has not imported or defined it yet")
        resolved = vars(resolved)[part]
    return resolved


def _is_allowed(obj: Any) -> bool:
    for module, names in _ALLOWED_GLOBALS.items():
        if module not in sys.modules:
            continue
        namespace = vars(sys.modules[module])
        for name in names.split():
            if name in namespace and namespace[name] is obj:
                return True
    return any(obj is safe_global for safe_global in _safe_globals())


def _safe_globals() -> list[Any]:
    # An entry is an object, or a pair of an object and its name.
    return [entry[0] if isinstance(entry, tuple) else entry for entry in torch.serialization.get_safe_globals()]


def _is_numpy(obj: Any, name: str) -> bool:
    """Return whether ``obj`` is the attribute ``name`` of NumPy's ``multiarray`` module."""
    modules = (sys.modules.get(f"numpy.{core}.multiarray") for core in ("_core", "core"))
    return any(vars(module).get(name) is obj for module in modules if module is not None)


def _is_dtensor_spec_type(cls: type) -> bool:
    """Return whether a class is part of a ``DTensor`` spec. Not every torch version registers all of them as safe."""
    is_record = dataclasses.is_dataclass(cls) or issubclass(cls, tuple)
    return is_record and cls.__module__.startswith(("torch.distributed.tensor.", "torch.distributed._mesh_layout"))


def _load_storage(data: bytes) -> Any:
    return torch.load(io.BytesIO(data), weights_only=True)


def _enum_member(enum_class: Any, value: Any) -> Any:
    for member in enum_class.__members__.values():
        if type(member._value_) is type(value) and member._value_ == value:
            return member
    if issubclass(enum_class, enum.Flag) and type(value) is int:
        return enum_class(value)
    raise _not_loadable(_qualified_name(enum_class), "it has no member with the value that was sent")


def _builtin_base(cls: type) -> type:
    return next(base for base in cls.__mro__ if base in _PLAIN_BASES)


def _find_implicit_method(cls: type) -> str:
    """Return the name of a custom method that Python or unpickling would call implicitly, or "" for a plain class."""
    attributes: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        if base not in _PLAIN_BASES:
            attributes.update(vars(base))

    source_files = set()
    for name in ("__hash__", "__eq__"):
        code = getattr(attributes.get(name), "__code__", None)
        source_files.add(getattr(code, "co_filename", ""))
    if dataclasses.is_dataclass(cls) and source_files == {"<string>"}:  # ``dataclass`` generated both methods
        del attributes["__hash__"]
    if attributes.get("__setstate__") is _DATACLASS_SETSTATE:
        attributes.pop("__setstate__", None)

    for name in ("__setstate__", "__del__", "__hash__", "__getattribute__"):
        if attributes.get(name):
            return name
    return ""


def _set_attributes(instance: Any, state: Any) -> None:
    """Write pickled attributes to an instance's slots and ``__dict__``, bypassing properties and ``__setattr__``."""
    attribute_dicts = state if type(state) is tuple else (state,)
    for attributes in attribute_dicts:
        if attributes is None:
            continue
        for name, value in dict.items(attributes):
            if type(name) is not str:
                raise pickle.UnpicklingError("malformed state from another replica: an attribute name is not a string")
            descriptor = next((vars(base)[name] for base in type(instance).__mro__ if name in vars(base)), None)
            if isinstance(descriptor, types.MemberDescriptorType):
                descriptor.__set__(instance, value)
            else:
                object.__getattribute__(instance, "__dict__")[sys.intern(name)] = value


def _is_object_dtype(instance: Any, state: Any) -> bool:
    """Return whether ``instance`` is NumPy's ``object`` dtype, whose pickled state must be ignored.

    That dtype needs no state, and a forged state could hide that its elements are pointers.

    Raises:
        NotLoadable: ``instance`` is a structured dtype that contains objects, or ``state`` would make it one.
    """
    numpy = sys.modules.get("numpy")
    if numpy is None or not isinstance(instance, numpy.dtype):
        return False
    if instance.kind == "O":
        return True

    pending = [instance, state]
    seen = set()
    while pending:
        value = pending.pop()
        if isinstance(value, numpy.dtype) and value.hasobject:
            raise NotLoadable(
                "refusing to unpickle a NumPy record with objects in the state from another replica; use a list instead"
            )
        if isinstance(value, tuple | list | dict) and id(value) not in seen:
            seen.add(id(value))
            pending += gc.get_referents(value)
    return False

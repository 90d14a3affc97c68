"""Load a pickle from another replica without running code that the data chooses.

A pickle names classes and functions, and calls them. Here each name is one of these:

- **Allowed**: in ``_ALLOWED``, or given to ``torch.serialization.add_safe_globals``. It works as in any pickle.
- **A plain class** of a module that is imported already: a dataclass, a NamedTuple, an enum, or any class whose objects
  are only their attributes. None of its methods runs. The object is allocated and its attributes are set.
- Anything else is refused.

Two rules keep the data from joining harmless parts to a call. A class or function that is not allowed never becomes a
value: only a ``_Name`` stands for it. And the code of torch, NumPy and Python never gets an object of a plain class.

It uses the unpickler that is written in Python, because only there the single instructions can be replaced.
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

_NUMPY = "_reconstruct scalar"
_ALLOWED = {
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
    "numpy.core.multiarray": _NUMPY,
    "numpy._core.multiarray": _NUMPY,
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
_IMPORTED = (*_ALLOWED, "torch.distributed.tensor")
"""These modules are imported when the data names them. The last one allows ``DTensor`` and its parts itself."""
_CONSTANTS = (torch.dtype, torch.layout, torch.memory_format, torch.qscheme)
_VALUES = (tuple, frozenset, int, float, str, bytes)
_BASES = (*_VALUES, collections.OrderedDict, dict, list, types.SimpleNamespace, object)
"""What a plain class may inherit its memory from."""
_EMPTY_CALLS: tuple[Any, ...] = (collections.OrderedDict.__reduce__, types.SimpleNamespace.__reduce__)
"""These pickle an object as a call of its class without arguments, and its contents."""
_CODE = (type, types.ModuleType, types.FunctionType, types.BuiltinFunctionType)
_DATACLASS_SETSTATE = getattr(dataclasses, "_dataclass_setstate", None)
"""The ``__setstate__`` of frozen dataclasses with slots. Their state is the list of their fields."""


class NotLoadable(ProgramError):
    """A state from another replica holds something whose loading would run code. Allow it, or leave it out."""


def loads(data: bytes, tensors: Sequence[torch.Tensor] = ()) -> Any:
    """Return the object. A persistent id is an index into ``tensors``. Raises NotLoadable."""
    return _Unpickler(data, tensors).result()


def _refusal(name: str, why: str) -> NotLoadable:
    short_name = name.rsplit(".", maxsplit=1)[-1]
    return NotLoadable(
        f"refusing to unpickle {name} in the state from another replica: {why}. Use tensors and plain values instead,"
        f" or allow it in the program with torch.serialization.add_safe_globals([{short_name}])"
    )


def _name_of(found: Any) -> str:
    if type(found) is _Name:
        return found.text
    named = found if isinstance(found, _CODE) else type(found)
    module = getattr(named, "__module__", "")
    qualname = getattr(named, "__qualname__", named.__name__)
    return f"{module}.{qualname}"


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class _Name:
    """Stands for a class or function that is not allowed."""

    text: str
    target: Any


class _Memo(dict[int, Any]):
    """Counts the names on the stack. One that no instruction has taken is a value in the data."""

    def __init__(self) -> None:
        super().__init__()
        self.untaken: collections.Counter[_Name] = collections.Counter()

    def __getitem__(self, index: int) -> Any:
        value = super().__getitem__(index)
        if type(value) is _Name:
            self.untaken[value] += 1
        return value

    def take(self, name: _Name) -> Any:
        self.untaken[name] -= 1
        return name.target


class _Unpickler(pickle._Unpickler):
    dispatch: ClassVar[dict[int, Any]] = dict(pickle._Unpickler.dispatch)
    stack: list[Any]
    pop_mark: Any

    def __init__(self, data: bytes, tensors: Sequence[torch.Tensor]) -> None:
        super().__init__(io.BytesIO(data))
        self.memo = _Memo()
        self._tensors = tensors
        self._by_program = {id(obj) for obj in _safe_globals() if not _name_of(obj).startswith("torch.")}
        self._allowed: set[int] = set()
        self._made: dict[int, Any] = {}  # only these objects may get a state; all others belong to the process
        self._plain: set[int] = set()

    def result(self) -> Any:
        loaded = self.load()
        for name, count in self.memo.untaken.items():
            if count > 0:
                raise _refusal(name.text, "the program would call this class or function")
        return loaded

    def persistent_load(self, index: Any) -> torch.Tensor:
        if type(index) is not int:
            raise pickle.UnpicklingError("malformed state from another replica: a tensor index is not an integer")
        return self._tensors[index]

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("torch.storage", "_load_from_bytes"):
            resolved: Any = _storage
        else:
            resolved = _lookup(module, name)
            if isinstance(resolved, _CONSTANTS):
                return resolved
            if not _is_allowed(resolved):
                placeholder = _Name(f"{module}.{name}", resolved)
                self.memo.untaken[placeholder] += 1
                return placeholder
        self._allowed.add(id(resolved))
        return resolved

    # -- calls ---------------------------------------------------------------------------------------------------------

    def load_reduce(self) -> None:
        args = self._arguments()
        function = self.stack.pop()
        if type(function) is _Name:
            self.stack.append(self._reduced(function, args))
            return

        if function is torch._tensor._rebuild_from_type_v2:  # it calls its first argument
            rebuild = args[0]
            self._check_call(rebuild, args)
            if rebuild is function or not isinstance(rebuild, types.FunctionType):
                raise _refusal(_name_of(rebuild), "it does not rebuild a tensor")
        elif _is_numpy(function, "_reconstruct") and type(args[0]) is _Name and _is_numpy(args[0].target, "ndarray"):
            args = (self.memo.take(args[0]), *args[1:])  # never a value: called with a buffer, it would forge pointers
        elif _is_numpy(function, "dtype"):
            args = (args[0], False, True)  # a copy, or its state would change the dtype for the whole process

        self._check_call(function, args)
        self._push(function(*args))

    def load_newobj(self) -> None:
        self._new(self._arguments(), {})

    def load_newobj_ex(self) -> None:
        kwargs = self.stack.pop()
        self._check_arguments(kwargs)
        self._new(self._arguments(), dict(kwargs))

    def _new(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        cls = self.stack.pop()
        if type(cls) is _Name:
            self.stack.append(self._allocate(cls, args, has_keywords=bool(kwargs)))
        else:
            self._check_call(cls, args)
            if _is_numpy(cls, "dtype"):
                raise pickle.UnpicklingError("malformed state from another replica: unexpected NumPy dtype encoding")
            self._push(cls.__new__(cls, *args, **kwargs))

    def _arguments(self) -> tuple[Any, ...]:
        args = self.stack.pop()
        if type(args) is not tuple:
            raise pickle.UnpicklingError("malformed state from another replica: call arguments are not a tuple")
        return args

    def _push(self, made: Any) -> None:
        if not isinstance(made, (*_CODE, enum.Enum)):
            self._made[id(made)] = made
        self.stack.append(made)

    def _check_call(self, function: Any, args: tuple[Any, ...]) -> None:
        if id(function) not in self._allowed:
            raise _refusal(_name_of(function), "it would be called")
        for arg in args:
            if type(arg) is _Name:
                raise _refusal(arg.text, f"{_name_of(function)} would use it")
        if function is collections.Counter and [type(arg) for arg in args] == [dict]:
            return  # it only copies the items
        if id(function) not in self._by_program:
            self._check_arguments(args)

    def _check_arguments(self, args: Any) -> None:
        """Refuse objects of plain classes at any depth, because the receiver might call their methods."""
        pending = [args]
        seen = set()
        while pending and self._plain:
            value = pending.pop()
            if id(value) in self._plain and not _is_of_dtensor(type(value)):
                raise _refusal(_name_of(value), "it is inside an object that would call its methods")
            if id(value) not in seen and not issubclass(type(value), _CODE):
                seen.add(id(value))
                pending += gc.get_referents(value)

    # -- plain classes -------------------------------------------------------------------------------------------------

    def _reduced(self, name: _Name, args: tuple[Any, ...]) -> Any:
        """Return the result of a call that is not allowed, if it is known without the call."""
        target = name.target
        first_arg = args[0] if args else None
        if (
            target is getattr
            and len(args) == 2
            and type(first_arg) is _Name
            and isinstance(first_arg.target, enum.EnumMeta)
        ):
            member_name = args[1]
            self.memo.take(name)
            self._check_arguments(member_name)
            return self.memo.take(first_arg).__members__[member_name]
        if isinstance(target, enum.EnumMeta) and len(args) == 1:
            self._check_arguments(first_arg)
            return _member(self.memo.take(name), first_arg)
        if target is getattr(copyreg, "__newobj__") and type(first_arg) is _Name:  # noqa: B009
            self.memo.take(name)
            return self._allocate(first_arg, args[1:])
        if isinstance(target, type) and not args and target.__reduce__ in _EMPTY_CALLS:
            return self._allocate(name, ())
        raise _refusal(name.text, "it would be called")

    def _allocate(self, name: _Name, args: tuple[Any, ...], *, has_keywords: bool = False) -> Any:
        cls = self.memo.take(name)
        if not isinstance(cls, type) or cls is _Name:
            raise _refusal(name.text, "it is not a plain class")
        method = _method_that_would_run(cls)
        if method:
            raise _refusal(name.text, f"its {method} would run")

        base: Any = _base_of(cls)
        is_namedtuple = base is tuple and hasattr(cls, "_fields")
        if is_namedtuple:
            args = (args,)
        expected_types = [base] if base in _VALUES else []
        if not has_keywords and [type(arg) for arg in args] == expected_types:
            with contextlib.suppress(TypeError):  # a class that is written in C needs its own ``__new__``
                instance = base.__new__(cls, *args)
                self._made[id(instance)] = instance
                self._plain.add(id(instance))
                return instance
        raise _refusal(name.text, "its __new__ would run")

    # -- contents ------------------------------------------------------------------------------------------------------

    def load_build(self) -> None:
        state = self.stack.pop()
        instance = self.stack[-1]
        cls = type(instance)
        if id(instance) not in self._made:
            raise _refusal(_name_of(instance), "it would be changed")

        setstate = getattr(cls, "__setstate__", None)
        if setstate is None:
            _set_attributes(instance, state)
        elif setstate is _DATACLASS_SETSTATE and type(state) is list:
            field_names = (field.name for field in dataclasses.fields(cls))
            _set_attributes(instance, dict(zip(field_names, state, strict=True)))
        elif id(instance) in self._plain:
            raise _refusal(_name_of(instance), "its __setstate__ would run")
        elif not _has_pointers(instance, state):
            if id(cls) not in self._by_program:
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
        self._container(list, collections.deque).extend(self.stack[-1], items)

    def _update(self, items: list[Any]) -> None:
        cls = self._container(dict)
        for key, value in zip(items[::2], items[1::2], strict=True):
            cls.__setitem__(self.stack[-1], key, value)

    def _container(self, *kinds: type) -> Any:
        """Return the class whose methods fill the object on top of the stack."""
        container = self.stack[-1]
        if id(type(container)) not in self._by_program and not issubclass(type(container), kinds):
            raise _refusal(_name_of(container), "its methods would run to fill it")
        if id(container) in self._plain:
            return _base_of(type(container))
        return type(container)

    def _load_unused(self) -> None:
        raise pickle.UnpicklingError("malformed state from another replica: a pickle opcode that lmres never sends")


for _opname in ("REDUCE", "NEWOBJ", "NEWOBJ_EX", "BUILD", "APPEND", "APPENDS", "SETITEM", "SETITEMS", "ADDITEMS"):
    _Unpickler.dispatch[ord(getattr(pickle, _opname))] = getattr(_Unpickler, f"load_{_opname.lower()}")
for _opname in ("INST", "OBJ", "EXT1", "EXT2", "EXT4", "READONLY_BUFFER"):
    _Unpickler.dispatch[ord(getattr(pickle, _opname))] = _Unpickler._load_unused


def _lookup(module: str, name: str) -> Any:
    """Return what has this name. No ``__getattr__`` is asked, since it might import a module."""
    for importable in _IMPORTED:
        if module not in sys.modules and f"{module}.".startswith(f"{importable}."):
            importlib.import_module(importable)

    resolved: Any = sys.modules.get(module)
    for part in name.removeprefix("torch.").split("."):
        if not isinstance(resolved, type | types.ModuleType) or part not in vars(resolved):
            raise _refusal(f"{module}.{name}", "this process has not imported or defined it yet")
        resolved = vars(resolved)[part]
    return resolved


def _is_allowed(found: Any) -> bool:
    for module, names in _ALLOWED.items():
        if module not in sys.modules:
            continue
        namespace = vars(sys.modules[module])
        for name in names.split():
            if name in namespace and namespace[name] is found:
                return True
    return any(found is safe_global for safe_global in _safe_globals())


def _safe_globals() -> list[Any]:
    # An entry is an object, or a pair of an object and its name.
    return [entry[0] if isinstance(entry, tuple) else entry for entry in torch.serialization.get_safe_globals()]


def _is_numpy(found: Any, name: str) -> bool:
    modules = (sys.modules.get(f"numpy.{core}.multiarray") for core in ("_core", "core"))
    return any(vars(module).get(name) is found for module in modules if module is not None)


def _is_of_dtensor(kind: type) -> bool:
    """Return whether it is part of the spec of a ``DTensor``. Not every version of torch allows all these itself."""
    is_record = dataclasses.is_dataclass(kind) or issubclass(kind, tuple)
    return is_record and kind.__module__.startswith(("torch.distributed.tensor.", "torch.distributed._mesh_layout"))


def _storage(data: bytes) -> Any:
    return torch.load(io.BytesIO(data), weights_only=True)


def _member(kind: Any, value: Any) -> Any:
    for member in kind.__members__.values():
        if type(member._value_) is type(value) and member._value_ == value:
            return member
    if issubclass(kind, enum.Flag) and type(value) is int:
        return kind(value)
    raise _refusal(_name_of(kind), "it has no member with the value that was sent")


def _base_of(kind: type) -> type:
    return next(base for base in kind.__mro__ if base in _BASES)


def _method_that_would_run(kind: type) -> str:
    """Return a method that Python calls by itself, or that loading needs; empty if the class is plain."""
    attributes: dict[str, Any] = {}
    for base in reversed(kind.__mro__):
        if base not in _BASES:
            attributes.update(vars(base))

    source_files = set()
    for name in ("__hash__", "__eq__"):
        code = getattr(attributes.get(name), "__code__", None)
        source_files.add(getattr(code, "co_filename", ""))
    if dataclasses.is_dataclass(kind) and source_files == {"<string>"}:  # ``dataclass`` has written both
        del attributes["__hash__"]
    if attributes.get("__setstate__") is _DATACLASS_SETSTATE:
        attributes.pop("__setstate__", None)

    for name in ("__setstate__", "__del__", "__hash__", "__getattribute__"):
        if attributes.get(name):
            return name
    return ""


def _set_attributes(made: Any, state: Any) -> None:
    """Write into slots and ``__dict__``, past properties and ``__setattr__``."""
    attribute_dicts = state if type(state) is tuple else (state,)
    for attributes in attribute_dicts:
        if attributes is None:
            continue
        for name, value in dict.items(attributes):
            if type(name) is not str:
                raise pickle.UnpicklingError("malformed state from another replica: an attribute name is not a string")
            descriptor = next((vars(base)[name] for base in type(made).__mro__ if name in vars(base)), None)
            if isinstance(descriptor, types.MemberDescriptorType):
                descriptor.__set__(made, value)
            else:
                object.__getattribute__(made, "__dict__")[sys.intern(name)] = value


def _has_pointers(made: Any, state: Any) -> bool:
    """Return whether it is NumPy's dtype ``object``, which needs no state. A state could hide that it has pointers."""
    numpy = sys.modules.get("numpy")
    if numpy is None or not isinstance(made, numpy.dtype):
        return False
    if made.kind == "O":
        return True

    pending = [made, state]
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

"""Reads the state of a library's object through its own pickle protocol.

A pickle has only the data that belongs to the object. Whatever the object graph handles better, or knows from
elsewhere, is an *external*: the pickle refers to it by its position, and it becomes a part of the object's node.
Externals are tensors, models, random generators, iterators, functions, resources, the program's own objects, and
anything that a variable refers to as well. A few strings are kept apart too, so that credentials are withheld from
them, and paths follow a renamed folder, as everywhere in a graph.

The pickle names no global. Classes and functions are referenced by label, under the rules of ``data_classes``.
"""

from __future__ import annotations

import copyreg
import inspect
import io
import math
import pickle
import types
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import xxhash

from lmres.adapters.runtime.call_stack import is_user_module
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.variables import data_classes, names, resources, views
from lmres.adapters.variables.names import label_of
from lmres.adapters.variables.nodes import NUMBERS, Kind
from lmres.errors import LmresError
from lmres.system.credential_names import MIN_CHARS
from lmres.system.credentials import suggests_credential
from lmres.system.warning_filters import ignore_warnings

PROTOCOL = 5
MAX_SMALL_BYTES = 1 << 18
"""A pickle up to this size is *small*. A larger buffer is kept apart, so that it is copied only once."""
MAX_STRINGS = 256
"""Maximum number of strings that are kept apart. The further strings of an object are its data."""
ROOT = "root"
MEMBER = "member"
"""The ids that stand for the pickled object itself, and for the function that looks up a method by name."""
STRING_PREFIX = "string "
_BYTES_PER_OBJECT = 32
"""Counts toward the size of a pickle for each object, whose cost is in time more than in bytes."""
_PLAIN = NUMBERS | {bytes, tuple, frozenset, pickle.PickleBuffer}
_PLAIN_MUTABLE = (list, dict, set, bytearray)
_ALLOCATORS = (copyreg.__newobj__, copyreg.__newobj_ex__)  # type: ignore[attr-defined]
_INTERNAL_KINDS = (Kind.PICKLED, Kind.OBJECT, Kind.TUPLE, Kind.VALUE, Kind.ARRAY)
_METHOD_TYPES = (types.MethodType, types.BuiltinMethodType)
Reduction = tuple[Any, ...]


@dataclass(slots=True)
class Pickle:
    """The state of one object. See ``PickledNodeData`` for the fields that it has too.

    Attributes:
        strings: The strings that are kept apart, each under a name that is made of the string before it.
        is_restorable: Whether ``unpickling`` will accept the pickle. If not, it only shows whether the object changes.
        has_handle: Whether the object refers to a file, a connection or a thread, and so is a resource itself.
        has_unreadable_part: Whether one of the externals has no pickle protocol.
    """

    stream: bytes = b""
    is_state: bool = False
    strings: dict[str, str] = field(default_factory=dict)
    externals: list[object] = field(default_factory=list)
    buffers: list[memoryview] = field(default_factory=list)
    modules: set[str] = field(default_factory=set)
    numbers: int = 0
    is_restorable: bool = True
    has_handle: bool = False
    has_unreadable_part: bool = False

    def digest(self) -> int:
        """Hash everything but the externals."""
        hasher = xxhash.xxh3_64(self.stream)
        hasher.update(ascii(self.strings).encode())
        for buffer in self.buffers:
            hasher.update(buffer)
        return hasher.intdigest()

    def is_same(self, other: Pickle) -> bool:
        return self.digest() == other.digest() and list(map(id, self.externals)) == list(map(id, other.externals))


class TooLarge(LmresError):
    """Raised when a pickle exceeds the given size."""


def reduce(value: Any) -> Reduction | str | None:
    """Return what an object's pickle protocol yields, or None if the object refuses to be pickled."""
    try:
        if type(value) is inspect.Signature:
            value = _with_quoted_annotations(value)
        reducer = copyreg.dispatch_table.get(type(value))
        reduction: Reduction | str = reducer(value) if reducer else value.__reduce_ex__(PROTOCOL)
    except LmresError:
        raise
    except Exception as error:  # the protocol can raise any exception
        reraise_if_from_signal(error)
        return None
    return reduction


def _with_quoted_annotations(signature: inspect.Signature) -> inspect.Signature:
    """Turn annotations into text, as postponed evaluation does. They may name any class, which a pickle must not."""

    def quote(annotation: object) -> object:
        is_plain = annotation is signature.empty or type(annotation) is str
        return annotation if is_plain else inspect.formatannotation(annotation)

    parameters = [each.replace(annotation=quote(each.annotation)) for each in signature.parameters.values()]
    return signature.replace(parameters=parameters, return_annotation=quote(signature.return_annotation))


def contents_of(reduction: Reduction) -> tuple[object, list[object], list[tuple[object, object]]]:
    """Return what a reduction sets in the object after its creation: the state, the items and the entries."""
    padded = (*reduction, None, None, None)
    return padded[2], list(padded[3] or ()), list(padded[4] or ())


def dump(
    value: object, is_shared: Callable[[object], bool] = lambda _: False, max_bytes: float = math.inf
) -> Pickle | None:
    """Read an object's state, or return None if neither its pickle protocol nor its attributes reveal any.

    Args:
        value: The object.
        is_shared: Returns whether something else in the graph refers to a mutable part of the object.
        max_bytes: The limit on the size of the pickle.

    Raises:
        TooLarge: If the pickle exceeds ``max_bytes``.
    """
    with ignore_warnings():
        return _Pickler(value, is_shared, max_bytes).run()


class _Pickler(pickle.Pickler):
    """Pickles one object, and sorts its parts into data and externals."""

    def __init__(self, root: object, is_shared: Callable[[object], bool], max_bytes: float) -> None:
        self._output = io.BytesIO()
        super().__init__(types.SimpleNamespace(write=self._write), PROTOCOL, buffer_callback=self._is_in_band)
        self._root = root
        self._is_shared = is_shared
        self._bytes_left = max_bytes
        self._result = Pickle()
        self._previous_string = ""
        self._string_names: dict[str, str] = {}
        self._ids: dict[int, str | int | None] = {id(getattr): MEMBER}
        """The persistent id of each object that was met, or None for an object that is pickled."""
        self._reductions: dict[int, Reduction] = {}
        self._alive: list[object] = []

    def run(self) -> Pickle | None:
        root = self._root
        result = self._result
        reduction = self._reduce(root)
        if reduction is None:
            return None

        if isinstance(reduction, str):
            self._ids[id(root)] = self._constant_id(root, reduction)
            self.dump(root)
        elif reduction[0] in _ALLOCATORS and len(reduction[1]) == 1 and not any(reduction[5:]):
            result.is_state = True
            result.modules.add(type(root).__module__)
            result.is_restorable &= not data_classes.runs_code_when_loaded(type(root))
            self._ids[id(root)] = ROOT
            self.dump(contents_of(reduction))
        else:
            self._accept(root, reduction)
            self._ids[id(root)] = None
            self.dump(root)
        result.stream = self._output.getvalue()
        return result

    def _reduce(self, value: object) -> Reduction | str | None:
        """Use the object's pickle protocol. If it refuses, its attributes at least show whether it changes."""
        reduction = reduce(value)
        if reduction is None and views.has_plain_layout(value) and not resources.is_closable(type(value)):
            self._result.is_restorable = False
            return _ALLOCATORS[0], (type(value),), views.attributes_of(value)
        return reduction

    def _spend(self, size: int) -> None:
        self._bytes_left -= size
        if self._bytes_left < 0:
            raise TooLarge("the pickle exceeds its limit")

    def _write(self, data: Any) -> None:
        self._spend(memoryview(data).nbytes)
        self._output.write(data)

    def _is_in_band(self, buffer: pickle.PickleBuffer) -> bool:
        raw = buffer.raw()
        if raw.nbytes <= MAX_SMALL_BYTES:
            return True
        self._spend(raw.nbytes)
        self._result.buffers.append(raw)
        return False

    def persistent_id(self, value: Any) -> str | int | None:
        """Return the position of an external, the name of a string, or a label. Return None for data."""
        cls = type(value)
        self._spend(_BYTES_PER_OBJECT)
        if cls is str:
            return self._string_id(value)
        self._previous_string = ""
        if cls in _PLAIN:
            return None
        if cls in _PLAIN_MUTABLE and not self._is_shared(value):
            return None
        if id(value) not in self._ids:
            self._alive.append(value)
            self._ids[id(value)] = self._choose_id(value)
        return self._ids[id(value)]

    def _string_id(self, text: str) -> str | None:
        key, self._previous_string = self._previous_string, text
        strings = self._result.strings
        if text in self._string_names or len(strings) >= MAX_STRINGS:
            return self._string_names.get(text)
        is_credential = 0 < len(key) <= MAX_STRINGS and suggests_credential(key)
        if len(text) < MIN_CHARS and not is_credential:
            return None

        # Only a name that is an identifier is shown, because the string before may itself be a credential.
        name = f"{STRING_PREFIX}{len(strings)}"
        if is_credential and key.replace("-", "_").isidentifier():
            name += f" {key}"
        strings[name] = text
        self._string_names[text] = name
        return name

    def _choose_id(self, value: Any) -> str | int | None:
        cls = type(value)
        if data_classes.is_data_class(value):
            return self._label_id(value)
        is_method = cls in _METHOD_TYPES and not isinstance(value.__self__, (types.ModuleType, type(None)))
        if not is_method and (callable(value) and views.is_code(value)):
            return self._external_id(value)

        kind = Kind.PICKLED if is_method else views.kind_of(value)
        is_programs = kind is Kind.OBJECT and is_user_module(cls.__module__) and names.is_walked(cls.__module__)
        is_apart = is_programs or views.is_training_object(value) or views.is_mapped(value)
        if kind not in _INTERNAL_KINDS or is_apart or (kind is not Kind.VALUE and self._is_shared(value)):
            self._result.has_handle |= resources.is_handle(cls)
            return self._external_id(value)

        reduction = self._reduce(value)
        if reduction is None:
            self._result.has_unreadable_part = True
            self._result.has_handle |= not resources.is_closable(cls) and resources.holds_handle(value)
            return self._external_id(value)
        if isinstance(reduction, str):
            return self._constant_id(value, reduction)
        if kind is Kind.ARRAY and label_of(cls) == views.ARRAY and value.dtype.kind in "biufc":
            self._add_numbers(value)
        self._accept(value, reduction)
        return None

    def _add_numbers(self, array: Any) -> None:
        if array.nbytes <= MAX_SMALL_BYTES:
            self._result.numbers ^= xxhash.xxh3_64_intdigest(array.tobytes())

    def _external_id(self, value: object) -> int:
        self._result.externals.append(value)
        return len(self._result.externals) - 1

    def _label_id(self, value: object) -> str:
        self._result.modules.add(str(value.__module__))
        return label_of(value)

    def _constant_id(self, value: object, name: str) -> str:
        """Return the label of an object whose pickle is the name of a global."""
        module = str(getattr(value, "__module__", "builtins"))
        label = f"{module}:{name}"
        self._result.modules.add(module)
        self._result.is_restorable &= data_classes.find_imported(label) is value and data_classes.is_constant(value)
        return label

    def _accept(self, value: object, reduction: Reduction) -> None:
        """Check the calls that a resume would make for an object, and keep its reduction for ``reducer_override``."""
        factory, arguments = reduction[:2]
        if factory is getattr:
            is_allowed = not arguments[1].startswith("__")
        elif factory in _ALLOCATORS:
            cls, *rest = arguments
            has_arguments = bool(rest) if factory is _ALLOCATORS[0] else any(rest)  # or else a tuple and a dict
            is_allowed = data_classes.may_call(cls, rest) if has_arguments else data_classes.is_data_class(cls)
        else:
            is_allowed = data_classes.may_call(factory, arguments)
            if not data_classes.is_class(factory) and not data_classes.is_class(getattr(factory, "__self__", None)):
                self._alive.append(factory)
                self._ids[id(factory)] = self._label_id(factory)
        has_state_setter = any(reduction[5:])
        runs_code = data_classes.runs_code_when_loaded(type(value))
        self._result.is_restorable &= is_allowed and not has_state_setter and not runs_code
        self._reductions[id(value)] = reduction

    def reducer_override(self, value: Any) -> Any:
        return self._reductions[id(value)]

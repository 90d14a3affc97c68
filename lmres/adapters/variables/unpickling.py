"""Rebuilds a library's object from its pickle, without letting the pickle run code of its choice.

There are two barriers. The unpickler accepts only the classes and calls that ``data_classes`` allows. And while it
runs, an audit hook refuses what a class might do on behalf of a forged state: executing code, loading another pickle,
starting a process, opening a connection or changing a file.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import inspect
import io
import operator
import os
import pickle
import sys
import threading
import types
from collections.abc import Callable, Iterator
from typing import Any, ClassVar

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.variables import data_classes, pickling, resources, views
from lmres.adapters.variables.names import label_of
from lmres.adapters.variables.pickling import Pickle

_REFUSED_EVENTS = frozenset(
    {
        *("exec", "code.__new__", "function.__new__", "marshal.load", "marshal.loads", "pickle.find_class"),
        *("os.system", "os.exec", "os.fork", "os.forkpty", "os.posix_spawn", "os.spawn", "os.kill", "subprocess.Popen"),
        *("ctypes.dlopen", "ctypes.dlsym", "ctypes.call_function", "socket.connect", "socket.sendto"),
        *("os.remove", "os.rename", "os.rmdir", "os.truncate", "os.link", "os.symlink", "os.chmod", "os.chown"),
    }
)
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_METHOD_TYPES = (types.FunctionType, types.MethodDescriptorType, types.ClassMethodDescriptorType, classmethod)


def load(saved: Pickle, label: str, target: Any = MISSING) -> object:
    """Rebuild an object, in place if possible.

    Args:
        saved: The object's pickle, with restored externals.
        label: The label of the object's class.
        target: An instance of that class that may be overwritten. A pickle of a state requires one; see ``allocate``.

    Returns:
        ``target``, or a new object if the class cannot take another state.

    Raises:
        pickle.UnpicklingError: If the pickle asks for something that is not allowed. The classes can raise any error.
    """
    with _guard():
        loaded = _Unpickler(saved, target).load()
        if saved.is_state:
            _clear(target)
            _set_state(target, *loaded)
            return target
        if label_of(type(loaded)) != label:
            raise pickle.UnpicklingError(f"expected a {label}, but the snapshot has a {label_of(type(loaded))}")
        return target if target is not MISSING and _transfer(loaded, target) else loaded


def allocate(label: str) -> object:
    """Create an empty instance for a pickle of a state, or return ``MISSING`` unless the label names a data class."""
    cls: Any = data_classes.find_imported(label)
    if not data_classes.is_data_class(cls) or label_of(cls) != label:
        return MISSING
    with _guard():
        return cls.__new__(cls)


def _clear(target: Any) -> None:
    """Make an object like one that was just allocated. Attributes outside its state are caches, and must not stay."""
    if isinstance(target, views.CONTAINERS):
        views.set_items(target, (), ())
    views.instance_dict(target).clear()


def _set_state(target: Any, state: Any, items: list[object], entries: list[tuple[object, object]]) -> None:
    if state is not None and resources.defines(type(target), "__setstate__"):
        target.__setstate__(state)
    elif state is not None:
        in_dict, in_slots = state if isinstance(state, tuple) else (state, None)
        views.instance_dict(target).update(in_dict or {})
        for name, value in (in_slots or {}).items():
            views.set_attribute(target, name, value)
    for item in items:
        target.append(item)
    for key, item in entries:
        target[key] = item


def _transfer(source: Any, target: Any) -> bool:
    """Give a new object's state to the live one, which others may refer to. Return whether they are then alike."""
    cls: Any = type(target)
    if source is target:
        return True
    if cls.__hash__ not in (None, object.__hash__):  # an object that is hashed by its value must not change
        return False
    _clear(target)
    views.instance_dict(target).update(views.instance_dict(source))
    reduction = pickling.reduce(source)
    if isinstance(reduction, tuple):
        _set_state(target, *pickling.contents_of(reduction))
    wanted = pickling.dump(source)
    found = pickling.dump(target)
    return wanted is not None and found is not None and wanted.is_same(found)


def _member(owner: object, name: str) -> object:
    """Stand in for ``getattr``, by which a pickle refers to a method or to the member of an enumeration."""
    member = inspect.getattr_static(owner, name)
    if isinstance(owner, enum.EnumMeta):
        return owner.__members__[name]
    is_method = isinstance(member, _METHOD_TYPES) and not name.startswith("__")
    if is_method and not views.is_code(owner):
        return getattr(owner, name)
    if is_method and data_classes.is_reconstructor(method := getattr(owner, name)):
        return method
    raise pickle.UnpicklingError(f"a snapshot may not refer to the attribute {name!r} of a {type(owner).__name__}")


class _Unpickler(pickle._Unpickler):
    """The unpickler in Python, because the one in C does not let a subclass check its calls."""

    dispatch: ClassVar[dict[int, Callable[[Any], None]]] = dict(pickle._Unpickler.dispatch)
    stack: list[Any]

    def __init__(self, saved: Pickle, root: object) -> None:
        super().__init__(io.BytesIO(saved.stream), buffers=saved.buffers)
        self._saved = saved
        self._root = root
        self._created: dict[int, object] = {}

    def find_class(self, module: str, name: str) -> Any:
        raise pickle.UnpicklingError(f"a snapshot may not import {module}.{name}")

    def persistent_load(self, key: Any) -> object:
        if type(key) is int:
            return self._saved.externals[key]
        if key.startswith(pickling.STRING_PREFIX):
            return self._saved.strings[key]
        if key == pickling.MEMBER:
            return _member
        if key == pickling.ROOT and self._saved.is_state:
            return self._root

        found = data_classes.find_imported(key)
        if found is MISSING:
            raise pickle.UnpicklingError(f"the program has not imported {key}")
        if data_classes.is_data_class(found) or data_classes.is_reconstructor(found) or data_classes.is_constant(found):
            return found
        raise pickle.UnpicklingError(f"a snapshot may not use {key}, which is not a data class")

    def _create(self, is_allowed: bool, factory: Any, create: Callable[[], object]) -> None:
        if not is_allowed:
            raise pickle.UnpicklingError(f"a snapshot may not call {label_of(factory)}")
        created = create()
        self._created[id(created)] = created
        self.stack.append(created)

    def _load_call(self) -> None:
        arguments = _as_tuple(self.stack.pop())
        factory = self.stack.pop()
        is_allowed = factory is _member or data_classes.may_call(factory, arguments)
        self._create(is_allowed, factory, lambda: factory(*arguments))

    def _load_allocation(self, *, has_keywords: bool) -> None:
        keywords = dict.copy(self.stack.pop()) if has_keywords else {}
        arguments = _as_tuple(self.stack.pop())
        cls = self.stack.pop()
        given = [*arguments, *keywords.values()]
        is_allowed = data_classes.is_data_class(cls) and (not given or data_classes.may_call(cls, given))
        self._create(is_allowed, cls, lambda: cls.__new__(cls, *arguments, **keywords))

    def _load_state(self) -> None:
        owner = self.stack[-2]
        if id(owner) not in self._created or views.is_code(owner):
            raise pickle.UnpicklingError("a snapshot may only set the state of the objects that it creates")
        super().load_build()  # type: ignore[misc]

    def _refuse(self) -> None:
        raise pickle.UnpicklingError("a snapshot has an instruction that lmres does not write")

    dispatch[pickle.REDUCE[0]] = _load_call
    dispatch[pickle.NEWOBJ[0]] = functools.partial(_load_allocation, has_keywords=False)
    dispatch[pickle.NEWOBJ_EX[0]] = functools.partial(_load_allocation, has_keywords=True)
    dispatch[pickle.BUILD[0]] = _load_state
    dispatch.update(dict.fromkeys(pickle.OBJ + pickle.INST + pickle.EXT1 + pickle.EXT2 + pickle.EXT4, _refuse))


def _as_tuple(arguments: object) -> tuple[object, ...]:
    """Accept only a real tuple as the arguments of a call. Unpacking an iterator would run its code."""
    if type(arguments) is not tuple:
        raise pickle.UnpicklingError("the arguments of a call in a snapshot are not a tuple")
    return arguments


@contextlib.contextmanager
def _guard() -> Iterator[None]:
    hook = _audit_hook()
    hook.__setstate__((_on_audit_event, (threading.get_ident(),), None, None))
    try:
        yield
    finally:
        # An audit hook cannot be removed, and even ``id()`` calls it. Make it a C function without any effect.
        hook.__setstate__((operator.is_, (), None, None))


@functools.cache
def _audit_hook() -> Any:
    hook = functools.partial(operator.is_)
    sys.addaudithook(hook)
    return hook


def _on_audit_event(guarded_thread: int, event: str, arguments: tuple[Any, ...]) -> None:
    is_refused = event in _REFUSED_EVENTS or (event == "open" and arguments[2] & _WRITE_FLAGS)
    if is_refused and threading.get_ident() == guarded_thread and not _is_importing():
        raise pickle.UnpicklingError(f"restoring an object from a snapshot may not cause {event}")


def _is_importing() -> bool:
    """Return whether a class is importing a module that it needs. That runs the library's code, not the snapshot's."""
    frame: types.FrameType | None = sys._getframe(2)
    while frame is not None and frame.f_globals is not globals():
        if frame.f_code.co_name == "_find_and_load" and frame.f_code.co_filename.startswith("<frozen importlib"):
            return True
        frame = frame.f_back
    return False

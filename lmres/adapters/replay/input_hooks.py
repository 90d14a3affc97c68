"""Forward hooks that record the inputs of modules for one step, and that ``torch.compile`` never sees.

A function that the program has compiled may call the modules. Dynamo would guard on a hook that it finds there, and
compile again when the hook is gone. So the hooks are taken off while it compiles. It does not guard on absent hooks.
"""

import contextlib
import sys
from collections.abc import Callable

import torch
from torch.nn import Module
from torch.utils.hooks import RemovableHandle

InputRecorder = Callable[[object, object], None]
"""Gets the positional and the named arguments of a call."""


class InputHooks:
    """Records the next call of some modules. It is true from the first ``add`` until ``clear``."""

    def __init__(self) -> None:
        self._pending: dict[int, tuple[Module, InputRecorder]] = {}
        self._handles: dict[int, RemovableHandle] = {}
        self._count = 0
        self._callbacks = contextlib.ExitStack()

    def __bool__(self) -> bool:
        return self._count > 0

    def add(self, module: Module, record: InputRecorder) -> None:
        if not self._count:
            self._register_compiler_callbacks()
        self._count += 1
        self._pending[self._count] = (module, record)
        self._install(self._count)

    def clear(self) -> None:
        self._remove_all()
        self._pending.clear()
        self._count = 0
        with contextlib.suppress(ValueError):  # the program has reset the compiler, which removes all callbacks
            self._callbacks.close()

    def _register_compiler_callbacks(self) -> None:
        dynamo_callbacks = sys.modules.get("torch._dynamo.callback")
        if dynamo_callbacks is None:
            return

        handler = dynamo_callbacks.callback_handler
        on_start = handler.register_start_callback(self._remove_all)
        self._callbacks.callback(handler.remove_start_callback, on_start)
        on_end = handler.register_end_callback(self._reinstall)
        self._callbacks.callback(handler.remove_end_callback, on_end)

    def _install(self, key: int) -> None:
        def hook(module: Module, args: object, kwargs: object) -> None:
            if torch.compiler.is_compiling():  # a tracer without callbacks, such as torch.export
                return
            with contextlib.suppress(Exception):  # the module then counts as not called
                self._handles.pop(key).remove()
                _, record = self._pending.pop(key)
                record(args, kwargs)

        target, _ = self._pending[key]
        self._handles[key] = target.register_forward_pre_hook(hook, with_kwargs=True)

    def _remove_all(self, compilation: object = None) -> None:
        while self._handles:
            _, handle = self._handles.popitem()
            handle.remove()

    def _reinstall(self, compilation: object) -> None:
        for key in self._pending:
            if key not in self._handles:
                self._install(key)

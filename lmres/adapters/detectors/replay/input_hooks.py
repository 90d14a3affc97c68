"""Record the inputs of modules with temporary forward pre-hooks that are hidden from ``torch.compile``.

A compiled function may call a hooked module. Dynamo would guard on the hook, and recompile once the hook is removed.
The hooks are therefore uninstalled while Dynamo compiles. Dynamo does not guard on the absence of hooks.
"""

import contextlib
import sys
from collections.abc import Callable

import torch
from torch.nn import Module
from torch.utils.hooks import RemovableHandle

InputRecorder = Callable[[object, object], None]
"""A callback that receives the positional and the keyword arguments of a module call."""


class InputHooks:
    """A set of one-shot hooks that record module inputs. It is truthy from the first ``add`` until ``clear``."""

    def __init__(self) -> None:
        self._pending: dict[int, tuple[Module, InputRecorder]] = {}
        self._handles: dict[int, RemovableHandle] = {}
        self._count = 0
        self._callbacks = contextlib.ExitStack()

    def __bool__(self) -> bool:
        return self._count > 0

    def add(self, module: Module, record: InputRecorder) -> None:
        """Pass the arguments of the module's next call to ``record``."""
        if not self._count:
            self._register_compiler_callbacks()
        self._count += 1
        self._pending[self._count] = (module, record)
        self._install(self._count)

    def clear(self) -> None:
        """Remove the remaining hooks and the compiler callbacks."""
        self._remove_all()
        self._pending.clear()
        self._count = 0
        with contextlib.suppress(ValueError):  # raised if the program reset the compiler, which removes all callbacks
            self._callbacks.close()

    def _register_compiler_callbacks(self) -> None:
        """Have Dynamo remove the hooks before each compilation, and reinstall them afterwards."""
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
            with contextlib.suppress(Exception):  # on failure, the module counts as not called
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

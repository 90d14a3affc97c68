"""Wrap functions of torch and of checkpoint libraries, so that each call is recorded as a phase.

Only the main thread has phases, and a compiler that traces the program does not see the wrappers. They work above or
below the wrappers of ``adapters.resume``; neither depends on the other.
"""

from __future__ import annotations

import functools
import io
from collections.abc import Callable
from functools import partial
from threading import get_ident
from typing import Any

import torch
from torch.compiler import is_compiling

from lmres.adapters.runtime.import_watch import when_imported
from lmres.adapters.runtime.untraced import untraced
from lmres.adapters.watch.marks import BACKWARD, CHECKPOINT_IO, COLLECTIVE, FORWARD, LOADER, OPTIMIZER, WorkerWatch

_SAVERS = ("save", "async_save", "save_state_dict")
_LOADERS = ("load", "load_state_dict")
_IO = {
    "torch": ("save", "load"),
    "torch.serialization": ("save", "load"),
    "torch.distributed.checkpoint.state_dict_saver": _SAVERS,
    "torch.distributed.checkpoint.state_dict_loader": _LOADERS,
    "torch.distributed.checkpoint": (*_SAVERS, *_LOADERS),
    "safetensors.torch": ("save_file", "save_model", "load_file", "load_model"),
}
"""Functions that access files. Some have several names."""
_SAVING_METHODS = {"transformers.modeling_utils": ("PreTrainedModel", "save_pretrained")}
"""These write several files, and may work for a long time between them."""
_WAITING = (
    "init_process_group",
    "new_group",
    "destroy_process_group",
    "_broadcast_coalesced",
    "_verify_params_across_processes",
)
"""These wait for other ranks in C++ or at the store. All other collectives wait in ``Work.wait``."""


def install(watch: WorkerWatch) -> None:
    untraced(WorkerWatch.within.__code__)
    # The modules inside a forward are no phases of their own.
    torch.nn.Module.__call__ = _phase(watch, torch.nn.Module.__call__, FORWARD, inside=(FORWARD, BACKWARD))
    for owner, name in ((torch.Tensor, "backward"), (torch.autograd, "backward"), (torch.autograd, "grad")):
        setattr(owner, name, _phase(watch, getattr(owner, name), BACKWARD))
    _optimizers(watch)
    _loaders(watch)
    wrappers: dict[int, Any] = {}
    for name, functions in _IO.items():
        wrap = partial(_functions, watch, names=functions, code=CHECKPOINT_IO, wrappers=wrappers)
        when_imported(name, wrap, "its checkpoint phases are not recorded")
    for name, (kind, method) in _SAVING_METHODS.items():
        when_imported(name, partial(_saving_method, watch, kind, method), "its checkpoint phases are not recorded")
    if torch.distributed.is_available():
        from torch.distributed import distributed_c10d

        for owner in (torch.distributed, distributed_c10d):
            _functions(watch, owner, names=_WAITING, code=COLLECTIVE, wrappers=wrappers)
        _waits(watch)


def _layer(original: Any, call: Any) -> Any:
    """Return ``call`` as the wrapper of ``original``. A compiler skips it, but not the functions that it calls."""
    layer = functools.wraps(original)(call)
    untraced(call.__code__)
    return layer


def _phase(watch: WorkerWatch, original: Any, code: int, *, inside: tuple[int, ...] = ()) -> Any:
    """Return ``original`` so that each call is a phase, except in the phases ``inside`` (by default its own)."""
    codes, main, inside = watch.codes, watch.main, inside or (code,)

    def call(*args: Any, **kwargs: Any) -> Any:
        if is_compiling() or not watch.on or codes[-1] in inside or get_ident() != main:
            return original(*args, **kwargs)
        return watch.within(code, original, args, kwargs)

    return _layer(original, call)


def _functions(watch: WorkerWatch, owner: Any, *, names: tuple[str, ...], code: int, wrappers: dict[int, Any]) -> None:
    """Wrap the named functions of ``owner``. A function with several names gets one wrapper."""
    for name in names:
        original = getattr(owner, name, None)
        if original is None or getattr(original, "__lmres_watch__", False):
            continue
        if id(original) not in wrappers:
            layer = _phase(watch, original, code)
            if "save" in name:
                layer = _saving(watch, layer)
            layer.__lmres_watch__ = True
            wrappers[id(original)] = layer
        setattr(owner, name, wrappers[id(original)])


# -- forwards, steps --------------------------------------------------------------------------------------------------


def _optimizers(watch: WorkerWatch) -> None:
    """Wrap the hooks that torch puts around the ``step`` of each optimizer class when it is first used."""
    base = torch.optim.Optimizer
    hooked = base.profile_hook_step

    def profile_hook_step(func: Any) -> Any:
        return _phase(watch, hooked(func), OPTIMIZER)

    base.profile_hook_step = staticmethod(functools.wraps(hooked)(profile_hook_step))
    torch.cuda.CUDAGraph.replay = _phase(watch, torch.cuda.CUDAGraph.replay, FORWARD)  # some programs call nothing else


# -- input, files -----------------------------------------------------------------------------------------------------


def _loaders(watch: WorkerWatch) -> None:
    from torch.utils.data import dataloader

    base = dataloader._BaseDataLoaderIter
    base.__next__ = _loading(watch, base.__next__, _is_fresh)
    dataloader.DataLoader.__iter__ = _loading(watch, dataloader.DataLoader.__iter__, lambda _: True)


def _is_fresh(iterator: Any) -> bool:
    """Return whether the next batch may be the first one of the process that makes it."""
    return bool(getattr(iterator, "_num_yielded", 0) <= getattr(iterator, "_num_workers", 0))


def _loading(watch: WorkerWatch, original: Any, is_first: Callable[[Any], bool]) -> Any:
    codes, main = watch.codes, watch.main

    def call(self: Any) -> Any:
        if is_compiling() or not watch.on or codes[-1] == LOADER or get_ident() != main:
            return original(self)
        if not is_first(self):
            return watch.within(LOADER, original, (self,), {})
        try:
            watch.first_batch(waits=True)
            return watch.within(LOADER, original, (self,), {})
        finally:
            watch.first_batch(waits=False)

    return _layer(original, call)


def _saving(watch: WorkerWatch, original: Any) -> Any:
    """Return ``original`` so that its calls are counted, in any thread. Not those in memory: they pickle a tensor."""

    def call(*args: Any, **kwargs: Any) -> Any:
        if is_compiling() or not watch.on or any(issubclass(type(a), io.BytesIO) for a in (*args, *kwargs.values())):
            return original(*args, **kwargs)
        watch.saving(1)
        try:
            return original(*args, **kwargs)
        finally:
            watch.saving(-1)

    return _layer(original, call)


def _saving_method(watch: WorkerWatch, kind: str, method: str, module: Any) -> None:
    _functions(watch, getattr(module, kind, None), names=(method,), code=CHECKPOINT_IO, wrappers={})


# -- waiting ----------------------------------------------------------------------------------------------------------


def _waits(watch: WorkerWatch) -> None:
    for kind in (torch.distributed.Work, torch.futures.Future):
        kind.wait = _wait(watch, kind.wait)


def _wait(watch: WorkerWatch, original: Any) -> Any:
    main, device = watch.main, watch.device
    on_device = partial(device.waiting, original)

    def wait(self: Any, *args: Any, **kwargs: Any) -> Any:
        if is_compiling() or not watch.on:
            return original(self, *args, **kwargs)
        thread = get_ident()
        call = on_device if thread in device.waiters else original
        if thread != main:
            return call(self, *args, **kwargs)
        sync, watch.sync = watch.sync, None
        result = watch.within(COLLECTIVE, call, (self, *args), kwargs)
        if sync is not None:
            watch.over(*sync)
        return result

    return _layer(original, wait)

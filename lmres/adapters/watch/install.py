"""Install progress recording in a worker, before any of the program's code runs.

This module wraps functions of torch and of checkpoint libraries, so that each call from the main thread is recorded as
a phase. The wrappers are transparent to ``torch.compile``, and work both inside and outside the wrappers of
``adapters.program``.
"""

import atexit
import contextlib
import importlib
import io
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial
from threading import get_ident

import torch
from torch.compiler import is_compiling, is_dynamo_compiling
from torch.utils.data import dataloader

from lmres.adapters.interpose import checkpoints, patches, table
from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.signals import is_in_kernel_mask
from lmres.adapters.runtime.steps import wrap_optimizer_steps
from lmres.adapters.watch.collectives import CollectiveRecorder
from lmres.adapters.watch.inspector import SIGNAL, start_inspector
from lmres.adapters.watch.worker_watch import BACKWARD, COLLECTIVE, FORWARD, LOADER, OPTIMIZER, WorkerWatch
from lmres.link.messages import WatchStatus


def build(session: WorkerSession) -> WorkerWatch:
    """Install the hooks, start recording, and send the status to the agent.

    If this raises, the wrappers that are already installed only forward their calls.
    """
    torch_folder = os.path.join(os.path.dirname(os.path.abspath(torch.__file__)), "")  # noqa: PTH100, PTH118, PTH120
    watch = WorkerWatch(session, torch_folder, lambda reason: session.send(WatchStatus(armed=False, reason=reason)))
    _wrap_phases(watch)
    if torch.distributed.is_available():
        CollectiveRecorder(watch, session.page).install()

    status = WatchStatus(armed=True)
    if not is_in_kernel_mask(SIGNAL, b"SigCgt", b"SigIgn"):
        status = WatchStatus(armed=True, signal=SIGNAL, stacks_fd=start_inspector(torch.cuda.is_initialized))
    watch.start()

    def on_main_returned() -> None:
        watch.record_main_returned()
        # Another thread may still be training. Record again in the first exit handler, after the threads have ended.
        atexit.register(watch.record_main_returned)

    # ``threading`` runs its exit callbacks when the main module returns, newest first. The callback of thread pools
    # waits for their work, so import that module first.
    importlib.import_module("concurrent.futures.thread")
    vars(threading)["_register_atexit"](on_main_returned)
    atexit.register(_AfterExitHandlers(watch))
    session.send(status)
    return watch


class _AfterExitHandlers:
    """An exit handler that records the start of the teardown, after all other exit handlers have run.

    Being called is not enough, because handlers that were registered earlier run later. This class uses ``__del__``
    instead: ``atexit`` releases its handlers only after all of them have run.
    """

    def __init__(self, watch: WorkerWatch) -> None:
        self._watch = watch
        self._is_exiting = False

    def __call__(self) -> None:
        self._is_exiting = True

    def __del__(self) -> None:
        if self._is_exiting:
            self._watch.record_teardown()


def _wrap_phases(watch: WorkerWatch) -> None:
    """Patch the functions whose calls are recorded as phases."""
    skip_compilation(WorkerWatch.run_in_phase.__code__)

    def as_phase(code: int, *enclosing: int) -> Callable[[Callable[..., object]], Callable[..., object]]:
        """Return a decorator that records calls as the phase ``code``, unless already in it or in ``enclosing``."""
        phase_stack = watch.phase_stack
        main_thread = watch.main_thread_id
        enclosing = (code, *enclosing)

        def wrap(original: Callable[..., object]) -> Callable[..., object]:
            def call(*args: object, **kwargs: object) -> object:
                if is_compiling() or not watch.enabled or phase_stack[-1] in enclosing or get_ident() != main_thread:
                    return original(*args, **kwargs)
                return watch.run_in_phase(code, original, args, kwargs)

            return call

        return wrap

    patches.wrap(table.FORWARDS, torch.nn.Module, "__call__", partial(_wrap_module_call, watch))
    patches.wrap(table.BACKWARDS, torch.autograd, "_engine_run_backward", as_phase(BACKWARD))
    wrap_optimizer_steps(as_phase(OPTIMIZER))
    # Count a CUDA graph replay as a forward pass, because some training loops call nothing else.
    torch.cuda._lazy_call(lambda: patches.wrap(table.CUDA_GRAPHS, torch.cuda.CUDAGraph, "replay", as_phase(FORWARD)))
    patches.wrap(table.LOADERS, dataloader._BaseDataLoaderIter, "__next__", as_phase(LOADER))
    patches.wrap(table.LOADERS, dataloader.DataLoader, "__iter__", as_phase(LOADER))

    for name in checkpoints.SERIALIZATION_OPENERS:
        patches.wrap(table.TORCH_CHECKPOINTS, torch.serialization, name, partial(_wrap_file_opener, watch))
    checkpoints.wrap_checkpoint_functions(partial(_wrap_checkpoint_io, watch), "its checkpoint phases are not recorded")

    if torch.distributed.is_available():
        dist = torch.distributed
        for name in ("init_process_group", "new_group", "_verify_params_across_processes"):
            patches.wrap(table.NEW_GROUPS, dist, name, as_phase(COLLECTIVE), dist.distributed_c10d)
        patches.wrap(table.DESTROY_GROUPS, dist, "destroy_process_group", as_phase(COLLECTIVE), dist.distributed_c10d)
        patches.wrap(table.COLLECTIVE_WAITS, dist, "_broadcast_coalesced", as_phase(COLLECTIVE))
        patches.wrap(table.COLLECTIVE_WAITS, dist.Work, "wait", partial(_wrap_work_wait, watch))


def _wrap_module_call(watch: WorkerWatch, original: Callable[..., object]) -> Callable[..., object]:
    """Wrap ``Module.__call__`` to record a forward phase, except for calls inside a forward or backward pass.

    No other wrapper may share this wrapper's code object. When ``torch.profiler`` records stacks, it assumes without
    checking that ``self`` is a module in every frame that runs this code.
    """
    phase_stack = watch.phase_stack
    main_thread = watch.main_thread_id

    def call(self: torch.nn.Module, *args: object, **kwargs: object) -> object:
        if is_dynamo_compiling() or phase_stack[-1] in (FORWARD, BACKWARD):  # the fast path, for submodules
            return original(self, *args, **kwargs)
        if is_compiling() or not watch.enabled or get_ident() != main_thread:
            return original(self, *args, **kwargs)
        return watch.run_in_phase(FORWARD, original, (self, *args), kwargs)

    return call


def _wrap_checkpoint_io(watch: WorkerWatch, original: Callable[..., object], saves: bool) -> Callable[..., object]:
    def call(*args: object, **kwargs: object) -> object:
        if is_compiling():
            return original(*args, **kwargs)
        with watch.checkpoint_io(saves=saves):
            return original(*args, **kwargs)

    return call


def _wrap_file_opener(
    watch: WorkerWatch, original: Callable[..., contextlib.AbstractContextManager[object]]
) -> Callable[..., object]:
    """Wrap the context manager in which ``torch.save`` or ``torch.load`` works, to record checkpoint I/O.

    Writing to a ``BytesIO`` does not count as a save, because that is how a tensor is pickled.
    """

    @contextlib.contextmanager
    def opened(target: object, *mode: str) -> Iterator[object]:
        saves = mode != ("rb",) and not issubclass(type(target), io.BytesIO)
        with watch.checkpoint_io(saves=saves), original(target, *mode) as file:
            yield file

    return lambda *args, **kwargs: opened(*args, *kwargs.values())


def _wrap_work_wait(watch: WorkerWatch, original: Callable[..., object]) -> Callable[..., object]:
    """Wrap ``Work.wait`` to record a collective phase, and the completion of a pending synchronous operation."""
    main_thread = watch.main_thread_id
    timeline = watch.timeline
    wait_in_span = partial(timeline.run_in_wait_span, original)

    def wait(self: object, *args: object, **kwargs: object) -> object:
        if is_compiling() or not watch.enabled:
            return original(self, *args, **kwargs)
        thread = get_ident()
        call = wait_in_span if thread in timeline.waiters else original
        if thread != main_thread:
            return call(self, *args, **kwargs)

        sync_op = watch.pending_sync_op
        watch.pending_sync_op = None
        result = watch.run_in_phase(COLLECTIVE, call, (self, *args), kwargs)
        if sync_op is not None:
            watch.record_op_completed(*sync_op)
        return result

    return wait

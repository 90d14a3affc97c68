"""Install progress recording in a worker, before any of the program's code runs.

This module wraps functions of torch and of checkpoint libraries, so that each call from the main thread is recorded as
a phase. The wrappers are transparent to ``torch.compile``. Forwards, backward passes and optimizer steps arrive through
``runtime.step_hooks``.
"""

import atexit
import contextlib
import importlib
import io
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial

import torch
from torch.compiler import is_compiling
from torch.utils.data import dataloader

from lmres.adapters.detectors.watch import group_timeouts
from lmres.adapters.detectors.watch.collectives import CollectiveRecorder
from lmres.adapters.detectors.watch.inspector import start_inspector
from lmres.adapters.detectors.watch.sampling import StepSampler
from lmres.adapters.detectors.watch.worker_watch import WorkerWatch
from lmres.adapters.interpose import checkpoints, patches, table
from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.runtime import step_hooks
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.stack_file import SIGNAL
from lmres.adapters.runtime.step_hooks import BACKWARD, COLLECTIVE, FORWARD, LOADER
from lmres.link.messages import WatchStatus
from lmres.link.settings import WatchSettings


def build(session: WorkerSession, settings: WatchSettings) -> tuple[WorkerWatch, StepSampler]:
    """Install the hooks, start recording, and send the status to the agent.

    If this raises, the wrappers that are already installed only forward their calls.
    """
    torch_folder = os.path.join(os.path.dirname(os.path.abspath(torch.__file__)), "")  # noqa: PTH100, PTH118, PTH120
    watch = WorkerWatch(session, torch_folder, lambda reason: session.send(WatchStatus(armed=False, reason=reason)))
    collectives = CollectiveRecorder(watch, session.page)
    sampler = StepSampler(watch, collectives, session, settings)
    _wrap_phases(watch, sampler)
    group_timeouts.install(session)
    collectives.install()
    collectives.measure_dispatch()

    status = WatchStatus(armed=True)
    stacks_fd = start_inspector(torch.cuda.is_initialized, sampler.reader.request_read, sampler.reader.is_connecting)
    if stacks_fd is not None:
        status = WatchStatus(armed=True, signal=SIGNAL, stacks_fd=stacks_fd)
        sampler.has_inspector = True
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
    return watch, sampler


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


def _wrap_phases(watch: WorkerWatch, sampler: StepSampler) -> None:
    """Patch the functions whose calls are recorded as phases."""
    skip_compilation(WorkerWatch.run_in_phase.__code__)
    skip_compilation(WorkerWatch.run_step_phase.__code__)

    def as_phase(code: int) -> Callable[[Callable[..., object]], Callable[..., object]]:
        """Return a decorator that records calls as the phase ``code``."""

        def wrap(original: Callable[..., object]) -> Callable[..., object]:
            def call(*args: object, **kwargs: object) -> object:
                if is_compiling():
                    return original(*args, **kwargs)
                return watch.run_step_phase(code, original, args, kwargs)

            return call

        return wrap

    def wrap_destroy(original: Callable[..., object]) -> Callable[..., object]:
        def destroy(*args: object, **kwargs: object) -> object:
            sampler.on_group_destroyed(args[0] if args else kwargs.get("group"))
            return watch.run_step_phase(COLLECTIVE, original, args, kwargs)

        return destroy

    step_hooks.record_phases(watch.run_step_phase, watch.phase_stack)
    step_hooks.wrap_module_calls()
    if not patches.is_installed(table.BACKWARDS):
        patches.wrap(table.BACKWARDS, torch.autograd, "_engine_run_backward", as_phase(BACKWARD))
    # Count a CUDA graph replay as a forward pass, because some training loops call nothing else.
    torch.cuda._lazy_call(lambda: patches.wrap(table.CUDA_GRAPHS, torch.cuda.CUDAGraph, "replay", as_phase(FORWARD)))
    patches.wrap(table.LOADERS, dataloader._BaseDataLoaderIter, "__next__", as_phase(LOADER))
    patches.wrap(table.LOADERS, dataloader.DataLoader, "__iter__", as_phase(LOADER))

    for name in checkpoints.SERIALIZATION_OPENERS:
        patches.wrap(table.TORCH_CHECKPOINTS, torch.serialization, name, partial(_wrap_file_opener, watch))
    checkpoints.wrap_checkpoint_functions(partial(_wrap_checkpoint_io, watch), "its checkpoint phases are not recorded")

    dist = torch.distributed
    for name in ("init_process_group", "new_group", "_verify_params_across_processes"):
        patches.wrap(table.NEW_GROUPS, dist, name, as_phase(COLLECTIVE), dist.distributed_c10d)
    patches.wrap(table.DESTROY_GROUPS, dist, "destroy_process_group", wrap_destroy, dist.distributed_c10d)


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

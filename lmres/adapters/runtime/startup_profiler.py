"""A sampling profiler that measures where a restarted worker spends its time before the first step.

A background thread periodically classifies the main thread's stack, and adds the time since the previous sample to that
category. Sampling needs no patches and also covers imports and libraries. ``rendezvous.phases`` has the display names
of the categories.
"""

import _thread
import signal
import time
from types import FrameType

from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.link.messages import StartTimes
from lmres.system.thread_frames import current_frames

MIN_INTERVAL_S = 0.01
INTERVAL_FRACTION = 0.005
"""The sampling interval, as a fraction of the elapsed time."""
MAX_DURATION_S = 7200.0
"""Sampling stops after this time, because a program without a torch optimizer may never report a step."""

_CATEGORY_PREFIXES = {
    "imports": ("importlib._bootstrap:_find_and_load",),
    "process_group": (
        "torch.distributed.distributed_c10d:init_process_group",
        "torch.distributed.distributed_c10d:new_",
        "torch.distributed.distributed_c10d:split_group",
    ),
    "own_checkpoint": (
        "torch.distributed.checkpoint.",
        "torch.serialization:",
        "safetensors.",
        "torch.nn.modules.module:load_state_dict",
        "torch.optim.optimizer:load_state_dict",
        "megatron.core.dist_checkpointing.",
        "deepspeed.runtime.engine:load_checkpoint",
    ),
    "data": (
        "torch.utils.data.",
        "torchdata.",
        "datasets.",
        "megatron.core.datasets.",
        "lmres.adapters.loaders.mover",
    ),
    "compilation": (
        "torch._dynamo.convert_frame:",
        "torch._inductor.compile_fx:",
        "torch.utils.cpp_extension:",
        "triton.compiler.",
        "triton.runtime.autotuner:",
    ),
    "restore": ("lmres.autoresume.resume.resumer:", "lmres.gemini.client.worker:"),
}
"""Prefixes of ``module:function`` for each category. The innermost matching frame determines the category."""
_FALLBACK_PREFIXES = {
    "computing": ("torch.nn.modules.module:_call_impl", "torch.autograd", "torch.optim.optimizer:wrapper"),
    "model": (
        "torch.nn.",
        "torch.optim.",
        "torch.distributed.fsdp.",
        "torch.distributed.tensor.",
        "transformers.model",
    ),
}
"""Used if no frame matches ``_CATEGORY_PREFIXES``. The first category that matches any frame is chosen."""


def classify_stack(frame: FrameType | None) -> str:
    """Return the startup category of the stack that ends at this frame."""
    names = []
    while frame is not None:
        name = f"{frame.f_globals.get('__name__')}:{frame.f_code.co_name}"
        frame = frame.f_back
        for category, prefixes in _CATEGORY_PREFIXES.items():
            if name.startswith(prefixes):
                return category
        names.append(name)

    for category, prefixes in _FALLBACK_PREFIXES.items():
        if any(name.startswith(prefixes) for name in names):
            return category
    return "other"


class StartupProfiler:
    """Profiles the startup of one worker. Must be created in the main thread, after torch is imported."""

    def __init__(self, session: WorkerSession) -> None:
        self._session = session
        self._main_thread_id = _thread.get_ident()
        self._start_s = time.monotonic()
        self._seconds_by_category: dict[str, float] = {}
        self._is_finished = False
        # The new thread inherits this mask, so signals still interrupt the program's threads. It is started through
        # ``_thread`` so that ``threading`` does not list it.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            _thread.start_new_thread(self._sample_loop, ())
        except RuntimeError:  # out of threads, so the incident will have no breakdown of the startup time
            self._is_finished = True
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _sample_loop(self) -> None:
        last_sample_s = self._start_s
        while not self._is_finished and last_sample_s < self._start_s + MAX_DURATION_S:
            time.sleep(max(MIN_INTERVAL_S, INTERVAL_FRACTION * (last_sample_s - self._start_s)))
            category = classify_stack(current_frames().get(self._main_thread_id))
            now_s = time.monotonic()
            self._seconds_by_category[category] = self._seconds_by_category.get(category, 0.0) + now_s - last_sample_s
            last_sample_s = now_s

    def on_step(self) -> None:
        """Stop sampling at the first step, and send the time per category to the agent."""
        if not self._is_finished:
            self._is_finished = True
            self._session.send(StartTimes(int(self._start_s * 1000), self._seconds_by_category.copy()))

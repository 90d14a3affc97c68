"""Find out where a restarted worker spends its time until its first step.

A thread looks at the stack of the main thread now and then, and gives the time since its last look to the part that
the stack shows. That needs no patch, and also sees imports and libraries. ``rendezvous.phases`` names the parts.
"""

import _thread
import signal
import time
from types import FrameType

from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.link.messages import StartTimes
from lmres.system.thread_frames import current_frames

MIN_PAUSE_S = 0.01
PAUSE_SHARE = 0.005
"""The pause between two looks grows with the time so far."""
MAX_S = 7200.0
"""A program without an optimizer of torch may never show a step."""

_CLEAR = {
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
        "lmres.adapters.program.loaders.mover",
    ),
    "compilation": (
        "torch._dynamo.convert_frame:",
        "torch._inductor.compile_fx:",
        "torch.utils.cpp_extension:",
        "triton.compiler.",
        "triton.runtime.autotuner:",
    ),
    "restore": ("lmres.adapters.resume.resumer:", "lmres.gemini.client.worker:"),
}
"""The beginnings of ``module:function``. The innermost frame that has one decides."""
_ELSE = {
    "computing": ("torch.nn.modules.module:_call_impl", "torch.autograd", "torch.optim.optimizer:wrapper"),
    "model": (
        "torch.nn.",
        "torch.optim.",
        "torch.distributed.fsdp.",
        "torch.distributed.tensor.",
        "transformers.model",
    ),
}
"""Without such a frame, the first of these that is anywhere in the stack."""


def part_of(frame: FrameType | None) -> str:
    """Return the part of the start to which the stack below this frame belongs."""
    names = []
    while frame is not None:
        name = f"{frame.f_globals.get('__name__')}:{frame.f_code.co_name}"
        frame = frame.f_back
        for category, prefixes in _CLEAR.items():
            if name.startswith(prefixes):
                return category
        names.append(name)

    for category, prefixes in _ELSE.items():
        if any(name.startswith(prefixes) for name in names):
            return category
    return "other"


class StartParts:
    """Samples the start of one worker. Create it in the main thread, when torch has been imported."""

    def __init__(self, session: WorkerSession) -> None:
        self._session = session
        self._main = _thread.get_ident()
        self._began_s = time.monotonic()
        self._spent: dict[str, float] = {}
        self._is_over = False
        # The thread inherits the mask: a signal must interrupt the program's threads. ``threading`` does not list it.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            _thread.start_new_thread(self._look, ())
        except RuntimeError:  # no thread is left, so the incident has no parts
            self._is_over = True
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _look(self) -> None:
        last_sample_s = self._began_s
        while not self._is_over and last_sample_s < self._began_s + MAX_S:
            time.sleep(max(MIN_PAUSE_S, PAUSE_SHARE * (last_sample_s - self._began_s)))
            category = part_of(current_frames().get(self._main))
            now_s = time.monotonic()
            self._spent[category] = self._spent.get(category, 0.0) + now_s - last_sample_s
            last_sample_s = now_s

    def at_step(self) -> None:
        """Report the parts, after the first step."""
        if not self._is_over:
            self._is_over = True
            self._session.send(StartTimes(int(self._began_s * 1000), self._spent.copy()))

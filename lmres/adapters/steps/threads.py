"""Decide which thread is the training thread, if a program trains outside its main thread."""

import sys
import threading

from lmres.adapters.interpose import training_thread
from lmres.adapters.runtime import device_waits
from lmres.adapters.runtime.call_stack import program_stack
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.internal import DISABLED_DEPTH

MULTIPLE_THREADS_REASON = (
    "the training is spread over several threads, whose positions cannot be restored together. Run the whole training"
    " loop in one thread, or let the program save checkpoints"
)


def on_other_thread(engine: StepEngine, *, builds_optimizer: bool = False) -> None:
    """Handle a training forward, or the creation of an optimizer, outside the training thread.

    The calling thread becomes the training thread if no training loop has started. A forward counts only in the main
    thread or in code that mentions ``backward``, so a thread that only runs evaluation or inference is ignored.
    """
    if device_waits.is_in_backward():  # activation checkpointing repeats forwards in autograd's thread
        return
    has_begun = engine.has_loop_started or engine.phase == "seek" or engine.steps > 1
    if engine.inside >= DISABLED_DEPTH:
        return
    if has_begun and (training_thread.is_main() or builds_optimizer):
        return

    is_main = threading.current_thread() is threading.main_thread()
    is_training = builds_optimizer or (is_main and not has_begun) or _stack_mentions_backward()
    if not is_training:
        return
    if not has_begun:
        if not engine.inside:
            training_thread.claim()
        return

    engine.protection.refuse_after_step(MULTIPLE_THREADS_REASON)
    if all(thread.ident != training_thread.ident for thread in threading.enumerate()):
        training_thread.claim()


def _stack_mentions_backward() -> bool:
    return any("backward" in name for caller in program_stack(sys._getframe()) for name in caller.f_code.co_names)

"""The format in which a worker reports its thread stacks to its agent.

The worker has a thread named ``INSPECTOR_THREAD`` that waits for a signal. On each signal, the thread appends one line
of JSON, a ``WorkerStacks``, to a file in memory. This module imports neither torch nor msgspec.
"""

import json
from dataclasses import asdict, dataclass

INSPECTOR_THREAD = "lmres-inspector"
"""The name of the thread in ``/proc``, by which the agent finds it. The kernel keeps 15 characters."""
STACKS_FILE = "lmres-stacks"
MAX_FRAMES = 300
MAX_THREADS = 256
OMITTED_FRAMES = "..."
"""Placeholder for the outermost frames of a stack that is deeper than ``MAX_FRAMES``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ThreadStack:
    """The Python stack of one thread.

    Attributes:
        frames: Outermost first, each as ``FILE:LINE FUNCTION``.
        name: The name in ``threading``. Empty for a thread that native code has started, such as autograd's.
        native_id: The thread id in the worker's PID namespace, or 0 if it is unknown.
        instruction: The bytecode offset in the innermost frame. It shows progress within one line.
        takes_lock: For the main thread, whether its innermost line has a ``with`` or calls an ``acquire``.
    """

    frames: tuple[str, ...]
    name: str = ""
    native_id: int = 0
    instruction: int = 0
    takes_lock: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerStacks:
    """The stacks of a worker's Python threads at one moment.

    Attributes:
        uses_gpu: Whether the worker has initialized CUDA.
        is_connecting: Whether the main thread is inside the first launch of an operation on a group, and nothing else
            is in flight. NCCL connects there, which takes minutes on thousands of GPUs.
        loader_pids: The workers of a data loader from which the main thread awaits a batch, by their ids in the
            worker's PID namespace.
    """

    main: ThreadStack
    others: tuple[ThreadStack, ...] = ()
    uses_gpu: bool = False
    is_connecting: bool = False
    loader_pids: tuple[int, ...] = ()

    def encode(self) -> bytes:
        return json.dumps(asdict(self)).encode() + b"\n"

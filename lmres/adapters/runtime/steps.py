"""Count completed optimizer steps, without changes to the program.

The ``step`` of each optimizer is wrapped. A program may have several optimizers (GANs, one per
parameter, a second phase). **A new step begins when an optimizer steps that has already stepped in the current one**
(``Rounds``). The time of the last step is that of the last optimizer. A step that a gradient scaler skips is not
counted. For a step inside a compiled graph, see ``compiled_steps``.
"""

import inspect
import os
import sys
import time
import weakref
from collections.abc import Callable
from typing import Any

import torch.cuda.graphs
from torch.compiler import is_compiling
from torch.optim.optimizer import Optimizer

from lmres.adapters.interpose import compiled_steps, patches, table
from lmres.adapters.interpose.imports import take_out
from lmres.adapters.runtime import graphs
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.reporter import report_modules
from lmres.link.files import checksum, written_files
from lmres.link.messages import FirstStep, KeptOpen
from lmres.link.page import COUNTERS, COUNTERS_AT, FIRST, FIRST_AT, NOTE, SAVES_AT
from lmres.system.classes import subclasses

MAX_KEPT_OPEN = 2000
_LEAST_PAUSE_S = 0.2
_PAUSE_FACTOR = 5000
"""The pause between two looks at the open files, as a multiple of the time that a look takes."""
_layers: weakref.WeakSet[Callable[..., object]] = weakref.WeakSet()
"""The wrappers that ``around_steps`` has made."""


def around_steps(make: Callable[[Any], Any]) -> None:
    """Put ``make(step)`` in the place of each optimizer's ``step``, inside the hooks that torch adds to it."""
    add_torch_hooks = Optimizer.profile_hook_step

    def wrap(step: Callable[..., object]) -> object:
        wrapper = patches.layer(step, make(step))
        _layers.add(wrapper)
        return add_torch_hooks(wrapper)

    add_all_hooks = patches.layer(add_torch_hooks, wrap)
    patches.put(table.OPTIMIZERS, Optimizer, "profile_hook_step", staticmethod(add_all_hooks))
    for cls in subclasses(Optimizer):  # an import for a warm start may have used one already
        if getattr(vars(cls).get("step"), "hooked", False):
            unwrapped = inspect.unwrap(vars(cls)["step"].__wrapped__, stop=lambda function: function not in _layers)
            step = add_all_hooks(unwrapped)
            step.hooked = True
            patches.put(table.INHERITED_STEPS, cls, "step", step)


class Rounds:
    """Count training steps, however many optimizers the program has."""

    __slots__ = ("count", "stepped")

    def __init__(self, count: int = 0) -> None:
        self.count = count
        self.stepped: set[int] = set()

    def add(self, optimizer: int) -> bool:
        """Record that an optimizer has stepped. Return whether this began a new step."""
        if self.stepped and optimizer not in self.stepped:
            self.stepped.add(optimizer)
            return False
        self.stepped = {optimizer}
        self.count += 1
        return True


class StepCounter:
    """Write the step count to the progress page, and report the first step of this process to the agent.

    Normally it counts the steps that optimizers complete. Code that restores a step knows the count better: it calls
    ``follow`` to take over, and then ``reached`` after each step. ``each_step`` is called after every new step; it must
    be cheap and must not raise.
    """

    def __init__(self, session: WorkerSession, each_step: Callable[[], None]) -> None:
        self._session = session
        self._each_step = each_step
        self._step = 0
        self._made = 0
        self._rounds = Rounds()
        self._is_led = False
        self._next_look_s = 0.0
        self._kept_open: KeptOpen | None = None

    def install(self) -> None:
        """Start counting."""
        around_steps(self._counting)
        compiled_steps.listeners.append(self.stepped)
        torch.cuda._lazy_call(lambda: graphs.install(torch.cuda.graphs))

    def follow(self, step: int) -> None:
        """From now on only ``reached`` sets the count. ``step`` steps are complete already."""
        self._is_led = True
        self._step = step
        COUNTERS.pack_into(self._session.page, COUNTERS_AT, step, 0)

    def count(self) -> None:
        """Count the steps that optimizers complete again, continuing from the current count."""
        self._is_led = False
        self._rounds = Rounds(self._step)

    def reached(self, step: int) -> None:
        """Record that ``step`` steps are complete, one more than before."""
        now_ns = time.monotonic_ns()
        self._rise(step, now_ns)
        COUNTERS.pack_into(self._session.page, COUNTERS_AT, step, now_ns)

    def stepped(self, optimizer: object) -> None:
        """Record that an optimizer has completed a step."""
        if graphs.with_replays(lambda: self.stepped(optimizer)) or self._is_led:
            return
        now_ns = time.monotonic_ns()
        if self._rounds.add(id(optimizer)):
            self._rise(self._rounds.count, now_ns)
        COUNTERS.pack_into(self._session.page, COUNTERS_AT, self._step, now_ns)

    def _counting(self, original: Callable[..., object]) -> Callable[..., object]:
        """Wrap a ``step``. A global post-step hook would be traced with a compiled step, and add graph breaks."""

        def step(optimizer: Optimizer, /, *args: object, **kwargs: object) -> object:
            result = original(optimizer, *args, **kwargs)
            if is_compiling():
                compiled_steps.note(optimizer)
            else:
                self.stepped(optimizer)
            return result

        return step

    def _rise(self, step: int, moment: int) -> None:
        self._step = step
        self._made += 1
        self._each_step()
        session = self._session
        if not session.attached:
            return

        if time.monotonic() >= self._next_look_s:
            (active_saves,) = NOTE.unpack_from(session.page, SAVES_AT)
            if not active_saves:
                self._report_open_files()  # not while another thread saves

        if self._made == 1:
            FIRST.pack_into(session.page, FIRST_AT, moment)
            session.send(FirstStep(step))
        elif self._made == 2 and session.import_order in sys.meta_path:  # a program that execs must not start warm
            report_modules(session)
            take_out(session.import_order)

    def _report_open_files(self) -> None:
        """Report the files that the program keeps open, if they have changed."""
        start_s = time.monotonic()
        start_cpu_s = time.thread_time()
        paths = written_files(os.getpid())[:MAX_KEPT_OPEN]
        message = KeptOpen(frozenset(map(checksum, paths)))
        scan_cpu_s = time.thread_time() - start_cpu_s
        self._next_look_s = start_s + max(_LEAST_PAUSE_S, _PAUSE_FACTOR * scan_cpu_s)

        if message != self._kept_open and self._session.send(message):
            self._kept_open = message


patches.untraced(StepCounter.stepped.__code__, all_below=True)

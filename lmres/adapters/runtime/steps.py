"""Count completed optimizer steps, without changes to the program.

A global post-step hook is registered in ``torch.optim``. A program may have several optimizers (GANs, one per
parameter, a second phase). **A new step begins when an optimizer steps that has already stepped in the current one**
(``Rounds``). The time of the last step is that of the last optimizer. A step that a gradient scaler skips is not
counted. A compiled ``step`` is counted, because the hook runs outside the graph.
"""

import os
import sys
import time
from collections.abc import Callable
from typing import Any

import torch.cuda.graphs
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from lmres.adapters.interpose import patches, table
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


def around_steps(make: Callable[[Any], Any]) -> None:
    """Put ``make(step)`` in the place of each optimizer's ``step``, inside the hooks that torch adds to it."""
    hooked = Optimizer.profile_hook_step
    with_ours = patches.layer(hooked, lambda step: hooked(patches.layer(step, make(step))))
    patches.put(table.OPTIMIZERS, Optimizer, "profile_hook_step", staticmethod(with_ours))
    for kind in subclasses(Optimizer):  # an import for a warm start may have used one already
        if getattr(vars(kind).get("step"), "hooked", False):
            step = with_ours(vars(kind)["step"].__wrapped__)
            step.hooked = True
            patches.put(table.INHERITED_STEPS, kind, "step", step)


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
        register_optimizer_step_post_hook(self.hook())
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
        moment = time.monotonic_ns()
        self._rise(step, moment)
        COUNTERS.pack_into(self._session.page, COUNTERS_AT, step, moment)

    def hook(self) -> Callable[[object, object, object], None]:
        pack, at, now_ns = COUNTERS.pack_into, COUNTERS_AT, time.monotonic_ns
        session = self._session

        def count_step(optimizer: object, args: object, kwargs: object) -> None:
            if graphs.with_replays(lambda: count_step(optimizer, args, kwargs)) or self._is_led:
                return
            moment = now_ns()
            if self._rounds.add(id(optimizer)):
                self._rise(self._rounds.count, moment)
            pack(session.page, at, self._step, moment)

        # This is what ``torch.compiler.disable`` sets, without its import. A compiled step must not trace the hook.
        count_step._torchdynamo_disable = True  # type: ignore[attr-defined]
        return count_step

    def _rise(self, step: int, moment: int) -> None:
        self._step = step
        self._made += 1
        self._each_step()
        session = self._session
        if not session.attached:
            return
        if time.monotonic() >= self._next_look_s and not NOTE.unpack_from(session.page, SAVES_AT)[0]:
            self._report_open_files()  # not while another thread saves
        if self._made == 1:
            FIRST.pack_into(session.page, FIRST_AT, moment)
            session.send(FirstStep(step))
        elif self._made == 2 and session.import_order in sys.meta_path:  # a program that execs must not start warm
            report_modules(session)
            take_out(session.import_order)

    def _report_open_files(self) -> None:
        """Report the files that the program keeps open, if they have changed."""
        began_s, work_s = time.monotonic(), time.thread_time()
        found = KeptOpen(frozenset(map(checksum, written_files(os.getpid())[:MAX_KEPT_OPEN])))
        self._next_look_s = began_s + max(_LEAST_PAUSE_S, _PAUSE_FACTOR * (time.thread_time() - work_s))
        if found != self._kept_open and self._session.send(found):
            self._kept_open = found

"""Install the engine, its patches and the state keeper in this process, before any code of the program runs."""

from __future__ import annotations

import atexit
import os
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from lmres.adapters import frameworks
from lmres.adapters.frameworks import own
from lmres.adapters.resume import reads_env
from lmres.adapters.resume.checkpointer import Checkpointer
from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.limits import Limits
from lmres.adapters.resume.patches import (
    caches,
    collectives,
    compilers,
    compute,
    cycles,
    loaders,
    loads,
    orders,
    scalars,
    steps,
)
from lmres.adapters.resume.settings import ResumeSettings
from lmres.adapters.resume.writes import outputs, suppress, tensorboard
from lmres.adapters.runtime.untraced import untraced

if TYPE_CHECKING:
    from lmres.adapters.bootstrap.protect import Reporter

PROGRESS_EVERY_S = 5.0
LIMIT_S = 30.0
"""The longest that one internal call may block the program. Copying takes a second for each 5 to 10 GB of state."""


class Attachment:
    """Holds what was installed in this process."""

    def __init__(self, engine: ResumeEngine, keeper: Checkpointer, muted: suppress.Effects) -> None:
        self.engine = engine
        self.keeper = keeper
        self.effects = muted

    def settle(self) -> None:
        """Clean up after the program has failed: restore its output, and finish the current capture. A capture shows
        whether the state is finite, and that must be known before the failure is reported."""
        if self.engine.skipping:
            self.effects.say(f"lmres: the program failed during fast-forward, after step {self.engine.steps}")
        self.engine.end_return()
        self.engine.before_step()


def build(
    settings: ResumeSettings,
    vault: Any,
    restored: Any,
    report: Reporter,
    on_step: Callable[[int], None],
) -> Attachment:
    """Install everything. ``vault`` is a ``WorkerVault``; ``restored`` is the state it gave for this worker start.
    Raises StateError when the state cannot be read."""
    engine = ResumeEngine(
        resume_step=settings.resume_step if restored is not None else 0,
        on_step=on_step,
        on_problem=report.off,
        limit=Limits(LIMIT_S),
    )
    for ours in (ResumeEngine.forward, ResumeEngine.attempted, ResumeEngine.before_step, ResumeEngine.read):
        untraced(ours.__code__, all_below=True)
    engine.jump = settings.resume == "env"
    engine.begins_late = settings.resume == "framework"
    engine.may_jump = settings.resume in ("auto", "framework")
    if settings.resume in ("auto", "framework"):
        reads_env.watch(engine)
    scalars.install(engine)
    forwards = compute.install(engine)
    for framework in frameworks.FRAMEWORKS:
        framework.install(engine, forwards)
    steps.install(engine)
    collectives.install(engine)
    orders.install(engine)
    caches.install(engine)
    tensorboard.install(engine)
    noted = loaders.install(engine)
    cycles.install(noted)
    compilers.install(engine)
    muted = suppress.Effects(engine)
    if engine.resume_step or settings.steps_made:
        loads.watch(engine)
    keeper = Checkpointer(engine, settings, vault, restored, noted, report)
    keeper.prepare()
    outputs.Outputs(engine, muted)
    engine.keeper = keeper
    if settings.adapter is not None:
        own.add(settings.adapter, engine, forwards)
    atexit.register(engine.ended)
    os.register_at_fork(after_in_child=lambda: _pass_through(engine))
    ResumeReporter(engine, muted)
    return Attachment(engine, keeper, muted)


def _pass_through(engine: ResumeEngine) -> None:
    """Switch protection off in a forked child, which is not the worker."""
    engine.step_aside()
    atexit.unregister(engine.ended)


class ResumeReporter:
    """Logs the progress of fast-forward on standard error: its start, a line every few seconds, and its end."""

    def __init__(self, engine: ResumeEngine, muted: suppress.Effects) -> None:
        self._engine = engine
        self._muted = muted
        self._began = self._told = 0.0
        self._first = 0
        engine.on_return.append(self._begin)
        engine.on_arrival.append(self._end)
        engine.on_skipped = self._skipped

    def _begin(self) -> None:
        self._began = self._told = time.monotonic()
        self._first = self._engine.steps
        self._muted.say(
            f"lmres: returning to step {self._engine.resume_step}: the program's loop repeats the steps from"
            f" {self._first} on without computing them, and its output is suppressed"
        )

    def _skipped(self, step: int) -> None:
        now = time.monotonic()
        if now - self._told >= PROGRESS_EVERY_S:
            self._told = now
            self._muted.say(f"lmres: returning to step {self._engine.resume_step}: step {step} reached")

    def _end(self) -> None:
        steps = self._engine.steps - self._first
        self._muted.say(f"lmres: {steps} steps skipped in {time.monotonic() - self._began:.2f} s")

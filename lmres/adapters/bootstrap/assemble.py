"""Install the engine, its patches and the checkpointer in this process, before any code of the program runs."""

from __future__ import annotations

import atexit
import os
import time
from collections.abc import Callable
from typing import Any

from lmres.adapters.frameworks import builtin, own
from lmres.adapters.resume import reads_env
from lmres.adapters.resume.checkpointer import Checkpointer
from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.findings import Findings
from lmres.adapters.resume.limits import Limits
from lmres.adapters.resume.patches import (
    caches,
    checkpoint_loads,
    collectives,
    compilers,
    compute,
    cycles,
    loaders,
    orders,
    scalars,
    steps,
)
from lmres.adapters.resume.pause import PAUSE_ROUNDS
from lmres.adapters.resume.settings import ResumeSettings
from lmres.adapters.resume.writes import outputs, suppress, tensorboard
from lmres.adapters.runtime import graphs
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.runtime.untraced import untraced
from lmres.adapters.spi.engine import Position
from lmres.errors import ResumeError, StateError

PROGRESS_EVERY_S = 5.0
LIMIT_S = 30.0
"""The longest that one internal call may block the program. A large state gets more, as in a pause."""


class Attachment:
    """Holds what was installed in this process."""

    def __init__(self, engine: ResumeEngine, checkpointer: Checkpointer, suppressor: suppress.Suppressor) -> None:
        self.engine = engine
        self.checkpointer = checkpointer
        self.suppressor = suppressor

    def settle(self) -> None:
        """Clean up after the program has failed: restore its output, and finish the current capture. A capture shows
        whether the state is finite, and that must be known before the failure is reported."""
        if self.engine.skipping:
            self.suppressor.say(f"lmres: the program failed during fast-forward, after step {self.engine.steps}")
        self.engine.end_return()
        self.engine.before_step()
        if self.engine.checkpointer is not None and not graphs.is_recording():
            self.checkpointer.settle()


def build(
    settings: ResumeSettings,
    vault: Any,
    restored: Any,
    report: Reporter,
    on_step: Callable[[int], None],
    *,
    on_failure: Callable[[ResumeError | StateError], None],
    on_aside: Callable[[], None] | None = None,
    is_replica: bool = False,
) -> Attachment:
    """Install everything. ``vault`` is a ``WorkerVault``; ``restored`` is the state it gave for this worker start.
    ``ResumeEngine`` describes the callbacks. Raises StateError when the state cannot be read, and
    ReshardRefused."""
    builtin.register()
    findings, inner_step = Findings(), steps.InnerStep()
    resume = "auto" if settings.resume == "hop" else settings.resume
    after_step: list[Callable[[int], None]] = []

    def on_step_with_hops(step: int) -> None:
        on_step(step)
        for call in after_step:
            call(step)

    engine = ResumeEngine(
        resume_step=settings.resume_step if restored is not None else 0,
        resume=resume,
        on_step=on_step_with_hops if settings.resume == "hop" else on_step,
        on_problem=report.off,
        on_failure=on_failure,
        on_aside=on_aside,
        limit=Limits(LIMIT_S, lambda: PAUSE_ROUNDS * vault.round_s),
        has_failed=settings.failures > 0,
        is_replica=is_replica,
    )
    for ours in (ResumeEngine.forward, ResumeEngine.attempted, ResumeEngine.before_step, ResumeEngine.read):
        untraced(ours.__code__, all_below=True)
    if resume in ("auto", "framework"):
        reads_env.watch(engine)
    scalars.install(engine)
    forwards = compute.install(engine, inner_step)
    for framework in builtin.FRAMEWORKS:
        framework.install(engine, forwards)
    steps.install(engine, inner_step)
    collectives.install(engine)
    orders.install(engine, findings)
    caches.install(engine)
    tensorboard.install(engine)
    noted = loaders.install(engine)
    cycles.install(noted)
    compilers.install(engine)
    suppressor = suppress.Suppressor(engine)
    noted.followers.set_up(takes=settings.resume != "hop", uses=not settings.failures, say=suppressor.say)
    if engine.resume_step or settings.steps_made:
        checkpoint_loads.watch(engine)
    checkpointer = Checkpointer(engine, settings, vault, restored, noted, report, findings)
    checkpointer.prepare()
    outputs.Outputs(engine, suppressor, findings)
    engine.protect_with(checkpointer)
    if settings.resume == "hop":
        from lmres.adapters.hop.hopper import Hopper

        after_step.append(Hopper(engine, noted, findings, has_failed=settings.failures > 0).stepped)
    if settings.adapter is not None:
        own.add(settings.adapter, engine, forwards)
    atexit.register(engine.ended)
    os.register_at_fork(after_in_child=lambda: _pass_through(engine))
    ResumeReporter(engine, suppressor)
    return Attachment(engine, checkpointer, suppressor)


def _pass_through(engine: ResumeEngine) -> None:
    """Switch protection off in a forked child, which is not the worker."""
    engine.step_aside()
    atexit.unregister(engine.ended)


class ResumeReporter:
    """Logs the progress of fast-forward on standard error: its start, a line every few seconds, and its end."""

    def __init__(self, engine: Position, suppressor: suppress.Suppressor) -> None:
        self._engine = engine
        self._suppressor = suppressor
        self._began = self._told = 0.0
        self._first = 0
        engine.hooks.began.append(self._begin)
        engine.hooks.ended.append(self._end)
        engine.hooks.skipped.append(self._skipped)

    def _begin(self) -> None:
        self._began = self._told = time.monotonic()
        self._first = self._engine.steps
        self._suppressor.say(
            f"lmres: returning to step {self._engine.resume_step}: the program's loop repeats the steps from"
            f" {self._first} on without computing them, and its output is suppressed"
        )

    def _skipped(self, step: int) -> None:
        now = time.monotonic()
        if now - self._told >= PROGRESS_EVERY_S:
            self._told = now
            self._suppressor.say(f"lmres: returning to step {self._engine.resume_step}: step {step} reached")

    def _end(self) -> None:
        steps = self._engine.steps - self._first
        self._suppressor.say(f"lmres: {steps} steps skipped in {time.monotonic() - self._began:.2f} s")

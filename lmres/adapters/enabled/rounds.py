"""Find the moment at which a round of the program's training loop ends.

A state is exact only if it is captured between two rounds. Before that moment a schedule may not have advanced yet.
After it, the program has already drawn the next batch. No function is called at this moment, but Python's trace
function shows it: the program jumps back, over its call of the optimizer's step.

::

    for step in range(first, last):     ◀─┐ the round has ended: ``ended`` is called
        batch = next(batches)             │ the next round has begun: tracing stops
        ...                               │
        optimizer.step()                  │ ``watch_round``: tracing begins
        schedule.step()                  ─┘

When an outer loop ends its round too (an epoch), ``ended`` is called again, since the program may have done more.

Python evaluates the condition of a ``while`` loop before it jumps back. So there ``ended`` is called after that, and
not at all in the last round. It is not called after ``break`` either.
"""

from __future__ import annotations

from collections.abc import Callable
from types import FrameType

from lmres.adapters.interpose.tracing import OnEvent, Tracing


def watch_round(tracing: Tracing, ended: Callable[[], None]) -> None:
    """Follow each loop around the current call until its next round begins, and call ``ended`` when this one ends."""

    def follow(frame: FrameType) -> tuple[OnEvent, bool] | None:
        if str(frame.f_globals.get("__name__")).partition(".")[0] in ("torch", "lmres"):
            return None
        call_at, is_after_call = frame.f_lasti, True

        def on_event(frame: FrameType, event: str) -> None:
            nonlocal is_after_call
            if event == "line":
                was_after_call, is_after_call = is_after_call, frame.f_lasti > call_at
                if not is_after_call:
                    ended() if was_after_call else tracing.stop()

        return on_event, False

    tracing.start(follow)

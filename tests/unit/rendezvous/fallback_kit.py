"""Helpers that choose the next resume strategy after a failure in a run that has restored step 30."""

from __future__ import annotations

from dataclasses import replace

from lmres.rendezvous.protocol.plan import Cause, ExceptionInfo, FailureStreak, Fallback
from lmres.rendezvous.protocol.planner.fallback import next_fallback
from tests.golden.story import started

HEAD = replace(started().exits("a", -9, step=30).commits(), recovery_step=30, recovery_origin=1)
NEW = FailureStreak(signature="new", count=1, after_restore=True)


def cause(type_name="ValueError", **more):
    """Return an exception of the program at step 30."""
    raised = ExceptionInfo(type_name=type_name, message="")
    made = Cause(failure_class="user_exception", node_id="a", incarnation="a.1", host="h", detail="", exception=raised)
    return replace(made, **{"exit_status": 1, "step": 30, **more})


def after(failure, before=None, *, streak=NEW, state=(30, 1), head=HEAD, **more):
    """Return the fallback that follows this failure."""
    return next_fallback(replace(head, fallback=before or Fallback()), failure, streak, state, limit=3, **more)

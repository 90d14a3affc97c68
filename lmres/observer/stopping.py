"""Wait for a run to stop, and report what has become of its training state."""

import time
from collections import deque
from dataclasses import replace

from lmres.observer.archive import history_of_live_run
from lmres.observer.client import Observer
from lmres.observer.requests import StopResult, stop_run, wait_for_end
from lmres.observer.run import TERMINAL_STATES, RunSnapshot, run_policy
from lmres.observer.status import RunStatus, build_status
from lmres.rendezvous.protocol.planner.resume import Checkpointing

_RECORD_WAIT_S = 3.0
"""How long after the store's end the job's last record may take to appear."""


def stop_and_wait(observer: Observer, reason: str, timeout_s: float, *, discard: bool = False) -> StopResult:
    """Stop a run, and wait until its agents have left.

    Args:
        observer: The connection to the run.
        reason: The operator's reason.
        timeout_s: How long to wait.
        discard: See ``stop_run``.

    Raises:
        NotEnded: If agents are still running after ``timeout_s``.
    """
    seen = deque([observer.read()], maxlen=1)
    result = stop_run(observer, reason, discard=discard)
    waited_s = wait_for_end(observer, timeout_s, seen.append)
    status = _final_status(seen[0], observer.run.run_id)

    has_directory = Checkpointing.from_policy(run_policy(seen[0].view.config)).directory is not None
    problem = _checkpoint_problem(status, has_directory=has_directory)
    outcome = status.reason if status.state in TERMINAL_STATES else "their logs have the result"
    message = f"all agents left the run after {waited_s:.1f} s: {outcome}"
    if problem:
        newest = "none" if status.durable_step is None else f"step {status.durable_step}"
        message = f"{problem} (last reported checkpoint: {newest}); {message}"
    return replace(
        result,
        ended=True,
        waited_s=round(waited_s, 3),
        durable_step=status.durable_step,
        problem=problem,
        message=message,
    )


def _checkpoint_problem(status: RunStatus, *, has_directory: bool) -> str:
    """Return why the run's last state may not be in its files, or an empty string.

    A run without a checkpoint directory need not write its state, but a write that it has tried must succeed.
    """
    if status.state not in TERMINAL_STATES:
        return "it is unknown whether the final checkpoint was written" if has_directory else ""
    has_no_writers = status.state == "stopped" and status.plan is not None and not status.plan.writers
    is_behind = has_directory and has_no_writers and (status.step or 0) > (status.durable_step or 0)
    return "the final checkpoint was not written" if status.warnings or is_behind else ""


def _final_status(snapshot: RunSnapshot, run_id: str) -> RunStatus:
    """Return the last status. The agents delete their records quickly, so the end may be only in the run's history."""
    status = build_status(snapshot, {})
    config = snapshot.view.config
    deadline_s = time.monotonic() + _RECORD_WAIT_S
    while status.state not in TERMINAL_STATES and config is not None and time.monotonic() < deadline_s:
        jobs = history_of_live_run(config, run_id).jobs
        recorded = next((job.status for job in jobs if job.token == config.token), None)
        if recorded is None:
            break
        if recorded.state in TERMINAL_STATES:
            return recorded
        time.sleep(0.25)
    return status

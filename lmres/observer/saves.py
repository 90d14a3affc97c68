"""Request a checkpoint of a running job, and wait until it is complete.

The agents' side is in ``lmres.rendezvous.protocol.planner.saves``.
"""

import time
from dataclasses import dataclass

from lmres.errors import ConfigError
from lmres.observer.client import NoSuchRun, Observer
from lmres.observer.run import RunSnapshot, run_policy, run_state
from lmres.policy.messages import format_value
from lmres.rendezvous.protocol.planner.restarts import resume_problem
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import SaveOrder, SaveRequest, VaultSummary
from lmres.rendezvous.protocol.view import StoreView

POLL_MS = 250
FAILURE_WAIT_S = 10.0
"""A vault's error may stem from an earlier write. It counts once no write has been under way for this long."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedCheckpoint:
    """The result of ``lmres save``. ``step`` is None unless the checkpoint is complete."""

    run_id: str
    step: int | None = None
    directory: str
    message: str


def save_now(observer: Observer, reason: str, timeout_s: float) -> SavedCheckpoint:
    """Have a run write a checkpoint of its current step, or of a slightly later one, while it keeps training.

    Raises:
        ConfigError: If the run writes no checkpoints.
        NoSuchRun: If the run is over or unreachable.
    """
    run_id = observer.run.run_id
    snapshot = observer.read()
    directory = Checkpointing.from_policy(run_policy(snapshot.view.config)).directory
    if directory is None:
        option = snapshot.view.option_names.checkpoints
        raise ConfigError(f"this run writes no checkpoints: it needs {option}, and checkpoint.enabled")

    def failure(problem: str) -> SavedCheckpoint:
        return SavedCheckpoint(run_id=run_id, directory=directory, message=f"no checkpoint was written: {problem}")

    deadline_s = time.monotonic() + timeout_s
    request = None
    activity: object = None
    activity_s = 0.0
    while time.monotonic() < deadline_s:
        view = snapshot.view
        state = run_state(view)
        if view.is_over and request is None:
            raise NoSuchRun(f"the run {format_value(run_id)} is over: {state.reason}")
        if view.is_over or state.name in ("stopping", "waiting_for_standby", "waiting_for_update"):
            return failure(f"the run is {state.name.replace('_', ' ')} ({state.reason})")

        order = view.get(SaveOrder)
        if request is not None and order is not None and order.number >= request.number:
            vaults = _active_vaults(snapshot)
            step = max((vault.written_step or 0 for vault in vaults.values()), default=0)
            if step >= order.step:
                message = f"the checkpoint of step {step} is written to {directory}; training continues"
                plan = view.newest_plan()
                if plan is not None and (problem := resume_problem(view, plan)):
                    message += f". With the same policy, a later job will refuse this checkpoint: {problem}"
                return SavedCheckpoint(run_id=run_id, step=step, directory=directory, message=message)

            current = order, [vault.write_s for vault in vaults.values()]  # write_s grows during a long write
            if current != activity:
                activity = current
                activity_s = time.monotonic()
            failing = [f"{node_id}: {vault.problem}" for node_id, vault in vaults.items() if vault.is_write_failing]
            if failing and time.monotonic() - activity_s >= FAILURE_WAIT_S:
                return failure(failing[0])
            if order.generation != view.generation:  # The new workers' vaults have not received the order.
                request = None

        if request is None:
            snapshot, request = _submit(observer, reason)
        else:
            observer.wait((observer.keys.ctl,), POLL_MS)
            snapshot = observer.read_changes(snapshot)

    message = f"no checkpoint was complete within {timeout_s:g} s ({run_state(snapshot.view).reason}); it may follow"
    return SavedCheckpoint(run_id=run_id, directory=directory, message=message)


def _submit(observer: Observer, reason: str) -> tuple[RunSnapshot, SaveRequest | None]:
    """Write a new request, unless one is still unanswered. Return the run's records and the pending request."""

    def change(view: StoreView) -> tuple[SaveRequest, tuple[str, ...]] | None:
        previous = view.get(SaveRequest)
        order = view.get(SaveOrder)
        answered = order.number if order is not None else 0
        if previous is not None and previous.number > answered:
            return None
        return SaveRequest(number=answered + 1, reason=reason), ()

    snapshot, _ = observer.update(change)
    return snapshot, snapshot.view.get(SaveRequest)


def _active_vaults(snapshot: RunSnapshot) -> dict[str, VaultSummary]:
    plan = snapshot.view.newest_plan()
    vaults = {}
    for node in plan.active if plan is not None else ():
        entry = snapshot.leases.get(node.node_id)
        lease = entry.lease if entry is not None else None
        if lease is not None and lease.keeping is not None and snapshot.view.is_live(node.node_id, lease.incarnation):
            vaults[node.node_id] = lease.keeping
    return vaults

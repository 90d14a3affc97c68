"""Let the surviving workers handle the error about a dead peer before they are stopped.

If no snapshot will be restored, the program's ``except`` or ``finally`` block may be all that saves its work. Under
plain torchrun, an agent leaves its workers running until one of them fails, so such a block has time to finish. The
agent therefore sends no signal while a worker is in one of these states:

- It has got the error, and has neither exited nor ended with an uncaught exception.
- It may still get the error, because it has not reached its next collective. This is assumed until the worker has been
  quiet for too long, as in a collective that never fails, or has completed steps without the dead peer.
"""

import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from lmres.rendezvous.workers.process import WorkerProcess
from lmres.system.formatting import format_ranks

log = logging.getLogger("lmres")

FINAL_TIMEOUT_S = 600.0
"""How long the workers may handle the error if the run ends, so that no other node waits for them."""
QUIET_S = 3.0
"""How long a worker may take to get the error, in addition to the time of ``MAX_STEPS`` steps."""
MAX_STEPS = 2
_LOG_AFTER_S = 1.0
_POLL_S = 0.02


@dataclass(frozen=True, slots=True, kw_only=True)
class NoRestore:
    """Describes a stop after which no snapshot is restored.

    Attributes:
        is_final: Whether the run ends. Otherwise the program restarts from its beginning.
        has_dead_peer: Whether a worker or a node has failed, so that the remaining workers will get an error.
    """

    is_final: bool
    has_dead_peer: bool


def await_error_handlers(
    workers: Sequence[WorkerProcess], get_deadline_s: Callable[[], float], *, has_dead_peer: bool, restored_step: int
) -> None:
    """Block until no worker handles the error about a dead peer or may still get it, or until the deadline passes.

    Args:
        workers: The workers that are about to be stopped.
        get_deadline_s: Returns the deadline on the monotonic clock. It is polled, so the deadline may change.
        has_dead_peer: Whether to wait also for workers that have got no error yet.
        restored_step: The step at which the workers began.
    """
    start_s = time.monotonic()
    last_steps = {worker: worker.progress.step + MAX_STEPS for worker in workers}
    is_logged = False

    def may_get_error(worker: WorkerProcess) -> bool:
        view = worker.progress.read(worker.training_pid)
        if not has_dead_peer or view is None or not worker.reported.has_torch or view.step >= last_steps[worker]:
            return False
        trained_ns = view.step_ns - view.first_ns if view.first_ns else 0  # a restore sets step_ns too
        step_s = trained_ns / 1e9 / max(1, view.step - restored_step - 1)
        quiet_s = time.monotonic() - max(start_s, view.event_ns / 1e9)
        return quiet_s < QUIET_S + MAX_STEPS * step_s

    while True:
        running = [worker for worker in workers if worker.exit_status() is None and not worker.reported.failed]
        ranks = [worker.identity.rank for worker in running if worker.progress.has_peer_error]
        if not ranks and not any(map(may_get_error, running)):
            return
        for worker in workers:
            if worker.reported.awaits_release and worker.exit_status() is None:
                worker.release()  # its peers get their error only when it exits

        remaining_s = get_deadline_s() - time.monotonic()
        if remaining_s <= 0:
            if ranks:
                log.warning(
                    "the program is still handling the error about a lost peer on %s, but its time "
                    "(workers.save_grace_s) is over; stopping the workers",
                    format_ranks(ranks),
                )
            return
        if ranks and not is_logged and time.monotonic() - start_s >= _LOG_AFTER_S:
            is_logged = True
            log.info(
                "the program is handling the error about a lost peer on %s; waiting for up to %.0f s before the "
                "workers are stopped",
                format_ranks(ranks),
                remaining_s,
            )
        time.sleep(_POLL_S)

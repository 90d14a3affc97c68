"""Log where a stalled worker is, so that the user need not wait for a long hang timeout to find out.

The longest pauses that end by themselves become events, for ``lmres report``.
"""

import logging
from dataclasses import asdict

from lmres.rendezvous.agent.context import rank_log_extra
from lmres.rendezvous.agent.event_log import EventLog
from lmres.rendezvous.agent.monitors.stall_inspector import StallInspector
from lmres.rendezvous.agent.monitors.watched_worker import WatchedWorker
from lmres.scout.hangs import timeout
from lmres.scout.hangs.activity import Activity
from lmres.scout.hangs.timeout import StallHistory
from lmres.system.stacks import LMRES_PATH_PATTERN, program_frame

log = logging.getLogger("lmres")

BACKOFF_FACTOR = 4
"""A stall is logged again each time that its duration has grown by this factor."""


class StallLogger:
    """Logs long stalls of the local workers. The threshold grows with the stalls that the program has survived."""

    def __init__(self, generation: int, history: StallHistory, events: EventLog) -> None:
        self._events = events
        self._longest_pause_s: dict[str, float] = {}
        self._generation = generation
        self._history = history
        self._last_notice: dict[int, tuple[StallInspector, int]] = {}
        """The most recently logged stall of each rank, and its duration in milliseconds at that time."""

    def update(self, watched: WatchedWorker) -> None:
        """Log the worker's current stall if it has lasted long enough, or the pause that has just ended."""
        rank = watched.worker.identity.rank
        pause = watched.ended_pause
        if pause is not None and pause.duration_s > self._longest_pause_s.get(pause.standstill, 0.0):
            self._longest_pause_s[pause.standstill] = pause.duration_s
            self._events.emit("pause_ended", self._generation, rank=rank, **asdict(pause))

        quiet_ms = watched.quiet.quiet_ms
        due_ms = min(max(timeout.AUTO_MIN_MS, 2 * self._history.longest_ms), timeout.AUTO_MAX_MS // 2)
        logged_stall, logged_quiet_ms = self._last_notice.get(rank, (None, 0))
        if logged_stall is watched.stall:
            due_ms = BACKOFF_FACTOR * logged_quiet_ms
        if quiet_ms < due_ms:
            return
        if not watched.is_watched or watched.overdue or watched.activity is Activity.DEBUGGER:
            return

        if watched.steps:
            has_logged = self._log_training_stall(watched)
        else:
            has_logged = self._log_setup_stall(watched)
        if has_logged:
            self._last_notice[rank] = (watched.stall, quiet_ms)

    def _log_training_stall(self, watched: WatchedWorker) -> bool:
        """Log the stall of a busy rank, but not of a rank that waits for its peers. Return whether it was logged."""
        if watched.activity is None or watched.waits_for_ranks:
            return False
        rank = watched.worker.identity.rank
        if watched.view is not None and watched.view.phase == "end":  # The process has no Python frames left.
            log.info(
                "rank %d finished its program, and its process has been exiting for %d s",
                rank,
                watched.quiet.quiet_ms // 1000,
                extra=rank_log_extra(self._generation, rank),
            )
            return True

        outlook = f"it counts as hung after {watched.timeout_ms // 1000} s (detection.hang_timeout_s)"
        if watched.is_awaited:
            outlook = "a restart has not helped, so the run now waits while the rank is working, for up to a day"
        log.warning(
            "rank %d has made no training progress for %d s at %s. It %s, so it keeps running; %s",
            rank,
            watched.quiet.quiet_ms // 1000,
            program_frame(watched.stall.frames) or "an unknown line",
            watched.activity.value,
            outlook,
            extra=rank_log_extra(self._generation, rank),
        )
        return True

    def _log_setup_stall(self, watched: WatchedWorker) -> bool:
        """Log the location of a stall during setup, where the timeout is hours. Return whether it was logged.

        Imports that are still advancing are not logged.
        """
        frames = [frame for frame in watched.stall.frames if not LMRES_PATH_PATTERN.search(frame)]
        is_importing = any(frame.startswith("<frozen importlib") for frame in frames)
        if not frames or (is_importing and not watched.stall.is_stack_unchanged):
            return False
        location = program_frame(frames) or frames[-1]
        if location != frames[-1]:
            location += f", in {frames[-1].rpartition('/')[2]}"
        rank = watched.worker.identity.rank
        log.info(
            "rank %d has been busy or waiting for %d s before its first step; it is at %s",
            rank,
            watched.quiet.quiet_ms // 1000,
            location,
            extra=rank_log_extra(self._generation, rank),
        )
        return True

"""Compute parts of the model again between two steps (``adapters.replay``), at the steps that the group agrees on."""

import contextlib
import time
from collections.abc import Callable

from lmres.adapters.program.engine import ForwardArguments, ProgramEngine
from lmres.adapters.replay.player import Replayer
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.runtime.profiling import profiled
from lmres.adapters.runtime.reporter import Reporter
from lmres.errors import VaultError
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.interval import replay_interval
from lmres.link.settings import ResumeSettings
from lmres.system.torch_support import explain_error


class ReplayRunner:
    """Runs a ``Replayer``, whose results go to the vault. If a replay fails, replays end, but snapshots continue."""

    def __init__(self, engine: ProgramEngine, settings: ResumeSettings, vault: WorkerVault, reporter: Reporter) -> None:
        self._engine = engine
        self._vault = vault
        self._reporter = reporter
        self._min_interval = settings.replay_every
        self._replayed_step = -1
        self.player: Replayer | None = None
        if settings.replay_every:
            self.player = Replayer(
                settings.replay_every,
                calibrates=settings.interval_steps > 0,
                calibrates_stand_ins=True,
                on_result=vault.report_replay,
                on_coverage=self._report_coverage,
            )

    def set_player(self, player: Replayer) -> None:
        """Run another player, whose owner sets its interval and compares its results."""
        self.player = player
        self._min_interval = 0

    def set_intervals(self, snapshot_steps: int, replay_steps: int) -> None:
        """Follow the group's intervals. Replays come at steps that have a snapshot."""
        if self.player is not None and self._min_interval:
            self.player.interval_steps = replay_interval(snapshot_steps, max(self._min_interval, replay_steps))

    def on_forward(self, player: Replayer, arguments: ForwardArguments) -> float:
        """Replay if that is due at this first forward of a step. Return the seconds that it has cost."""
        step = self._engine.steps
        if player.is_recording_inputs:
            self._run_guarded(player.stop_recording_inputs)
        if not step or not player.is_due(step) or step == self._replayed_step:
            return 0.0

        self._replayed_step = step
        start_s = time.perf_counter()
        with profiled("lmres::replay"):
            self._run_guarded(lambda: player.on_step_boundary(step, list(self._engine.objects.roots), arguments))
        return time.perf_counter() - start_s + player.take_device_s()

    def on_step(self, step: int) -> None:
        if step == self._replayed_step + 1 and self.player is not None and self.player.devices:
            self.player.record_peak_memory()

    def _report_coverage(self, covered: int, modules: int, reason: str) -> None:
        self._reporter.report_replay_coverage(covered, modules, reason)
        with contextlib.suppress(VaultError):  # the next capture meets the same error and reports it
            self._vault.set_can_replay(self.player is not None and self.player.has_parts)

    def _run_guarded(self, work: Callable[[], None]) -> None:
        try:
            self._engine.guarded(work)
        except Exception as error:
            reraise_if_from_signal(error)
            with self._engine.ours:
                self.player = None
                self._reporter.report_replay_coverage(0, 0, f"the replay failed: {explain_error(error):.300}")

"""Run replays (``detectors.replay``) at the steps that the group agrees on, to detect silent data corruption."""

import contextlib
import time
from collections.abc import Callable
from types import FrameType

from lmres.adapters.detectors.replay.player import Replayer
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.runtime.profiling import profiled
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.listeners import NEVER, ForwardArguments, StepListener
from lmres.errors import VaultError
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.replay_pace import ReplayLoad
from lmres.link.settings import ResumeSettings
from lmres.system.torch_support import explain_error


class ReplayRunner(StepListener):
    """Drives a ``Replayer`` from the training loop. An error in a replay disables replays but not snapshots.

    Args:
        engine: Tracks the program's models and steps.
        settings: Provides the minimum replay interval. No replayer is created if ``replay_every`` is 0.
        vault: Receives the replay results, and provides the group's pace.
        reporter: Tells the agent how much of the model the replays cover.
    """

    def __init__(self, engine: StepEngine, settings: ResumeSettings, vault: WorkerVault, reporter: Reporter) -> None:
        self._engine = engine
        self._withholds = settings.withholds
        self._vault = vault
        self._reporter = reporter
        self._replayed_step = -1
        self.on_begin: Callable[[], None] = lambda: None
        """Called before each replay."""
        self.on_cost: Callable[[float, bool], None] = lambda _seconds, _is_calibration: None
        """Called with the seconds that each replay has cost, and whether it was part of the calibration."""
        self.player: Replayer | None = None
        if settings.replay_every:
            # Under an overhead budget, a restarted worker first makes up for the lost steps.
            calibrates_from = 0 if settings.interval_steps else settings.reached_step + 1
            self.player = Replayer(
                settings.replay_every,
                calibrates_from=calibrates_from,
                on_result=vault.report_replay,
                on_coverage=self._report_coverage,
            )

    def set_player(self, player: Replayer) -> None:
        """Replace the replayer. The caller becomes responsible for setting its pace and comparing its results."""
        self.player = player

    def load(self) -> ReplayLoad:
        """Return the measured work of a replay pass, from which this rank requests its replay interval."""
        return ReplayLoad() if self.player is None else self.player.load

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        """Run a replay if it is due at this step's first forward pass."""
        player = self.player
        if player is None:
            return
        step = self._engine.steps
        player.pace = self._vault.agreed_steps.replays or player.pace
        if player.is_recording_inputs:
            self._run_guarded(player.stop_recording_inputs)
        if not step or not player.is_due(step) or step == self._replayed_step or self._withholds(step):
            return

        self._replayed_step = step
        self.on_begin()
        start_s = time.perf_counter()
        with profiled("lmres::replay"):
            self._run_guarded(lambda: player.on_step_boundary(step, list(self._engine.objects.roots), arguments))
        self.on_cost(time.perf_counter() - start_s + player.take_device_s(), player.is_calibrating(step))

    def next_due_step(self, step: int) -> float:
        """Return the first step from ``step`` on after which ``on_forward`` has work to do."""
        if self.player is None:
            return NEVER
        self.player.pace = self._vault.agreed_steps.replays or self.player.pace
        return self.player.next_due_step(step)

    def before_recording(self) -> None:
        """Record the inputs of the modules that a CUDA graph is about to call, unless they are known."""
        if (player := self.player) is not None and self._engine.objects.roots:
            self._run_guarded(lambda: player.record_missing_inputs(list(self._engine.objects.roots)))

    def after_recording(self) -> None:
        """Remove the hooks, because ``make_graphed_callables`` rejects a module that has any."""
        if self.player is not None and self.player.is_recording_inputs:
            self._run_guarded(self.player.stop_recording_inputs)

    def on_step(self, step: int) -> None:
        """Record the peak device memory at the end of the step in which a replay ran."""
        if step == self._replayed_step + 1 and self.player is not None and self.player.devices:
            self._run_guarded(self.player.record_peak_memory)

    def on_new_model(self) -> None:
        if self.player is not None:
            self.player.reset()

    def on_drop(self) -> None:
        player = self.player
        if player is not None and self._engine.outside() and len(self._engine.objects.roots) < player.model_count:
            player.reset()

    def _report_coverage(self, covered: int, modules: int, reason: str) -> None:
        self._reporter.report_replay_coverage(covered, modules, reason)
        with contextlib.suppress(VaultError):  # the next capture hits the same error and reports it
            self._vault.set_can_replay(self.player is not None and self.player.has_parts)

    def _run_guarded(self, work: Callable[[], None]) -> None:
        """Run replay code. If it raises, disable replays and report the error to the agent."""
        try:
            self._engine.guarded(work)
        except Exception as error:
            reraise_if_from_signal(error)
            with self._engine.ours:
                self.player = None
                self._reporter.report_replay_coverage(0, 0, f"the replay failed: {explain_error(error):.300}")

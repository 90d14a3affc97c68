"""Compute parts of the model again between two steps (``adapters.replay``), at the steps that the group agrees on."""

import contextlib
import time
from collections.abc import Callable

from lmres.adapters.program.engine import Arguments, ProgramEngine
from lmres.adapters.replay.player import Player
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.profiling import profiled
from lmres.adapters.runtime.reporter import Reporter
from lmres.errors import VaultError
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.pace import replay_interval
from lmres.link.settings import ResumeSettings
from lmres.system.torch_names import describe


class ReplayRunner:
    """Runs a ``Player``, whose results go to the vault. If a replay fails, replays end, but snapshots continue."""

    def __init__(self, engine: ProgramEngine, settings: ResumeSettings, vault: WorkerVault, report: Reporter) -> None:
        self._engine = engine
        self._vault = vault
        self._report = report
        self._least_interval = settings.replay_every
        self._replayed_step = -1
        self.player: Player | None = None
        if settings.replay_every:
            self.player = Player(
                settings.replay_every,
                learns=settings.interval_steps > 0,
                learns_stand_ins=True,
                tell=vault.replayed,
                covered=self._covered,
            )

    def use(self, player: Player) -> None:
        """Run another player, whose owner sets its interval and compares its results."""
        self.player = player
        self._least_interval = 0

    def set_intervals(self, of_snapshots: int, of_replays: int) -> None:
        """Follow the group's intervals. Replays come at steps that have a snapshot."""
        if self.player is not None and self._least_interval:
            self.player.every = replay_interval(of_snapshots, max(self._least_interval, of_replays))

    def at_forward(self, player: Player, arguments: Arguments) -> float:
        """Replay if that is due at this first forward of a step. Return the seconds that it has cost."""
        step = self._engine.steps
        if player.is_looking:
            self._guarded(player.end_looking)
        if not step or not player.is_due(step) or step == self._replayed_step:
            return 0.0

        self._replayed_step = step
        start_s = time.perf_counter()
        with profiled("lmres::replay"):
            self._guarded(lambda: player.at_boundary(step, list(self._engine.objects.roots), arguments))
        return time.perf_counter() - start_s + player.take_device_s()

    def stepped(self, step: int) -> None:
        if step == self._replayed_step + 1 and self.player is not None and self.player.devices:
            self.player.note_peak()

    def _covered(self, covered: int, modules: int, reason: str) -> None:
        self._report.replays(covered, modules, reason)
        with contextlib.suppress(VaultError):  # the next capture meets the same error and reports it
            self._vault.can_replay(self.player is not None and self.player.has_parts)

    def _guarded(self, work: Callable[[], None]) -> None:
        try:
            self._engine.guarded(work)
        except Exception as error:
            pass_on(error)
            with self._engine.ours:
                self.player = None
                self._report.replays(0, 0, f"the replay failed: {describe(error):.300}")

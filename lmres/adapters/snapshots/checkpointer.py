"""Capture the program's state at boundaries: the link between the engine, the capture and the vault.

The host never waits for a device in a step. A capture is sealed at the first boundary or optimizer step at which the
device has finished it, and no other capture begins until then. What a snapshot would have to read from a device is
guessed, and a capture with a wrong guess is discarded.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from types import FrameType
from typing import Any

import torch

from lmres.adapters.capture.arriving import Guess
from lmres.adapters.capture.collect import Collector
from lmres.adapters.capture.copy import Copier
from lmres.adapters.capture.layout import equals, plan_layout
from lmres.adapters.capture.state import CollectedState
from lmres.adapters.program.engine import Arguments, Moment, ProgramEngine
from lmres.adapters.program.outputs import places
from lmres.adapters.proof import ranks
from lmres.adapters.proof.proof import ResumeProof
from lmres.adapters.proof.step_hashes import STEPS, StepHashes, awaited, hash_of_batch
from lmres.adapters.replay import machine
from lmres.adapters.replay.player import Player
from lmres.adapters.runtime import graphs
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.profiling import profiled
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.background import Background
from lmres.adapters.snapshots.contents import ProgramContents
from lmres.adapters.snapshots.gradients import Gradients
from lmres.adapters.snapshots.meter import Meter, patches_s
from lmres.adapters.snapshots.own_checkpoint import OwnCheckpoints, step_of_optimizers
from lmres.adapters.snapshots.pause import MAX_PAUSE_S, PAUSE_ROUNDS, CanNotSave, WorkerPause
from lmres.adapters.spi.registry import PLAIN, framework_of, remarks
from lmres.adapters.spi.released import ReleasedCheckpointer
from lmres.errors import LmresError, VaultAway, VaultError
from lmres.gemini.client.mapped import Grant, Restored
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.pace import OVERDUE_S, CapturePace
from lmres.link.settings import ResumeSettings
from lmres.system.torch_names import describe

RESERVE_ROOM = 1.25
RESERVE_EXTRA_BYTES = 256 * 1024
MAX_SEALED = 16
"""Sealed steps that a later backward may still show to be not restorable."""
GROWS_AFTER = 3
"""After so many requests for more memory, a part of the state is assumed to grow with each step."""
GROWTH_S = 1.0
"""How long a capture waits for more memory when the state has outgrown what it has."""
SETTLE_S = 3.0
"""How long a program that has failed waits for its device to finish a capture. The device may hang."""
_POLL_S = 0.005


@dataclass(frozen=True, slots=True, kw_only=True)
class _Capture:
    """A capture in progress. ``blocked_s``: how long the program waited before the copy began. ``is_void``: the step
    has turned out not to be restorable."""

    grant: Grant
    step: int
    layout: Any
    equals: str
    copy: Any
    blocked_s: float
    guesses: Sequence[Guess]
    is_void: bool = False


class Checkpointer(ReleasedCheckpointer):
    """Captures the state at boundaries."""

    def __init__(
        self,
        engine: ProgramEngine,
        settings: ResumeSettings,
        vault: WorkerVault,
        report: Reporter,
        contents: ProgramContents,
        own: OwnCheckpoints,
        hashes: StepHashes,
        proof: ResumeProof,
    ) -> None:
        self.is_at_forwards = settings.resume == "env"
        """Capture at forwards and not at heads, since the program starts its loop at the step by itself."""
        self.objection: Callable[[FrameType], str] = lambda frame: ""
        """Returns why the state at a boundary must not be captured."""
        self._objected = ""
        self._engine, self._settings, self._vault, self._report = engine, settings, vault, report
        self._contents, self._own, self._hashes, self._proof = contents, own, hashes, proof
        self._saves = ranks.Saves()
        self._background = Background()
        own.on_save = self._after_own_save
        own.before_save.append(self._background.note_save)
        self._pause = WorkerPause(report, round_s=lambda: vault.round_s)
        self._saved_step = self._nonfinite_step = self._flushing_step = -1
        self._is_asked = self._has_begun = False
        self._unsought = ""
        self._gradients = Gradients(engine)
        self._copier = Copier()
        self._collector = Collector()
        self._player: Player | None = None
        if settings.replay_every:
            self._player = Player(
                settings.replay_every,
                learns=settings.interval_steps > 0,
                learns_stand_ins=True,
                tell=vault.replayed,
                covered=self._covered,
            )
        self._pace = CapturePace(settings.interval_steps, settings.overhead_budget, settings.keep_every)
        self._begun_step = self._told_miss = self._asked_miss = 0
        self._may_insist = True  # not after a wait in vain, until a capture has succeeded
        self._is_overdue_told = False
        self._replay_every = settings.replay_every
        self._meter = Meter(vault, int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
        self._is_measuring = False  # the time before the first capture says nothing about a step
        self._steps = 0
        self._intervals = (0, 0)
        self._reserved: tuple[int, int] | None = None
        self._reservations = self._shared_growths = self._seals = 0
        self._pending: _Capture | None = None
        self._first_guesses: list[Guess] | None = None
        self._sealed: deque[int] = deque(maxlen=MAX_SEALED)
        self._replayed_step = -1
        self._armed = False
        self._remarks = ""

    @property
    def states(self) -> dict[str, Any]:
        """Return the objects that the program has added, by name."""
        return self._contents.added

    @property
    def saved_step(self) -> int:
        """The newest step that this process has handed to the vault, -1 before the first."""
        return self._saved_step

    @property
    def interval(self) -> int:
        """The steps between two captures."""
        return self._pace.interval

    def note_difference(self, reason: str) -> None:
        """Note why the run differs from the one before the restart."""
        self._proof.differs(reason)

    def replay_with(self, player: Player) -> None:
        """Run the replays of a player whose owner sets their interval and compares their results."""
        self._player, self._replay_every = player, 0

    def reserve_like(self, restored: Restored) -> None:
        """Request the memory of a restored state at once, so that the next step is captured."""
        with contextlib.suppress(VaultError):  # the next capture meets the same error and reports it
            self._reserve(len(restored.shared), len(restored.own), "restored")

    def capture_soon(self) -> None:
        """Capture at the next boundary, whatever the interval."""
        self._is_asked = True
        if self.wants_head(self._engine.steps):
            self._engine.stop_at_head()

    def _after_own_save(self) -> None:
        """Let a capture follow, so that the state is not older than the program's own checkpoint."""
        if self._engine.is_protected:
            self._guarded(self._note_save)
            if not ranks.has_others():
                self.capture_soon()

    def _note_save(self) -> None:
        self._hashes.add("saved", self._engine.steps, self._contents.fingerprint())
        if not self._engine.is_followed:
            self._saves.announce(self._engine.steps + 1)

    def at_forward(self, frame: FrameType, arguments: Arguments, *, is_in_loop: bool) -> None:
        """Handle the first training forward of a step."""
        engine, player = self._engine, self._player
        if not self._has_begun:
            self._has_begun = True
            with engine.ours:  # it may wait for another rank
                self._begin()
        if not self._contents.set_up and is_in_loop:
            self._guarded(lambda: self._end_set_up(frame))
        self._proof.before_step()
        if is_in_loop and not (engine.is_followed or self.is_at_forwards):
            self._guarded(lambda: self._contents.watch_sources(frame, arguments))
        if self._gradients.are_watched:
            self._guarded(lambda: self._check_gradients((frame, arguments)))
        if engine.steps < self._hashes.until:
            self._guarded(lambda: self._proof.note_batch(engine.steps + 1, hash_of_batch(arguments)))
        if player is not None and player.is_looking:
            self._guarded_replay(player.end_looking)
        if player is not None and engine.steps and player.is_due(engine.steps) and engine.steps != self._replayed_step:
            self._replayed_step = engine.steps
            self._replay(player, engine.steps, arguments)

    def at_backward(self, tensors: Sequence[Any]) -> None:
        """Handle the beginning of a backward from these tensors."""
        if self._engine.steps < self._hashes.until and not graphs.is_recording():
            self._guarded(lambda: self._proof.note_loss(tensors))

    def _end_set_up(self, frame: FrameType) -> None:
        self._contents.begin(frame)
        places.note_loop(self._engine)

    def _begin(self) -> None:
        """Find the step at which a program begins whose state is not restored. Rank 0 decides for all."""
        engine, step, is_loaded = self._engine, 0, self._own.before_load is not None
        if engine.resume_step or not self._settings.steps_made:
            return
        if not ranks.decides():
            step = ranks.ask()
            is_loaded = step > 0
        elif is_loaded:
            saved = self._hashes.step_saved_with(awaited(self._contents.fingerprint()))
            step = saved or step_of_optimizers(engine.objects, engine.objects.roots) or 0
        ranks.tell(step)
        self._report.began(step, loaded=is_loaded and step > 0)
        engine.go_on(engine.steps + step)

    def _check_gradients(self, moment: Moment) -> None:
        """If the program still has the gradients that a state has left out, drop that state and make room for them."""
        if not self._gradients.were_dropped():
            self._withdraw([self._engine.steps])
            if self._reserved is not None and not self._fits(layout := plan_layout(state := self.snapshot(moment, []))):
                self._reserve_for(state, layout)

    def stepped(self, step: int) -> None:
        """Handle the end of an optimizer step."""
        self._steps += 1
        if self._steps == 1 and not self._is_measuring:  # the set-up and the resume say nothing about a step
            self._meter.cut(steps=1, steps_s=0.0)
        try:
            if step <= self._hashes.until:
                self._proof.note_step(step, self._contents.fingerprint(with_buffers=True))
            self._hashes.poll()
            if not self._engine.is_followed:
                self._saves.stepped()
        finally:  # the other ranks wait for this one's findings
            self._proof.stepped()
        if self._player is not None and self._player.devices and step == self._replayed_step + 1:
            self._player.note_peak()

    def _is_due(self, step: int) -> bool:
        if self._pace.is_measured:
            self._apply_intervals()
        # Memory is requested at the first boundary.
        is_named = step in (self._saves.step, self._vault.soon)
        return self._pace.is_due(step) or self._is_asked or is_named or self._reserved is None

    def wants_head(self, step: int) -> bool:
        """Return whether the boundary after this step must be at the head of the loop."""
        if self.is_at_forwards:
            return False
        return self._is_due(step) or self._pause.is_asked(step) or self._first_guesses is None

    def forget(self) -> None:
        """Drop references to the program's objects: it has a new model, and may have dropped another."""
        self._contents.forget()
        self._collector.forget()
        self._guarded(self._contents.structure.look)
        if self._player is not None:
            self._player.forget()

    def release(self) -> None:
        """Release the tensors of a model or an optimizer that the program has dropped, since it may need their memory
        at once. This may run at any moment, also in another thread."""
        self._contents.forget()
        self._collector.forget()
        if self._engine.outside():
            models = len(self._engine.objects.roots)
            if self._pending is not None and not models:
                self._guarded(self._seal)
            if self._player is not None and models < self._player.models:
                self._player.forget()

    # -- capture -------------------------------------------------------------------------------------------------------

    def at_boundary(self, step: int, moment: Moment | None) -> None:
        """Do what is due at this boundary. Between two captures that is next to nothing. Without a ``moment`` no state
        can be captured here."""
        pace = self._pace
        if self._pending is not None:  # copies from a device were not finished at the step
            self._meter.copy_steps = step - self._pending.step
            self._guarded(self._seal_if_done)
        if self._pending is None and not self._copier.keeps(self._vault.memories):
            self._guarded(lambda: self._copier.keep(self._vault.memories))
        if pace.is_late(steps=self._steps, since_s=self._meter.since_s):
            self._guarded(self._send_pace)
        if self._pending is None and (missed := self._missed_before(step)):
            self._guarded(lambda: self._make_up(missed, step))
        if moment is None:
            return
        if not self._contents.set_up:
            self._guarded(lambda: self._end_set_up(moment[0]))
        if self._first_guesses is None or self._first_guesses:
            self._guarded(lambda: self._try_guesses(moment))
        is_unsure = self._first_guesses or self._gradients.are_unknown
        is_waiting = self._pending is not None or (is_unsure and self._reserved is None)
        if self._is_due(step) or self._pause.is_asked(step):
            self._objected = self.objection(moment[0]) or self._background.objection()
        if self._pause.is_beyond() or (self._proof.is_proving and not pace.is_kept(step)):
            self._begun_step = step  # no capture is missing
        elif pace.is_kept(step) and self._may_insist and not self._objected:
            with profiled("lmres::capture"):
                self._may_insist = self._insist(step, moment, flushes=False)
        elif self._engine.is_protected and self._is_due(step) and not (is_waiting or self._objected):
            self._is_asked = False
            with profiled("lmres::capture"):
                self._guarded(lambda: self._capture(step, moment))
        if self._engine.is_protected and self._pause.is_asked(step):
            self._guarded(lambda: self._pause.pause(step, lambda: self._save(step, moment)))

    def _missed_before(self, step: int) -> int:
        """Return the last step before this one that all ranks were to capture, if this rank has not; else 0."""
        soon: int = self._vault.soon
        due = max(self._pace.due_before(step), soon if soon < step else 0)
        return due if due > max(self._begun_step, self._engine.started_at or 0) else 0

    def _make_up(self, missed: int, step: int) -> None:
        """Have the other ranks drop the missed step, and ask for another one as soon as there is memory."""
        pace, vault = self._pace, self._vault
        step_s = pace.step_s or self._meter.since_s / max(1, self._steps)
        work_s = (self._steps - 1) * step_s  # this boundary may still capture
        if (
            pace.is_measured
            and self._begun_step
            and work_s > OVERDUE_S
            and not (self._is_overdue_told or self._objected)
        ):
            self._is_overdue_told = True
            vault.overdue(steps=self._steps - 1, work_s=work_s)
        soon = pace.make_up(step, step_s)
        if soon is None or missed == self._asked_miss:
            return
        if vault.has_grant():
            self._asked_miss = missed
            vault.missed(step, soon=soon)
        elif missed != self._told_miss:
            self._told_miss = missed
            vault.missed(step)

    def _try_guesses(self, moment: Moment) -> None:
        """Try the guesses once before memory is requested: a wrong one would cost a capture, and larger memory."""
        if self._first_guesses is None:
            self._first_guesses = []
            if torch.cuda.is_initialized():
                self._copier.prepare_for(self.snapshot(moment, self._first_guesses))
        if all(guess.is_there for guess in self._first_guesses):
            _settle(self._first_guesses)
            self._first_guesses = []

    def _apply_intervals(self) -> None:
        """Apply the intervals that the vaults agreed on: all ranks capture and replay at the same steps."""
        interval = self._vault.interval or self._settings.first_interval_steps
        replays = self._vault.replay_interval
        if (interval, replays) != self._intervals:
            self._intervals = interval, replays
            self._pace.interval = interval
            if self._player is not None and self._replay_every:
                self._player.every = interval * -(-max(self._replay_every, replays) // interval)

    def _covered(self, covered: int, modules: int, reason: str) -> None:
        self._report.replays(covered, modules, reason)
        with contextlib.suppress(VaultError):  # the next capture meets the same error and reports it
            self._vault.can_replay(self._player is not None and self._player.has_parts)

    def _replay(self, player: Player, step: int, arguments: Arguments) -> None:
        began = time.perf_counter()
        with profiled("lmres::replay"):
            self._guarded_replay(lambda: player.at_boundary(step, list(self._engine.objects.roots), arguments))
        self._meter.replay_s += time.perf_counter() - began + player.take_device_s()

    def _measure(self) -> None:
        """Measure what protection has cost since the last capture."""
        modules = sum(1 for root in self._engine.objects.roots for _ in root.modules())
        span = self._meter.cut(steps=max(1, self._steps), steps_s=patches_s(steps=self._steps, modules=modules))
        if self._is_measuring:
            self._pace.passed(span)
            self._send_pace()
        self._is_measuring = True
        self._steps = 0

    def _send_pace(self) -> None:
        pace = self._pace
        wanted, replays = (pace.wanted, pace.replays_wanted) if pace.is_measured else (0, 0)
        self._vault.pace(interval=pace.interval, wanted=wanted, replay_interval=replays, overhead=pace.overhead)

    def capture_last(self, step: int, moment: Moment) -> bool:
        """Capture exactly this step now, whatever the interval. All ranks must call this at the same step.

        Return True when the vault has the step and has sent its copies. Return False if the state is not finite or not
        protected, or if the vault takes longer than a pause may. Training may go on afterwards.
        """
        if self._engine.is_protected and not self._contents.set_up:
            self._guarded(lambda: self._end_set_up(moment[0]))
        return self._insist(step, moment, flushes=True)

    def _insist(self, step: int, moment: Moment, *, flushes: bool) -> bool:
        """Wait until this step is sealed, and return whether it is. ``flushes``: also wait for its copies."""
        is_done, attempt = False, None

        def go_on() -> None:
            nonlocal is_done, attempt
            running, attempt = attempt or self._attempt(step, moment, flushes=flushes), None
            is_done = next(running)
            attempt = running  # not after an error: the next vault is asked from the beginning

        end_s = time.monotonic() + MAX_PAUSE_S
        while self._engine.is_protected and self._nonfinite_step != step:
            self._guarded(go_on)
            if is_done or time.monotonic() >= end_s + PAUSE_ROUNDS * self._vault.round_s:
                break
            self._report.alive()
            time.sleep(_POLL_S)
        return is_done

    def _attempt(self, step: int, moment: Moment, *, flushes: bool) -> Iterator[bool]:
        """Hand this step to the present vault. Yield False for each wait, and at last True."""
        if self._pending is not None:
            self._seal()
        self._vault.insist(step)
        while (opened := self._vault.poll_opened()) is None:
            yield False
        is_sealed, seals = opened.is_sealed, self._seals
        while not is_sealed:
            self._capture(step, moment)  # it may seal at once
            if self._pending is not None:
                self._seal()
            is_sealed = self._seals > seals
            if not is_sealed:
                self._vault.need_slot(step)
                yield False
        while flushes and not self._vault.poll_flushed(step):
            yield False
        yield True

    def _save(self, step: int, moment: Moment) -> bool:
        """Capture exactly this step. Return False until the vault is done with it. Raises CanNotSave."""
        if self._objected:
            raise CanNotSave(problem=self._objected)
        flushing, self._flushing_step = self._flushing_step, -1  # if the vault has died, the step is captured again
        if flushing != step and not self._capture_now(step, moment):
            return False
        is_flushed: bool = self._vault.poll_flushed(step)
        self._flushing_step = -1 if is_flushed else step
        return is_flushed

    def _capture_now(self, step: int, moment: Moment) -> bool:
        """Capture and seal exactly this step. Return False if that is not possible yet. Raises CanNotSave."""
        seals = self._seals
        if self._pending is None or self._pending.step != step:
            self._capture(step, moment)  # it may seal at once
        if self._pending is None:
            if self._seals > seals and self._saved_step == step:
                return True
            if self._vault.gate > step:
                raise CanNotSave(not_before=self._vault.gate)
            self._vault.need_slot(step)
            return False
        self._seal()
        if self._nonfinite_step == step:
            raise CanNotSave(problem=f"the state of step {step} has infinite or NaN values")
        return self._saved_step == step

    def before_step(self, void: Sequence[int]) -> None:
        """Prepare for a change of the parameters. ``void``: captured steps that turned out not to be restorable."""
        if void:
            self._guarded(lambda: self._withdraw(void))
        if self._pending is not None:
            self._guarded(self._seal_if_done)

    def settle(self) -> None:
        """Seal the capture that a device still works on, if that ends soon. Call it after ``before_step``."""
        end_s = time.monotonic() + SETTLE_S
        while self._pending is not None and time.monotonic() < end_s:
            time.sleep(_POLL_S)
            self._guarded(self._seal_if_done)

    def _withdraw(self, steps: Sequence[int]) -> None:
        pending = self._pending
        if pending is not None and pending.step in steps:
            self._pending = replace(pending, is_void=True)
        for step in set(steps).intersection(self._sealed):
            self._vault.withdraw(step)

    def _seal_if_done(self) -> None:
        """Return when the parameters may change. Seal the capture, unless a device still works on it."""
        assert self._pending is not None
        self._pending.copy.before_step()
        if self._pending.copy.done and all(guess.is_there for guess in self._pending.guesses):
            self._seal()

    def _guarded(self, work: Callable[[], object]) -> None:
        """Run internal code. If it fails, protection ends, but training continues."""
        try:
            self._engine.guarded(work)
        except VaultAway:  # this capture is lost; a later one goes to the next vault
            self._pending = None
            self._copier.forget_soon()  # release the memory of the old vault
        except Exception as error:
            pass_on(error)
            with self._engine.ours:
                self._pending = None
                is_told = isinstance(error, LmresError)
                self._engine.give_up(str(error) if is_told else f"the capture failed: {describe(error)}")

    def _guarded_replay(self, work: Callable[[], None]) -> None:
        """Run replay code. If it fails, replays end, but captures continue."""
        try:
            self._engine.guarded(work)
        except Exception as error:
            pass_on(error)
            with self._engine.ours:
                self._player = None
                self._report.replays(0, 0, f"the replay failed: {describe(error):.300}")

    def _capture(self, step: int, moment: Moment) -> None:
        """Start a capture if the vault's memory is ready and large enough. If not, request memory."""
        began = time.perf_counter()
        if self._pending is not None:
            self._seal()
        grant = self._vault.poll_grant(step)
        if grant is None and self._reserved is not None:
            return
        guesses: list[Guess] = []
        snapshot = self.snapshot(moment, guesses)
        if not self._background.accepts(self._contents.unfinished):
            snapshot = snapshot if self._background.objection() else self.snapshot(moment, guesses := [])
            if self._background.objection() or not self._background.accepts(self._contents.unfinished):
                if grant is not None:
                    self._vault.discard(grant)
                return
        layout = plan_layout(snapshot)
        if not self._fits(layout):
            if grant is not None:
                self._vault.discard(grant)
            self._reserve_for(snapshot, layout)
            grant = self._await_grant(step) if grant is not None else None
        if grant is None or len(grant.own) < layout.own_bytes:
            return
        if grant.stores_shared and len(grant.shared) < layout.shared_bytes:
            return
        if not self._copier.prepare_for(snapshot, grant.shared, grant.own):
            return
        if not self._armed:
            self._remarks = remarks(self._engine.objects.roots)
        self._measure()
        blocked_s = time.perf_counter() - began
        self._hashes.until, self._begun_step = step + STEPS, step
        self._pending = _Capture(
            grant=grant,
            step=step,
            layout=layout,
            equals=equals(snapshot, machine.kind()),
            copy=self._copier.start(
                snapshot,
                layout,
                shared=grant.shared,
                own=grant.own,
                stores_shared=grant.stores_shared,
                wants_checksum=grant.wants_checksum,
            ),
            blocked_s=blocked_s,
            guesses=guesses,
        )
        if self._copier.blocking:  # the program changes parameters before its optimizer steps
            self._seal_if_done()

    def _await_grant(self, step: int) -> Grant | None:
        """Return the larger memory if it comes soon. Else a later step makes up for this capture."""
        end_s = time.monotonic() + GROWTH_S
        while (grant := self._vault.poll_grant(step)) is None and self._vault.gate <= step and time.monotonic() < end_s:
            time.sleep(_POLL_S)
        return grant

    def _reserve_for(self, snapshot: CollectedState, layout: Any) -> None:
        self._copier.prepare_for(snapshot)
        kind = equals(snapshot, machine.kind())
        self._reserve(layout.shared_bytes, layout.own_bytes, kind, varying_bytes=_varying_bytes(snapshot))

    def _reserve(self, shared_bytes: int, own_bytes: int, layout: str, *, varying_bytes: int = 0) -> None:
        """Request memory with some reserve, or twice the size if the state keeps growing (LBFGS collects a history).
        ``varying_bytes`` of the own part get more room, since new memory would have to be pinned again."""
        self._reservations += 1
        if self._reserved is None or shared_bytes > self._reserved[0]:  # it is the larger part by far, as a rule
            self._shared_growths += 1
            shared_bytes *= 2 if self._shared_growths > GROWS_AFTER else 1
        room = 2 if self._reservations > GROWS_AFTER else RESERVE_ROOM
        own = int(own_bytes * room) + varying_bytes + RESERVE_EXTRA_BYTES
        self._reserved = (shared_bytes, own)
        self._vault.reserve(shared_bytes=shared_bytes, own_bytes=own, layout=layout)

    def _fits(self, layout: Any) -> bool:
        reserved = self._reserved
        return reserved is not None and layout.shared_bytes <= reserved[0] and layout.own_bytes <= reserved[1]

    def _seal(self) -> None:
        """Finish the copy and hand it to the vault. Discard it if it is torn, not finite or wrongly guessed."""
        pending, self._pending = self._pending, None
        assert pending is not None
        copied = pending.copy.finish()
        if not _settle(pending.guesses) or pending.is_void or copied.torn or not copied.finite:
            self._vault.discard(pending.grant)
            if not copied.finite and not pending.is_void:
                self._nonfinite_step = pending.step
                self._vault.spoilt(pending.step, layout=pending.equals)
                self._report.nonfinite(pending.step)
            return
        blocking_ms = pending.blocked_s * 1000 + copied.blocking_ms
        self._vault.seal(
            pending.grant,
            step=pending.step,
            shared_length=pending.layout.shared_bytes,
            own_length=pending.layout.own_bytes,
            finite=copied.finite,
            all_finite=copied.all_finite,
            layout=pending.equals,
            topology=self._settings.topology,
            blocking_ms=blocking_ms,
            checksum=copied.checksum,
        )
        self._saved_step = pending.step
        self._seals += 1
        self._may_insist = True
        self._sealed.append(pending.step)
        self._meter.capture_s += blocking_ms / 1000
        self._meter.copy_s += copied.beside_s
        if not self._armed:
            self._armed = True
            framework = next((f for f in map(framework_of, self._engine.objects.roots) if f is not PLAIN), PLAIN)
            self._report.armed(framework.name, ["model", "optimizer", "rng", "loader", "program"], self._remarks)
        self._report.captured(pending.step, pending.layout.total_bytes, blocking_ms)

    def snapshot(self, moment: Moment, guesses: list[Guess] | None = None) -> CollectedState:
        """Return the present state, without a copy. ``guesses``: see ``Collector.collect``."""
        contents, problem = self._contents, "" if self.is_at_forwards else self._engine.loops.problem
        notes = {"process": self._hashes.process, "unsought": problem and f"the loop cannot be sought: {problem}"}
        with contents.shown():
            # Such a state is only measured. With a device that waits for the next forward: pinning twice costs more.
            is_sized = self._reserved is None and guesses is not None and not torch.cuda.is_initialized()
            are_spent = moment[1] is None and self._gradients.are_spent(if_unknown=is_sized)
            snapshot = self._collector.collect(contents.state(*moment, notes, guesses), guesses, are_spent=are_spent)
        unsought = notes["unsought"] or (contents.hidden and f"{contents.hidden} changes and cannot be seen into")
        if unsought != self._unsought:
            self._unsought = str(unsought)
            self._report.unsought(self._unsought)
        return snapshot


def _settle(guesses: Sequence[Guess]) -> bool:
    """Settle each guess, also after a wrong one. Return whether all were right."""
    return sum(not guess.settle() for guess in guesses) == 0


def _varying_bytes(snapshot: CollectedState) -> int:
    """Return the size of the batch and of the program's variables on a device, whose shapes may vary."""
    names = {item for _, item in snapshot.meta["extra_tensors"]}
    return sum(
        item.tensor.nbytes for item in snapshot.own if (item.tensor.is_cuda or item.parts) and item.name in names
    )

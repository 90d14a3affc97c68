"""Take snapshots of the live program. The engine reports forwards, steps and boundaries, and this module acts on them.

``schedule`` says when a snapshot is due, ``contents`` what belongs to it, and ``writer`` copies it into the vault.
"""

import contextlib
import functools
import os
import time
from collections.abc import Callable, Sequence
from enum import Enum, auto
from types import FrameType

import torch

from lmres.adapters.capture.arriving import Guess
from lmres.adapters.capture.collect import Collector
from lmres.adapters.capture.layout import plan_layout
from lmres.adapters.capture.state import CollectedState
from lmres.adapters.numbers.watch import NumberWatch
from lmres.adapters.program.engine import Arguments, Moment, ProgramEngine
from lmres.adapters.program.outputs import places
from lmres.adapters.proof import ranks
from lmres.adapters.proof.proof import ResumeProof
from lmres.adapters.proof.step_hashes import StepHashes, awaited, hash_of_batch
from lmres.adapters.runtime import device_waits, graphs
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.profiling import profiled
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.background import BackgroundWork
from lmres.adapters.snapshots.contents import Gradients, ProgramContents
from lmres.adapters.snapshots.divergence import Divergence
from lmres.adapters.snapshots.handlers import HandlerChanges
from lmres.adapters.snapshots.identity import IDENTITY, describe_setup
from lmres.adapters.snapshots.own_checkpoint import OwnCheckpoints, step_of_optimizers
from lmres.adapters.snapshots.pause import CanNotSave, WorkerPause
from lmres.adapters.snapshots.replays import ReplayRunner
from lmres.adapters.snapshots.retry import CaptureRetry, is_permanent, reason_of
from lmres.adapters.snapshots.schedule import SnapshotSchedule, Urgency
from lmres.adapters.snapshots.writer import POLL_S, SnapshotWriter, WriterState, settle_all
from lmres.adapters.spi.released import ReleasedCheckpointer
from lmres.errors import VaultAway, VaultError
from lmres.gemini.client.mapped import Restored
from lmres.gemini.client.worker import WorkerVault
from lmres.link.settings import ResumeSettings

SETTLE_S = 3.0
"""How long a program that has failed waits for its device to finish a capture. The device may hang."""


class _Activity(Enum):
    """Work that may fail without making later snapshots wrong. After a failure it rests until the backoff ends."""

    SNAPSHOTS = auto()
    STEP_HASHES = auto()
    NUMBERS = auto()


class Checkpointer(ReleasedCheckpointer):
    """Takes the snapshots of one worker. Its state is that of its writer (``WriterState``).

    No method raises into the program. If the vault is away, a snapshot is lost. After an error in a capture or in a
    measurement, snapshots are retried with a backoff. An error in the bookkeeping on which later snapshots depend ends
    protection.

    Args:
        engine: Tracks the program's objects and steps.
        settings: How this worker takes snapshots.
        vault: The connection to this node's vault.
        report: Sends status messages to the agent.
        contents: Collects the program's variables for a snapshot.
        own: Reports when the program saves or loads a user checkpoint.
        hashes: The log of per-step hashes against which a resume is verified.
        proof: Verifies the steps that are repeated after a resume.
        handlers: Keeps the changes made by the program's signal handlers out of snapshots.
        before_bad_end: Called before a numerical fault ends this worker.
    """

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
        handlers: HandlerChanges,
        *,
        before_bad_end: Callable[[], None],
    ) -> None:
        self.is_at_forwards = settings.resume == "env"
        """Capture at forwards and not at heads, since the program starts its loop at the step by itself."""
        self.states = contents.added
        """The objects that the program has added, by name."""
        self._handlers = handlers
        self._before_bad_end = before_bad_end
        self._engine = engine
        self._report = report
        self._contents = contents
        self._hashes = hashes
        self._proof = proof

        self.replays = ReplayRunner(engine, settings, vault, report)
        self._schedule = SnapshotSchedule(settings, vault, on_intervals=self.replays.set_intervals)
        self._collector = Collector()
        self.numbers = NumberWatch(engine, settings, report, on_masks=self._collector.forget)
        self.divergence = Divergence(engine.objects.roots, self._report_divergence)
        self._is_compared = settings.compares_replicas and os.environ.get("WORLD_SIZE", "1") != "1"
        self.retry = CaptureRetry(report)
        self._resting: set[_Activity] = set()
        self._writer = SnapshotWriter(
            engine,
            vault,
            report,
            self._schedule,
            hashes,
            self.numbers,
            self.divergence,
            topology=settings.topology,
            on_sealed=self.retry.succeeded,
        )

        self._pause = WorkerPause(report, round_s=lambda: vault.round_s)
        self._gradients = Gradients(engine)
        self._background = BackgroundWork()
        self._unstarted = own if settings.steps_made else None
        """Until the first forward, if an earlier process has made steps that the program's checkpoint may have."""
        self._is_trial_due = True
        """True until the first step boundary, where ``_try_guesses`` collects the state once without capturing it."""
        self._trial_guesses: list[Guess] = []
        """The guesses of that trial, until the device has confirmed or corrected them."""
        self._objected = ""
        self._unsought = ""

        own.register_training_save_hook(self._after_own_save)
        own.register_save_hook(self._background.note_save)
        own.register_save_hook(self._before_own_save)

    @property
    def saved_step(self) -> int:
        """The newest step that this process has handed to the vault, -1 before the first."""
        return self._writer.saved_step

    @property
    def interval(self) -> int:
        """The steps between two snapshots."""
        return self._schedule.pace.interval

    def note_difference(self, reason: str) -> None:
        """Note why the run differs from the one before the restart."""
        self._proof.differs(reason)

    def reserve_like(self, restored: Restored) -> None:
        """Request the memory of a restored state at once, so that the next step is captured."""
        with contextlib.suppress(VaultError):  # the next capture meets the same error and reports it
            self._writer.reserve(len(restored.shared), len(restored.own), "restored")

    # -- events that ask for a snapshot --------------------------------------------------------------------------------

    def capture_soon(self) -> None:
        """Take a snapshot at the next boundary, if a buffer is free. All ranks must call this in the same step."""
        self._schedule.request()
        if not self.is_at_forwards:
            self._engine.stop_at_head()

    def capture_last(self, step: int, moment: Moment) -> bool:
        """Force a snapshot of exactly this step, now. All ranks must call this at the same step.

        Return True when the vault has the step and has sent its copies. Return False if the state is not finite or not
        protected, or if the vault takes longer than a pause may. Training may go on afterwards.
        """
        if self._engine.is_protected and not self._contents.set_up:
            frame, _ = moment
            self._guarded(lambda: self._end_set_up(frame))
        return self._force(step, moment, waits_for_copies=True)

    def _after_own_save(self) -> None:
        """Let a snapshot follow, so that the newest one is not older than the program's own checkpoint."""
        engine = self._engine
        if not engine.is_protected:
            return

        self._guarded(
            lambda: self._hashes.add("saved", engine.steps, self._contents.fingerprint()), _Activity.STEP_HASHES
        )
        if not ranks.has_others():
            self.capture_soon()
        elif engine.is_protected and not engine.is_followed:
            self._guarded(lambda: self._schedule.after_own_save(engine.steps))

    # -- the engine's reports, in the order of a step ------------------------------------------------------------------

    def at_boundary(self, step: int, moment: Moment | None) -> None:
        """Do what is due between this step and the next. Between two snapshots that is next to nothing.

        ``moment``: None if no state can be captured here.
        """
        schedule = self._schedule
        writer = self._writer
        if self.retry.resume_if_due():
            self._resting.clear()
            self._guarded(lambda: schedule.request_from_group(step))

        state = writer.state
        if state is WriterState.COPYING:  # copies from a device were not finished at the step
            self._guarded(lambda: writer.seal_if_done(step), _Activity.SNAPSHOTS)
            state = writer.state
        if state is not WriterState.COPYING and not writer.copier.keeps(writer.vault.memories):
            # Drop the buffers that the vault has freed.
            self._guarded(lambda: writer.copier.keep(writer.vault.memories), _Activity.SNAPSHOTS)

        if schedule.has_news():
            self._guarded(schedule.send_pace)
        if state is not WriterState.COPYING:
            missed_step = schedule.missed_before(step, self._engine.started_at or 0)
            if missed_step:
                self._guarded(
                    lambda: schedule.report_missed(
                        missed_step, step, is_put_off=bool(self._objected), is_suspended=self.retry.is_suspended
                    )
                )

        if moment is None:
            return
        frame, _ = moment
        if not self._contents.set_up:
            self._guarded(lambda: self._end_set_up(frame))
        if self._is_trial_due or self._trial_guesses:
            self._guarded(lambda: self._try_guesses(moment), _Activity.SNAPSHOTS)

        urgency = self._urgency(step, state)
        is_pause_requested = self._pause.is_asked(step)
        if urgency is not Urgency.NONE or is_pause_requested:
            self._objected = self._handlers.objection(frame) or self._background.objection()
        if self._pause.is_beyond() or (self._proof.is_proving and not schedule.is_forced(step)):
            schedule.left_out(step)
        elif urgency is not Urgency.NONE and not self._objected:
            self._take(step, moment, urgency)

        if self._engine.is_protected and self._pause.is_asked(step):
            self._guarded(lambda: self._pause.pause(step, lambda: self._save_for_pause(step, moment)))

    def at_forward(self, frame: FrameType, arguments: Arguments, *, is_in_loop: bool) -> None:
        """Handle the first training forward of a step."""
        engine = self._engine
        player = self.replays.player
        if self._unstarted is not None:
            user_checkpoints = self._unstarted
            self._unstarted = None
            with engine.ours:  # it may wait for another rank
                self._find_first_step(user_checkpoints)
        if not self._contents.set_up and is_in_loop:
            self._guarded(lambda: self._end_set_up(frame))

        self._proof.before_step()
        if is_in_loop and not (engine.is_followed or self.is_at_forwards):
            self._guarded(lambda: self._contents.watch_sources(frame, arguments))
        if self._gradients.are_watched:
            self._guarded(lambda: self._check_gradients((frame, arguments)))
        if engine.steps < self._hashes.until:
            self._guarded(
                lambda: self._proof.note_batch(engine.steps + 1, hash_of_batch(arguments)), _Activity.STEP_HASHES
            )

        if player is not None:
            self._schedule.meter.replay_s += self.replays.at_forward(player, arguments)
        if self.divergence.is_observing:
            self._guarded(self.divergence.before_forward)

    def at_work(self) -> None:
        """Seal a capture whose copy has ended, unless a forward or a backward of this step may still withdraw it."""
        if not self.numbers.has_begun and self._engine.phase == "live" and not graphs.is_recording():
            self._guarded(self.numbers.begin, _Activity.NUMBERS)
        if self.numbers.is_overdue and not graphs.is_recording():
            self.check_numbers()
        if self._writer.state is not WriterState.COPYING or self._gradients.are_watched or graphs.is_recording():
            return
        if not self._engine.boundaries.may_be_crossed(len(self._engine.objects.optimizers)):
            self._guarded(self._writer.seal_early, _Activity.SNAPSHOTS)

    def at_backward(self, tensors: Sequence[torch.Tensor], *, is_of_loss: bool) -> None:
        """Handle the beginning of a backward from these tensors. ``is_of_loss``: it adds to the gradients."""
        self.at_work()
        if self.divergence.is_observing:
            self._guarded(self.divergence.before_backward)
        if is_of_loss and self._engine.phase == "live" and not graphs.is_recording():
            self._watch(lambda: self.numbers.at_backward(tensors))
        if self._engine.steps < self._hashes.until and not graphs.is_recording():
            self._guarded(lambda: self._proof.note_loss(tensors), _Activity.STEP_HASHES)

    def before_step(self, void: Sequence[int]) -> None:
        """Prepare for a change of the parameters. ``void``: captured steps that turned out not to be restorable."""
        if void:
            self._guarded(lambda: self._writer.withdraw(void))
        if self._writer.state is WriterState.COPYING:
            self._guarded(self._writer.seal_if_done, _Activity.SNAPSHOTS)
        if self._is_compared:
            self._guarded(self.divergence.changes.before_update)

    def updated(self, optimizer: torch.optim.Optimizer | None, *, is_new: bool) -> None:
        """Handle the end of each optimizer's step. ``is_new``: it is this step's first, and ``stepped`` follows."""
        self._watch(lambda: self.numbers.updated(self._engine.steps, optimizer, is_new=is_new))
        if self._is_compared and self._engine.is_protected:
            self._guarded(lambda: self._count_update(optimizer))

    def _count_update(self, optimizer: torch.optim.Optimizer | None) -> None:
        changes = self.divergence.changes
        if optimizer is not None and not changes.has_parameters:
            changes.watch(optimizer)
        changes.after_update(optimizer)

    def stepped(self, step: int) -> None:
        """Handle the end of a step."""
        self._schedule.stepped()
        self.divergence.changes.after_step()
        try:
            if step <= self._hashes.until or self._hashes.has_pending:
                self._guarded(lambda: self._hash_step(step), _Activity.STEP_HASHES)
            if not (self._engine.is_followed or device_waits.has_device()):
                self._schedule.saves.stepped()
        finally:  # the other ranks wait for this one's findings
            self._proof.stepped()
        self.replays.stepped(step)

    def _hash_step(self, step: int) -> None:
        if step <= self._hashes.until:
            self._proof.note_step(step, self._contents.fingerprint(with_buffers=True))
        self._hashes.poll()

    def wants_head(self, step: int) -> bool:
        """Return whether the boundary after this step must be at the head of the loop."""
        if self.is_at_forwards:
            return False
        is_due = self._urgency(step, self._writer.state) is not Urgency.NONE
        return is_due or self._pause.is_asked(step) or self._is_trial_due

    # -- the engine's other reports ------------------------------------------------------------------------------------

    def check_numbers(self) -> None:
        """End this worker if bad numbers have damaged its parameters. The program is about to use them."""
        if self._engine.is_protected:
            self._watch(self.numbers.check)

    def check_numbers_at_end(self, when: str) -> None:
        """End this worker if the program ends without having repaired its model. ``when``: for the message."""
        if self._engine.is_protected and self._engine.phase == "live":
            self._watch(lambda: self.numbers.check_at_end(when))

    def _before_own_save(self, _: bool) -> None:
        if self._engine.is_protected and self._engine.phase == "live" and self._engine.outside():
            self._watch(self.numbers.before_save)

    def _report_divergence(self, reason: str) -> None:
        self._report.compared(f"the program's replicas can differ by design: {reason}", armed=False)

    def _watch(self, work: Callable[[], None]) -> None:
        self._guarded(work, _Activity.NUMBERS)
        fault = self.numbers.take_found()
        if fault is not None:
            self._guarded(self._before_bad_end)
            self._report.end_for(fault)

    def forget(self) -> None:
        """Drop references to the program's objects: it has a new model, and may have dropped another."""
        self.numbers.note_new_model()
        self.divergence.note_new_model()
        self._contents.forget()
        self._collector.forget()
        self._guarded(self._contents.structure.look)
        if self.replays.player is not None:
            self.replays.player.forget()

    def release(self) -> None:
        """Release the tensors of a model or an optimizer that the program has dropped.

        The program may need their memory at once. This may run at any moment, also in another thread.
        """
        self.numbers.readings.forget()
        self.divergence.changes.forget()
        self._contents.forget()
        self._collector.forget()
        if self._engine.outside():
            model_count = len(self._engine.objects.roots)
            player = self.replays.player
            if self._writer.state is WriterState.COPYING and not model_count:
                self._guarded(self._writer.seal, _Activity.SNAPSHOTS)
            if player is not None and model_count < player.models:
                player.forget()

    def settle(self) -> None:
        """Seal the capture that a device still works on, if that ends soon. Call it after ``before_step``."""
        deadline_s = time.monotonic() + SETTLE_S
        while self._writer.state is WriterState.COPYING and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
            self._guarded(self._writer.seal_if_done, _Activity.SNAPSHOTS)
        self._watch(lambda: self.numbers.check(waits=False))

    # -- taking a snapshot ---------------------------------------------------------------------------------------------

    def _urgency(self, step: int, state: WriterState) -> Urgency:
        """Return what the schedule says. Until memory is requested, each boundary is due, to measure the state."""
        urgency = self._schedule.urgency(step)
        if self.retry.is_suspended and urgency is not Urgency.FORCED:
            return Urgency.NONE
        if urgency is Urgency.NONE and state is WriterState.UNSIZED:
            return Urgency.WANTED
        return urgency

    def _take(self, step: int, moment: Moment, urgency: Urgency) -> None:
        if urgency is Urgency.FORCED:
            with profiled("lmres::capture"):
                if not self._force(step, moment, waits_for_copies=False):
                    self._schedule.waited_in_vain()
            return

        state = self._writer.state
        is_size_uncertain = bool(self._trial_guesses) or self._gradients.are_unknown
        is_ready = state is WriterState.IDLE or (state is WriterState.UNSIZED and not is_size_uncertain)
        if is_ready and self._engine.is_protected:
            self._schedule.tried()
            with profiled("lmres::capture"):
                collect = functools.partial(self._collect, moment)
                self._guarded(lambda: self._writer.capture(step, collect), _Activity.SNAPSHOTS)
                self.at_work()

    def _force(self, step: int, moment: Moment, *, waits_for_copies: bool) -> bool:
        """Wait until the vault has this step, at most as long as a pause. Return whether it has."""
        self._guarded(device_waits.wait_for_device)
        start_s = time.monotonic()
        while self._engine.is_protected and self._writer.nonfinite_step != step:
            if self._poll_forced(step, moment, waits_for_copies=waits_for_copies):
                return True
            if _Activity.SNAPSHOTS in self._resting or time.monotonic() >= start_s + self._pause.limit_s:
                break
            self._report.alive()
            time.sleep(POLL_S)
        return False

    def _save_for_pause(self, step: int, moment: Moment) -> bool:
        """Force this step while the pause waits. Return True when the vault is done with it. Raises CanNotSave."""
        if self._objected:
            raise CanNotSave(self._objected)
        if self._writer.nonfinite_step == step:
            raise CanNotSave(f"the state of step {step} has infinite or NaN values")
        if self._poll_forced(step, moment, waits_for_copies=True):
            return True
        if _Activity.SNAPSHOTS in self._resting or not self._engine.is_protected:
            raise CanNotSave(self.retry.reason or "its state is not protected by snapshots")
        return False

    def _poll_forced(self, step: int, moment: Moment, *, waits_for_copies: bool) -> bool:
        """Advance a forced snapshot, and return whether it is done. It is tried even during a backoff."""
        self._resting.discard(_Activity.SNAPSHOTS)
        collect = functools.partial(self._collect, moment)
        poll = functools.partial(self._writer.poll_forced, step, collect, waits_for_copies=waits_for_copies)
        return bool(self._guarded(poll, _Activity.SNAPSHOTS))

    def _guarded(self, work: Callable[[], object], activity: _Activity | None = None) -> object:
        """Run internal code and return its result, or None if it fails. Without an activity, that ends protection."""
        if self._resting and activity in self._resting:
            return None
        try:
            return self._engine.guarded(work)
        except VaultAway:  # this capture is lost; a later one goes to the next vault
            self._writer.abandon()
            self._writer.copier.forget_soon()  # release the memory of the old vault
        except Exception as error:
            pass_on(error)
            with self._engine.ours:
                self._writer.abandon()
                if activity is None or is_permanent(error):
                    self._engine.give_up(reason_of(error))
                else:
                    self._resting.add(activity)
                    self._collector.forget()
                    self.retry.failed(error)
        return None

    # -- the program's state -------------------------------------------------------------------------------------------

    def snapshot(self, moment: Moment, guesses: list[Guess] | None = None) -> CollectedState:
        """Return the present state, without a copy. ``guesses``: see ``Collector.collect``."""
        contents = self._contents
        _, forward_arguments = moment
        problem = "" if self.is_at_forwards else self._engine.loops.problem
        inexact_reason = ""
        if problem:
            inexact_reason = f"the position in the training loop cannot be restored: {problem}"

        with contents.shown():
            # Such a state is only measured. With a device that waits for the next forward: pinning twice costs more.
            is_unsized = self._writer.state is WriterState.UNSIZED
            is_sizing_only = is_unsized and guesses is not None and not torch.cuda.is_initialized()
            omit_gradients = forward_arguments is None and self._gradients.are_spent(if_unknown=is_sizing_only)
            state = contents.state(
                moment,
                guesses,
                edit_graph=self._handlers.hide,
                process_id=self._hashes.process,
                unsought=inexact_reason,
            )
            snapshot = self._collector.collect(state, guesses, are_spent=omit_gradients)

        if not inexact_reason and contents.hidden:
            inexact_reason = f"{contents.hidden} changes during training, but lmres cannot read its internal state"
        if inexact_reason != self._unsought:
            self._unsought = inexact_reason
            self._report.unsought(self._unsought)
        return snapshot

    def _collect(self, moment: Moment, guesses: list[Guess]) -> CollectedState | None:
        """Return the state to capture, or None while the program has unfinished work in the background."""
        for _ in range(2):  # ``accepts`` waits a moment, so the second state may have the work's result
            guesses.clear()
            state = self.snapshot(moment, guesses)
            if self._background.accepts(self._contents.unfinished):
                return state
            if self._background.objection():
                break
        return None

    def _try_guesses(self, moment: Moment) -> None:
        """Try the guesses once before memory is requested: a wrong one would cost a capture, and larger memory."""
        if self._is_trial_due:
            self._is_trial_due = False
            if torch.cuda.is_initialized():
                self._writer.copier.prepare_for(self.snapshot(moment, self._trial_guesses))
        if all(assumption.is_there for assumption in self._trial_guesses):
            settle_all(self._trial_guesses)
            self._trial_guesses = []

    def _check_gradients(self, moment: Moment) -> None:
        """If the program still has the gradients that a snapshot has left out, withdraw it and make room for them."""
        if not self._gradients.were_dropped():
            self._writer.withdraw([self._engine.steps])
            if self._writer.state is not WriterState.UNSIZED:
                state = self.snapshot(moment, [])
                self._writer.make_room(state, plan_layout(state))

    def _end_set_up(self, frame: FrameType) -> None:
        self._contents.begin(frame)
        if IDENTITY not in self._engine.learned:
            self._engine.learned[IDENTITY] = vars(describe_setup(self._engine.objects, self._contents.inputs))
        places.note_loop(self._engine)

    def _find_first_step(self, own: OwnCheckpoints) -> None:
        """Find the step at which a program begins whose state is not restored. Rank 0 decides for all."""
        engine = self._engine
        step = 0
        is_loaded = own.before_load is not None
        if engine.resume_step:
            return

        if not ranks.decides():
            step = ranks.ask()
            is_loaded = step > 0
        elif is_loaded:
            saved_step = self._hashes.step_saved_with(awaited(self._contents.fingerprint()))
            step = saved_step or step_of_optimizers(engine.objects, engine.objects.roots) or 0

        ranks.tell(step)
        self._report.began(step, loaded=is_loaded and step > 0)
        engine.go_on(engine.steps + step)

"""Carry out ``Session.restore`` and ``Session.end_step`` in a worker that has an agent."""

import contextlib
import sys
from collections.abc import Callable, Sequence
from types import FrameType
from typing import NoReturn

import torch

from lmres.adapters.attachment import Attachment
from lmres.adapters.capture import rng
from lmres.adapters.code.session import end_setup
from lmres.adapters.declared import steps
from lmres.adapters.declared.bookmark import Bookmark
from lmres.adapters.declared.metadata import DeclaredReader
from lmres.adapters.declared.resumer import DeclaredResumer
from lmres.adapters.declared.setup_data import describe_data
from lmres.adapters.declared.source import DeclaredSource
from lmres.adapters.declared.states import track_loaders
from lmres.adapters.interpose import patches, table
from lmres.adapters.loaders.passes import LoaderTracker
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Activity
from lmres.adapters.steps.listeners import StepListener
from lmres.adapters.verification import ranks
from lmres.errors import CallError
from lmres.gemini.client.mapped import RestoredSnapshot
from lmres.system.log_output import write_log_line


class _SignalTarget:
    """Lets signals be deferred until a snapshot is taken, which therefore has nothing that a handler has changed."""

    def __init__(self, engine: StepEngine) -> None:
        self._engine = engine

    @property
    def is_protected(self) -> bool:
        return self._engine.is_protected

    @property
    def is_training(self) -> bool:
        return self._engine.is_protected and self._engine.phase == "live"

    def on_signal(self, frame: FrameType | None) -> None:
        """Do nothing."""

    def run_handler(self, call: Callable[[], object], frame: FrameType | None) -> None:
        call()


class DeclaredCalls(StepListener):
    """Restores the state in ``restore``, and takes snapshots in ``end_step``. Any mode may create it.

    The last ``end_step`` is known to be the last only afterwards. Each call therefore sets a ``Bookmark``, whose state
    is captured when the program exits, or before it does something that would destroy that state.

    Attributes:
        passes: Returns the tracker of data loaders.
        is_active: Whether the program is known, or required, to make the two calls.
    """

    def __init__(self, attachment: Attachment, passes: Callable[[], LoaderTracker]) -> None:
        self.passes = passes
        self.is_active = False
        self._attachment = attachment
        self._engine = attachment.engine
        self._source = DeclaredSource(attachment.engine, attachment.contents, attachment.hashes)
        self._bookmark = Bookmark(attachment.engine.objects, attachment.contents.added_states)
        self._has_restored = False
        self._marked_work: tuple[int, int] | None = None
        """The engine's counts of updates and backward passes at the bookmark. None if no bookmark awaits a snapshot."""

    def activate(self) -> None:
        """Let only the two calls count steps and take snapshots."""
        if self.is_active:
            return
        self.is_active = True
        attachment = self._attachment
        unrestored = attachment.stop_following()
        self._engine.declare_steps(self._on_missing_call)
        attachment.protect(self._source, self)
        attachment.user_checkpoints.register_save_hook(lambda _: self._check_pending_copy())
        attachment.user_checkpoints.on_saved_contents = self._on_saved_contents
        if attachment.signals is not None:
            attachment.signals.register_program(_SignalTarget(self._engine))
        if unrestored is not None:
            with rng.preserve_rng():  # the setup is over
                self.expect(unrestored)

    def expect(self, restored: RestoredSnapshot) -> None:
        """Prepare to restore a snapshot of any mode. Raises like ``Attachment.resume``."""
        self.activate()
        context = self._attachment.context
        captured = DeclaredReader(restored, context.reporter.mark_progress, context.on_failure)
        self._attachment.resumer = DeclaredResumer(self._attachment, captured)
        self._engine.set_resumer(self._attachment.resumer)

    def _fail(self, error: CallError) -> NoReturn:
        self._attachment.context.on_failure(error)
        raise error

    def _on_missing_call(self) -> None:
        self._fail(steps.missing_calls(has_restored=self._has_restored))

    # -- the two calls -------------------------------------------------------------------------------------------------

    def restore(self, own_step: int, frame: FrameType) -> int:
        """Implement ``Session.restore``, which the program has called from ``frame``."""
        attachment = self._attachment
        with self._engine.gate.checking():  # a program may catch the error, and start from the beginning
            try:
                if self._has_restored:
                    raise CallError(steps.SECOND_RESTORE)
                self._has_restored = True
                self.activate()
                with self._engine.ours:
                    end_setup()
                    attachment.end_declared_setup()
                    states = attachment.contents.added_states
                    track_loaders(states, self.passes, attachment.verifier.record_difference)
                    attachment.guard.run(lambda: self._describe_data(frame, own_step), Activity.SNAPSHOTS)
                    step = self._start(own_step)
            except CallError as error:
                self._fail(error)

        if self._engine.is_protected:
            attachment.guard.run(lambda: self._source.audit.look(frame, step), Activity.SNAPSHOTS)
            patches.wrap(table.WEIGHT_LOADS, torch.nn.Module, "load_state_dict", self._wrap_load)
        self._engine.declared.require_end_step(self._on_missing_call)
        return step

    def _describe_data(self, frame: FrameType, own_step: int) -> None:
        has_loaded = own_step > 0 or self._attachment.contents.has_loaded_checkpoint()
        self._source.data = describe_data(frame, self._engine.objects, has_loaded=has_loaded)

    def _start(self, own_step: int) -> int:
        tracked_names = self._source.end_setup()
        if isinstance(resumer := self._attachment.resumer, DeclaredResumer):
            return resumer.restore(own_step, tracked_names, self._source.data)
        step = steps.agree_on_own_step(own_step, has_snapshot=False)
        if step:
            self._attachment.user_checkpoints.assume_load()
        self._attachment.context.reporter.report_program_start(step, loaded=step > 0)
        self._engine.start_training(step)
        return step

    def before_add_state(self) -> None:
        """Fail if it is too late to register an object."""
        if self._has_restored:
            self._fail(CallError(steps.LATE_STATE))

    def end_step(self, step: int, frame: FrameType) -> None:
        """Implement ``Session.end_step``, which the program has called from ``frame``."""
        engine = self._engine
        previous_step = engine.declared.ended_step
        if step != previous_step + 1 or not self._has_restored:
            try:
                self.activate()
                has_updated = engine.steps != engine.declared.ended_step
                steps.check_step(step, previous_step, has_restored=self._has_restored, has_updated=has_updated)
            except CallError as error:
                self._fail(error)
            engine.declared.require_end_step(None)
            if step > previous_step + 1 and engine.is_protected:
                self._attachment.checkpointer.on_jump(previous_step, step)

        is_new = step > previous_step
        if engine.protection.checkpointer is None:
            self._release()
        elif self._has_restored and (is_new or self._marked_work is not None):
            self._set_bookmark()
        if is_new:
            engine.end_step(step, frame)
            if not engine.listeners.is_quiet and self._attachment.checkpointer.is_copying:
                engine.callbacks.on_other_forward = lambda *_: self._check_pending_copy()

    def checkpoint(self) -> None:
        """Implement ``Session.checkpoint``. Between two steps, that is a snapshot of the latest ``end_step``."""
        is_between_steps = self._is_at_bookmark and not self._engine.step_state.has_forward
        if not is_between_steps or self._capture_bookmark():
            self._attachment.checkpointer.capture_soon()

    # -- what the program does after ``end_step`` ----------------------------------------------------------------------

    def _set_bookmark(self) -> None:
        engine = self._engine
        self._marked_work = None
        try:
            self._bookmark.set()
        except Exception as error:  # a snapshot meets the same error, and reports it
            reraise_if_from_signal(error)
        else:
            self._marked_work = engine.step_state.attempts, engine.step_state.backwards

    def _release(self) -> None:
        self._marked_work = None
        self._bookmark.release()

    @property
    def _is_at_bookmark(self) -> bool:
        """Whether the program has not trained since its last ``end_step``."""
        state = self._engine.step_state
        return self._engine.is_protected and self._marked_work == (state.attempts, state.backwards)

    def _check_pending_copy(self) -> None:
        """Withdraw a snapshot that is still being copied if the program has swapped other weights in."""
        engine = self._engine
        if not engine.outside():
            return
        engine.callbacks.on_other_forward = None
        checkpointer = self._attachment.checkpointer
        is_exposed = self._is_at_bookmark and checkpointer.is_copying
        if is_exposed and self._attachment.guard.run(self._bookmark.has_other_weights, Activity.SNAPSHOTS):
            checkpointer.on_torn_copy(engine.declared.ended_step)

    def _on_saved_contents(self, contents: Sequence[object]) -> None:
        self._attachment.numerics.record_saved_contents(contents)
        if self._has_restored and self._engine.is_protected and self._engine.outside():
            self._attachment.guard.run(lambda: self._source.on_user_save(contents), Activity.SNAPSHOTS)

    def _wrap_load(self, original: Callable[..., object]) -> Callable[..., object]:
        def load_state_dict(module: torch.nn.Module, *args: object, **kwargs: object) -> object:
            if self._is_at_bookmark and self._engine.outside() and self._bookmark.depends_on(module):
                self._capture_bookmark()
            return original(module, *args, **kwargs)

        return load_state_dict

    def on_new_parameter(self) -> None:
        """Let go of the objects of the last step, because the program may need their memory for a new model."""
        if self._marked_work is not None and self._engine.outside():
            if self._is_at_bookmark:
                self._capture_bookmark()
            self._release()

    def on_new_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        self._bookmark.forget_objects()

    def on_new_model(self) -> None:
        self._bookmark.forget_objects()

    def _capture_bookmark(self) -> str:
        """Take the snapshot of the last ``end_step``, unless it exists. Return why that is not possible, if so."""
        attachment = self._attachment
        checkpointer = attachment.checkpointer
        step = self._engine.declared.ended_step
        self._check_pending_copy()
        checkpointer.flush()
        self._marked_work = None
        if checkpointer.has_snapshot(step):
            return ""
        if attachment.guard.run(self._bookmark.is_lost, Activity.SNAPSHOTS) is not False:
            return "the program has changed its weights"

        with contextlib.ExitStack() as stack:
            with self._engine.ours:
                states = stack.enter_context(self._bookmark.applied())
            stack.enter_context(self._source.substituting(states, self._bookmark.uncopied_states))
            checkpointer.capture_now(step, (sys._getframe(), None))
        return ""

    def on_exit(self) -> bool:
        """Take the snapshot of the last ``end_step``, unless a signal ends the program. Return whether none does."""
        engine = self._engine
        signals = self._attachment.signals
        if signals is not None and signals.has_expired:  # a request such as "save now", after which training went on
            signals.clear_received()
        if signals is not None and signals.is_interrupted:
            signals.report_interruption()
            return False

        if self._marked_work is not None and engine.is_protected:
            problem = self._capture_bookmark() if self._is_at_bookmark else "the program has trained on"
            step = engine.declared.ended_step
            if problem and not self._attachment.checkpointer.has_snapshot(step) and not ranks.env_rank():
                write_log_line(
                    f"lmres: the last step, {step}, has no snapshot, because {problem} after its end_step."
                    " Call session.checkpoint() directly after the loop"
                )
        self._release()
        return True

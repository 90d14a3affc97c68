"""Rerun selected loop iterations during a resume, to trigger the program's lazy initialization.

There is no way to know everything that a first step initializes, so the first iteration is rerun, as after any start.
If the loop builds its own models, such as one per cross-validation fold, the first iteration of the captured model is
rerun. If the model structure then still differs from the snapshot, the step ranges in which the loop changed the
structure are rerun as well.

Warm-up steps do not affect the training, because the restore overwrites their results.

1. All ranks run the same warm-up iterations, because an iteration contains collectives.
2. A warm-up iteration ends just before its loop continues or exits, so end-of-epoch code does not run.
3. The program then continues at the head of that loop, or restarts its outermost loop. For a restart, an exception
   unwinds the functions that the outermost loop has called, and a jump returns to the loop statement.
4. An evaluation inside a warm-up iteration is cut short after a few forward passes, which all ranks count alike.
   A rank without trainable parameters cannot tell an evaluation from training, so no rank of its job does this.
5. The iterations run while the snapshot is still being fetched, and all ranks wait for it after the last one. They wait
   earlier only if an iteration needs the snapshot's tensors.
"""

import contextlib
import dataclasses
import functools
import itertools
import operator
import sys
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from types import CodeType, FrameType, GeneratorType
from typing import Any

import torch

from lmres.adapters.capture.nested import nested_items
from lmres.adapters.capture.tensors import is_freed
from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.runtime.call_stack import program_stack
from lmres.adapters.schema.findings import Finding
from lmres.adapters.schema.packed import Packed
from lmres.adapters.schema.position import CallPath, LoopSite
from lmres.adapters.schema.structure import WarmupRange
from lmres.adapters.spi.hints import INTRA_STEP_FUNCTIONS
from lmres.adapters.steps.listeners import ForwardArguments
from lmres.adapters.variables import frames, nodes
from lmres.adapters.variables.bytecode import ITERATOR_SLOTS, control_flow, starts_yield_from
from lmres.adapters.variables.nodes import SYNTHETIC_PREFIX, Graph, Kind
from lmres.adapters.variables.scopes import scopes
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.verification import ranks
from lmres.autoresume.program import loop_end, structure
from lmres.autoresume.program.call_path import ActiveLoop
from lmres.autoresume.program.engine import ProgramEngine
from lmres.autoresume.program.source import SourceLoop, function_for_frame
from lmres.autoresume.resume.attempt import ResumeAttempt
from lmres.autoresume.resume.restoring.program_writer import ProgramWriter
from lmres.autoresume.resume.seeking.seeker import Seeker, matches_loop
from lmres.autoresume.resume.side_effects.placeholders import PLACEHOLDER, placeholder_for
from lmres.autoresume.resume.side_effects.sandbox import wrap_call
from lmres.autoresume.resume.warming.initial_weights import has_initial_weights
from lmres.autoresume.resume.warming.new_variables import NewVariables
from lmres.autoresume.snapshots.captured import SnapshotReader
from lmres.errors import ResumeError
from lmres.system.warning_filters import ignore_warnings

MAX_ARRAY_BACKUP_BYTES = 256 << 20
"""Maximum total size of the NumPy arrays that are backed up before the warm-up iterations.

Arrays have no version counter, so changes can only be detected and undone with a copy.
"""


_FailOnError = Callable[[], contextlib.AbstractContextManager[None]]
MIN_EVALUATION_FORWARDS = 3
"""Number of consecutive no-grad forward passes of one trainable model that indicates an evaluation."""
MAX_SHORT_LOOP_ITEMS = 4
"""A loop with at most this many items left is not cut short, because it may iterate over the evaluations' names."""
MAX_EXTRA_STEPS = 64
"""Maximum number of additional steps in a warm-up iteration, which other optimizers may run."""
RunningLoops = Sequence[tuple[FrameType, ActiveLoop]]
"""The loops around the last optimizer step, outermost first, each with its frame."""
_Generator = Generator[object, object, object]


class WarmupController:
    """Chooses the warm-up iterations of a resume attempt, and directs the seeker to each of them.

    The controller is used only if ``agree_on_warmup`` returns True.

    Args:
        attempt: The current resume attempt.
        seeker: Steers the program to the start of each warm-up iteration.
        final_writer: Writes the snapshot's variables at the restore point.
        fail_on_error: Returns a context manager for lmres code that terminates the process on an exception.
        user_checkpoint_step: The step of the user checkpoint that the program has loaded, or 0.
    """

    def __init__(
        self,
        attempt: ResumeAttempt,
        seeker: Seeker,
        final_writer: ProgramWriter,
        fail_on_error: _FailOnError,
        user_checkpoint_step: int,
    ) -> None:
        engine = attempt.engine
        captured = attempt.captured
        self.writer = final_writer
        """The writer for the seeker's current target: the start of a warm-up range, or the restore point."""
        self.steps = 0
        """The number of optimizer steps that the warm-up iterations have run."""
        self.uses_initial_weights = False
        """Whether the running iteration uses the weights of a first start, instead of those of unread tensors."""
        self._is_any_fetching = False
        self._is_any_unread = False
        """Whether any rank has deferred reads, and so needs its snapshot for iterations after the first."""
        self._attempt = attempt
        self._engine = engine
        self._captured = captured
        self._seeker = seeker
        self._contents = attempt.contents
        self._sandbox = attempt.sandbox
        self._final_writer = final_writer
        self._fail_on_error = fail_on_error
        self._user_checkpoint_step = user_checkpoint_step

        self.runner = WarmupRunner(engine, seeker, captured.call_path, self._on_iteration_end)
        self._current_range: WarmupRange | None = None
        self._pending_ranges: list[WarmupRange] | None = None
        """The step ranges that remain to be rerun. None until the first warm-up iteration has ended."""
        self._loop_builds_model = _is_model_built_in_loop(captured)
        self._array_backups: list[tuple[Any, Any]] = []
        self._new_variables: NewVariables | None = None
        self._batches: list[Any] = []
        self._has_seen_forward = False
        self._retained_classes: set[type] = set()
        self._vote_ids = itertools.count()
        self._compiler_hooks = contextlib.ExitStack()

    def agree_on_warmup(self, setup_walk: WalkResult) -> bool:
        """Return whether to run warm-up iterations. All ranks must call this, and any rank can veto them.

        Args:
            setup_walk: The object graph at the end of this rank's setup.
        """
        attempt = self._attempt
        notes = self._engine.notes
        has_parameters = any(issubclass(type(obj), torch.nn.Parameter) for obj in setup_walk.objects)
        if not (has_parameters or self._engine.objects.optimizers) and len(self._captured.call_path.running) > 1:
            self._loop_builds_model = True  # the captured baseline includes the model of the first fold or trial
        # Back up before any rank starts a warm-up iteration, because ranks may share a memory-mapped file.
        self._back_up_arrays(setup_walk.objects)

        hints = attempt.hashes.retry_hints.previous
        failures = attempt.settings.failures
        caused_last_failure = bool(failures and (hints.in_warmup or hints.other_structure))
        has_failed = caused_last_failure or notes.skips_warmup

        is_at_step = self._user_checkpoint_step == self._captured.step
        may_keep_training = not is_at_step and (failures or self._final_writer.has_new_settings)
        is_finished = bool(self._captured.call_path.exit) and not may_keep_training and attempt.stop.cause != "clock"
        # The code after the loop also needs lazily created objects. But a loop that starts at its end has no iteration
        # to rerun.
        changes = self._captured.metadata.changes or ()
        needs_objects = not is_at_step and structure.lacks_objects(changes, self._captured.graph, setup_walk.graph)
        needs_objects |= structure.holds_new_generator_expression(self._captured.graph)
        writer = self._final_writer
        would_overshoot = (is_at_step and writer.warmup_consumes_source) or writer.warmup_passes_position

        parameters = self._engine.objects.parameters(())
        is_frozen = notes.has_inferred_forwards and not any(parameter.requires_grad for parameter in parameters)

        # An evaluation before the first step must take as many items from its source as it originally did.
        counts_evaluations = any(source.is_for_evaluation for source in self._captured.metadata.taken or ())
        needs_evaluations = is_frozen or notes.passive_rhythm is not None or counts_evaluations

        flags = [has_failed, would_overshoot, is_finished, needs_objects, needs_evaluations]
        any_failed, any_would_overshoot, any_finished, any_needs_objects, any_needs_evaluations = self._vote(flags)
        self.runner.shortens_evaluations = not any_needs_evaluations
        if any_failed:
            notes.skips_warmup = True
        is_needed = any_needs_objects or not any_finished
        if is_needed and not (any_failed or any_would_overshoot):
            if self.uses_initial_weights:
                attempt.deferred_reads.suspend()
            return True

        if is_needed:
            attempt.verifier.findings.unverified.append(Finding("warmup_skipped"))
        self._await_snapshots()
        return False

    def _vote(self, flags: Sequence[bool]) -> list[bool]:
        """Return for each flag whether any rank has set it. In the same exchange, agree when to await the snapshots."""
        attempt = self._attempt
        has_unread = bool(attempt.deferred_reads)
        # A checkpoint of an unknown step may still turn out to be newer than the snapshot, and is then used.
        can_stay_unread = has_unread and self._user_checkpoint_step > 0 and has_initial_weights(attempt)
        needs_tensors = self._loop_builds_model or (has_unread and not can_stay_unread)
        *results, self._is_any_fetching, self._is_any_unread, any_needs_tensors = ranks.reduce_any(
            [*flags, self._captured.is_in_transfer, has_unread, needs_tensors], "rounds"
        )
        if any_needs_tensors or not self._is_any_fetching:
            self._await_snapshots()
        else:
            self.uses_initial_weights = has_unread
        return results

    def _await_snapshots(self) -> None:
        """Wait for this rank's snapshot, and for those of all other ranks. All ranks must call this together."""
        self.uses_initial_weights = False
        if self._is_any_fetching:
            self._is_any_fetching = False
            self._captured.await_on_all_ranks()
        else:
            self._captured.await_tensors()

    def _back_up_arrays(self, objects: Sequence[Any]) -> None:
        """Copy the writable NumPy arrays among ``objects``, up to ``MAX_ARRAY_BACKUP_BYTES`` in total."""
        numpy = sys.modules.get("numpy")
        if numpy is None:
            return

        remaining_bytes = MAX_ARRAY_BACKUP_BYTES
        for obj in objects:
            if type(obj) in (numpy.ndarray, numpy.memmap) and obj.flags.writeable and obj.nbytes <= remaining_bytes:
                remaining_bytes -= obj.nbytes
                self._array_backups.append((obj, numpy.array(obj)))

    def back_up_new_variables(self, frame: FrameType, loop: SourceLoop) -> None:
        """Back up the variables that an update has added, before the first step. Call this at each loop head."""
        is_due = self._attempt.settings.is_update and self._new_variables is None and self._pending_ranges is None
        if is_due and matches_loop(self._captured.call_path.running[-1], frame, loop):
            self._new_variables = NewVariables(self._captured, self._contents.walk(scopes(frame), []))

    def begin(self) -> None:
        """Start the first warm-up iteration, unless the loop builds the model. Call this at the first loop."""
        self._seeker.set_loop_instruction_hook(self.runner.guard_call)
        if not self._loop_builds_model:
            self._start_iteration()

    def on_innermost_head(self, frame: FrameType) -> bool:
        """Start the warm-up iterations that are due at the seeker's target. Return whether any were started."""
        if (step_range := self._current_range) is not None:
            self.writer.write(frame, None, move_iterators=True)
            if self._captured.metadata.graphs:
                self.writer.write_model_numbers(frame)
            assert step_range.end is not None
            self._start_iteration(step_range.end_step - step_range.step, step_range.end.running[-1])
        elif self._pending_ranges is None and not self._captured.call_path.exit:
            self._start_iteration()
        return self._seeker.is_in_warmup

    def _start_iteration(self, steps: int = 1, until: LoopSite | None = None) -> None:
        # If the initial weights cause a failure, the next attempt reads the user checkpoint and can still warm up.
        self._attempt.hashes.retry_hints.record(in_warmup=not self.uses_initial_weights)
        self._sandbox.begin_warmup()
        if self._pending_ranges is None:
            self._exempt_compiler()
        self.runner.begin(steps, until)

    def _exempt_compiler(self) -> None:
        """Pause tracing while ``torch.compile`` compiles, because a traced compiler is several times slower."""
        module = sys.modules.get("torch._dynamo.callback")
        if module is None:
            return

        internal_scope = self._engine.ours
        callbacks = module.callback_handler
        on_start = callbacks.register_start_callback(lambda *_: internal_scope.__enter__())
        self._compiler_hooks.callback(callbacks.remove_start_callback, on_start)
        on_end = callbacks.register_end_callback(lambda *_: internal_scope.__exit__())
        self._compiler_hooks.callback(callbacks.remove_end_callback, on_end)

    def stop(self) -> None:
        self._engine.ours.set_change_callback(None)
        with contextlib.suppress(ValueError):  # the program has reset the compiler
            self._compiler_hooks.close()

    # -- during a warm-up iteration ------------------------------------------------------------------------------------

    def on_forward(self, frame: FrameType, arguments: ForwardArguments) -> None:
        """Record a training forward pass. In the first iteration, also record its batch and watch the data sources."""
        self._sandbox.record_forward()
        if not self._has_seen_forward:
            self._has_seen_forward = True
            self._final_writer.record_first_forward()
        if self._pending_ranges is None:
            args, kwargs = arguments
            self._batches += nested_items((*args, *kwargs.values()), 3)
            self._contents.watch_sources(frame, arguments)

    def on_step(self) -> None:
        self.steps = self._engine.step_state.count
        self.runner.on_step()

    def may_exit_loop(self, site: LoopSite) -> bool:
        """Return whether leaving this loop is no error, as when a warm-up iteration has yet to reach its first step."""
        return self._seeker.is_in_warmup and bool(self.steps or site != self._captured.call_path.running[0])

    def _on_iteration_end(self, running: RunningLoops) -> bool:
        """Choose the seeker's next target. Return whether all ranks can reach it without restarting their loops."""
        with self._fail_on_error():
            self._sandbox.end_warmup()
            innermost_frame, _ = running[-1]
            self._retain_classes(innermost_frame)
            self._engine.set_eval_is_training(enabled=self._captured.metadata.evaluation_counts)

            is_same_iteration = self._advance_target(running, innermost_frame)
            if self._current_range is None or self._is_any_unread:
                self._await_snapshots()
            can_stay = (
                self._is_in_target_loops(running)
                and not self._seeker.call_path.exit
                and (is_same_iteration or len(running) == 1)
            )
            # Ranks may have different outer loops. Restarting them reruns their collectives, so all ranks must agree.
            (must_reenter,) = ranks.reduce_any([not can_stay], f"same round {next(self._vote_ids)}")
            if must_reenter:
                return False

            if not self._loop_builds_model:
                for frame, outer in running[:-1]:
                    self._final_writer.fast_forward_loop(frame, outer.loop)
            return True

    def _advance_target(self, running: RunningLoops, innermost_frame: FrameType) -> bool:
        """Aim the seeker at the next warm-up iteration, or at the restore point if none is left.

        Returns:
            Whether that target is in the current iteration of all outer loops.
        """
        if self._current_range is not None:
            reached_step = self._current_range.end_step
        else:
            reached_step = self._user_checkpoint_step
        ran_in_captured_iteration = self._pending_ranges is None and self._loop_builds_model
        if self._pending_ranges is None:
            self._pending_ranges = self._agree_on_ranges(innermost_frame)

        if self._pending_ranges:
            self._current_range = self._pending_ranges.pop(0)
            self.writer = self._final_writer.for_warmup(_WarmupSnapshot(self._captured, self._current_range))
            self._seeker.set_call_path(self._current_range.route)
            return False

        self._current_range = None
        self._finish()
        is_same_iteration = ran_in_captured_iteration or self._is_in_captured_iteration(running, reached_step)
        self._seeker.set_call_path(self._captured.call_path)
        return is_same_iteration

    def _is_in_target_loops(self, running: RunningLoops) -> bool:
        """Return whether the running loops are exactly those on the seeker's call path."""
        sites = self._seeker.call_path.running
        if len(sites) != len(running):
            return False
        for site, (frame, active) in zip(sites, running, strict=True):
            if self._seeker.find_site(frame, active.loop) != site:
                return False
        return True

    def _is_in_captured_iteration(self, running: RunningLoops, reached_step: int) -> bool:
        """Return whether all outer loops are in the iterations in which the snapshot was taken.

        The variables of a ``for`` loop are the best evidence. Without them, the step decides.

        Args:
            running: The running loops.
            reached_step: The step before the last one that the warm-up has run.
        """
        start_step = self._captured.metadata.notes.iteration_start_step
        has_begun = start_step is not None and start_step <= reached_step
        matches = [self._final_writer.is_in_captured_iteration(frame, outer.loop) for frame, outer in running[:-1]]
        if matches and matches[0] is None:  # the snapshot has the start step only for the outermost loop
            matches[0] = has_begun
        return all(matches)

    def _agree_on_ranges(self, frame: FrameType) -> list[WarmupRange]:
        """Agree with all ranks on the step ranges to rerun.

        Each rank's snapshot has the ranges of that rank's structure changes. All ranks use the ranges of one rank that
        still lacks a change.
        """
        notes = self._captured.metadata.notes
        changes = self._captured.metadata.changes or ()
        differences = self._contents.structure_differences(
            changes, frame, has_new_settings=self._final_writer.has_new_settings
        )
        lacks_change = differences or structure.graph_steps_of(changes) or self._lacks_objects(frame)
        own_text = notes.warmup_ranges.text if lacks_change and notes.warmup_ranges else ""
        (text,) = ranks.first_nonempty([own_text], "stretches")
        ranges = Packed[list[WarmupRange]](text).unpack(list[WarmupRange]) if text else []
        first_step = (notes.iteration_start_step or 0) if self._loop_builds_model else 0
        return [step_range for step_range in ranges if step_range.step >= first_step]

    def _lacks_objects(self, frame: FrameType) -> bool:
        """Return whether objects that the captured loop had created are still missing in this process."""
        changes = self._captured.metadata.changes or ()
        if not structure.late_labels(changes):
            return False
        return structure.lacks_objects(changes, self._captured.graph, self._contents.walk(scopes(frame), []).graph)

    def _retain_classes(self, frame: FrameType) -> None:
        """Keep the classes alive that an iteration has defined. The function that holds their objects may end now."""
        if structure.late_labels(self._captured.metadata.changes or ()):
            self._retained_classes.update(map(type, self._contents.walk(scopes(frame), []).objects))

    def _finish(self) -> None:
        """Undo the warm-up's changes to NumPy arrays and new variables, and switch to the restore point's writer."""
        self._attempt.hashes.retry_hints.record(in_warmup=False)
        for array, backup in self._array_backups:
            if array.shape == backup.shape and array.tobytes() != backup.tobytes():
                array[...] = backup
        if self._new_variables is not None:
            self._new_variables.reset()
            self._new_variables = None

        objects = self._engine.objects
        models = {f"{SYNTHETIC_PREFIX}{index}": model for index, model in enumerate(objects.roots)}
        self._final_writer.fill_in_place(list(_created_by_warmup(self._contents.walk(models, []), self._batches)))

        self.writer = self._final_writer
        self._array_backups = []
        self._batches = []
        self._seeker.set_loop_instruction_hook(None)


def _created_by_warmup(walk: WalkResult, batches: Sequence[Any]) -> Iterator[object]:
    """Yield the containers and tensors that the warm-up iterations attached to the models, except for batches.

    These objects must be restored in place, because a library may also hold references to them.
    """
    batch_storages = {obj.untyped_storage().data_ptr() for obj in batches if _has_storage(obj)}
    seen = set(map(id, batches))
    for node, obj in zip(walk.graph, walk.objects, strict=True):
        if node.first is not None or id(obj) in seen or (node.kind is Kind.TENSOR and node.items):  # a view
            continue
        if node.kind is Kind.OBJECT:
            yield obj
        elif _has_storage(obj) and not obj.requires_grad and obj.data_ptr() not in seen:
            seen.add(obj.data_ptr())
            if obj.untyped_storage().data_ptr() not in batch_storages:
                yield obj


def _has_storage(value: Any) -> bool:
    return type(value) is torch.Tensor and value.layout is torch.strided and not is_freed(value)


def _is_model_built_in_loop(captured: SnapshotReader) -> bool:
    """Return whether all parameters in use at the snapshot were created after the setup, in or between loops."""
    graph = captured.graph
    last_used = captured.metadata.used["roots"]
    model_refs = [
        graph[0].parts()[f"{SYNTHETIC_PREFIX}roots {index}"]
        for index, step in enumerate(last_used)
        if step >= captured.step - 1
    ]
    modules = [graph[reference[0]] for reference in model_refs]

    parameters = []
    for module in modules:  # submodules are appended during the iteration
        for name, part in module.parts().items():
            if not nodes.is_node(part):
                continue
            member = graph[part[0]]
            if str(name).startswith("/"):
                modules.append(member)
            elif str(name).startswith("."):
                parameters.append(member)
    return bool(parameters) and all(parameter.first is None for parameter in parameters)


class _WarmupSnapshot(SnapshotReader):
    """A snapshot of the variables at the start of a warm-up range, without tensor data."""

    def __init__(self, snapshot: SnapshotReader, step_range: WarmupRange) -> None:
        self.step = step_range.step
        self.loaded = snapshot.loaded
        self.metadata = dataclasses.replace(snapshot.metadata, route=step_range.route, settings={}, taken=())
        self.graph = nodes.decode(step_range.graph, Graph)
        self.baseline_graph = nodes.decode(step_range.first, Graph)

    def tensors(self) -> tuple[Mapping[str, torch.Tensor], dict[str, list[int]]]:
        return {}, {}


class _UnwindToLoop(BaseException):
    """Raised from the trace function to unwind the stack from the innermost loop to the outermost loop."""


class WarmupRunner:
    """Lets the program run warm-up iterations in the sandbox, detects their end, and returns control to the seeker.

    Args:
        engine: Tracks the program's steps and loops.
        seeker: Provides the trace events.
        call_path: The snapshot's call path, which distinguishes training loops from evaluation loops.
        on_iteration_end: Sets the seeker's next call path, and returns whether that target is in the current iteration
            of all outer loops.
    """

    def __init__(
        self,
        engine: ProgramEngine,
        seeker: Seeker,
        call_path: CallPath,
        on_iteration_end: Callable[[RunningLoops], bool],
    ) -> None:
        self.shortens_evaluations = True
        self._sites = (*call_path.running, *call_path.ended)
        self._engine = engine
        self._seeker = seeker
        self._on_iteration_end = on_iteration_end
        self._last_step = 0
        self._until: LoopSite | None = None
        self._loops: Sequence[ActiveLoop] = ()
        self._unwind_target: ActiveLoop | None = None
        """The loop to which the stack is being unwound, if any."""
        self._no_grad_forwards: Counter[int] = Counter()
        skip_compilation(WarmupRunner._call_catching_unwind.__code__)

    def begin(self, steps: int = 1, until: LoopSite | None = None) -> None:
        """Let the program run ``steps`` optimizer steps, and then continue to the head of ``until``, if given."""
        self._last_step = self._engine.step_state.count + steps
        self._until = until
        self._loops = ()
        self._engine.ours.set_change_callback(self._seeker.refresh_tracing)
        self._seeker.begin_warmup(self._on_line)

    def on_step(self) -> None:
        """Record an optimizer step in a loop.

        Raises:
            ResumeError: If the iteration has run more than ``MAX_EXTRA_STEPS`` steps beyond the requested number.
        """
        extra_steps = self._engine.step_state.count - self._last_step
        if extra_steps > MAX_EXTRA_STEPS:
            raise ResumeError(
                "the training loop iteration that was rerun for the resume did not end: the program ran more than"
                f" {MAX_EXTRA_STEPS} extra optimizer steps without returning to the top of the loop"
            )
        if extra_steps >= 0:
            self._loops = self._engine.loops.training_loops
        else:
            self._loops = ()

    # -- returning to the loop -----------------------------------------------------------------------------------------

    def _on_line(self, frame: FrameType) -> None:
        """Handle a line event on the call path: end the warm-up iteration if it is over, and drive the unwinding."""
        if self._unwind_target is None and self._loops and self._is_iteration_over(frame):
            self._end_iteration(frame)
        if self._unwind_target is None:
            return

        if frame.f_code is not self._unwind_target.code:
            raise _UnwindToLoop

        loop = self._unwind_target.loop
        if loop.contains_line(frame.f_lineno):  # otherwise that was the loop's last iteration
            for line in (_head_line(frame, loop), loop.statement.first_line):  # a direct jump could land after the loop
                if not _is_between_statements(frame):
                    return  # the next line tries again
                _jump(frame, line)
        self._unwind_target = None
        self._seeker.resume_seeking(frame, loop, is_at_head=False)

    def _end_iteration(self, frame: FrameType) -> None:
        """Continue at the head of the innermost loop if possible. Otherwise start unwinding to the outermost loop."""
        if self._until is None:
            loops = self._loops
        else:
            loops = self._engine.loops.inspect_stack(frame).loops
        frames_by_code = {caller.f_code: caller for caller in program_stack(frame)}
        running = [(frames_by_code[active.code], active) for active in loops if active.code in frames_by_code]

        can_stay = self._on_iteration_end(running)
        innermost_frame, innermost = running[-1]
        loop = innermost.loop
        if can_stay and innermost_frame is frame and loop.contains_line(frame.f_lineno):
            if frame.f_lasti != loop.head_offset and _head_line(frame, loop) > loop.statement.last_line:
                _jump(frame, _head_line(frame, loop))
            self._seeker.resume_seeking(frame, loop, is_at_head=True)
        else:
            _, self._unwind_target = running[0]

    def _is_iteration_over(self, frame: FrameType) -> bool:
        if self._until is not None:
            heads = (loop for loop in function_for_frame(frame).loops if loop.head_offset == frame.f_lasti)
            return any(matches_loop(self._until, frame, loop) for loop in heads)

        *outer, inner = self._loops
        if frame.f_code is not inner.code:
            return any(frame.f_code is active.code for active in outer)
        is_in_body = (
            inner.loop.statement.last_line < frame.f_lineno <= inner.loop.end_line
            and frame.f_lasti != inner.loop.head_offset
        )
        return not is_in_body or loop_end.is_at_exit_block(frame, inner.loop)

    def guard_call(self, frame: FrameType) -> None:
        """Wrap the call that a loop's frame is about to make, if any, so that unwinding can stop at this frame."""
        wrap_call(frame, functools.partial(self._call_catching_unwind, frame.f_code))

    def _call_catching_unwind(
        self, code: CodeType, callee: Callable[..., object], /, *args: object, **kwargs: object
    ) -> object:
        """Call ``callee``, and return a placeholder if the stack is unwound to the calling function ``code``."""
        try:
            result = callee(*args, **kwargs)
        except _UnwindToLoop as unwind:
            self._handle_unwind(code, unwind)
            return placeholder_for(sys._getframe())

        if type(result) is GeneratorType:
            flow = control_flow(sys._getframe(1).f_code)
            next_index = flow.index(sys._getframe(1).f_lasti) + 1
            following = flow.instructions[next_index : next_index + 2]
            if any(map(starts_yield_from, following)):
                return self._yield_catching_unwind(code, result)
        return result

    def _yield_catching_unwind(self, code: CodeType, generator: _Generator) -> _Generator:
        try:
            return (yield from generator)
        except _UnwindToLoop as unwind:
            self._handle_unwind(code, unwind)
            return PLACEHOLDER

    def _handle_unwind(self, code: CodeType, unwind: _UnwindToLoop) -> None:
        if self._unwind_target is None or self._unwind_target.code is not code:
            raise unwind
        self._seeker.abandon_statement()
        self._seeker.refresh_tracing()  # Python dropped the trace function when it raised

    # -- evaluations ---------------------------------------------------------------------------------------------------

    def before_module(self, module: torch.nn.Module, frame: FrameType) -> None:
        """Detect an evaluation from repeated no-grad calls, and end its loops after their current iterations."""
        if torch.is_grad_enabled() or not self.shortens_evaluations:
            self._no_grad_forwards.clear()
            return
        self._no_grad_forwards[id(module)] += 1
        if self._no_grad_forwards[id(module)] < MIN_EVALUATION_FORWARDS:
            return
        if not any(parameter.requires_grad for parameter in module.parameters()):
            return

        is_in_training = False
        for caller in program_stack(frame):
            loops = function_for_frame(caller).active_loops(caller)
            training_depth = 0
            for depth, loop in enumerate(loops, 1):
                if any(matches_loop(site, caller, loop) for site in self._sites):
                    training_depth = depth
                    is_in_training = True
            if is_in_training and caller.f_code not in INTRA_STEP_FUNCTIONS:
                self._end_evaluation_loops(caller, loops, training_depth)

    def _end_evaluation_loops(self, frame: FrameType, loops: Sequence[SourceLoop], training_depth: int) -> None:
        """End the frame's running ``loops`` after their current iteration, except the first ``training_depth``."""
        flow = control_flow(frame.f_code)
        training_for_loops = [loop for loop in loops[:training_depth] if loop.target is not None]
        slots = flow.iterator_slots(frame.f_lasti)[len(training_for_loops) :]
        if flow.instructions[flow.index(frame.f_lasti)].opname in ("FOR_ITER", "SEND"):
            slots = slots[:-1]  # the running instruction is using the innermost iterator
        for slot in slots:
            if operator.length_hint(frames.read_stack(frame, slot), MAX_SHORT_LOOP_ITEMS + 1) > MAX_SHORT_LOOP_ITEMS:
                frames.write_stack(frame, slot, iter(()))

        if not _collects_data(frame.f_code):
            for loop in loops[training_depth:]:
                if loop.target is None:
                    self._seeker.end_loop(frame, loop)


def _collects_data(code: CodeType) -> bool:
    """Return whether a function seems to fill a buffer for the next step, which may fail on a partial buffer."""
    return any("buffer" in name or "rollout" in name for name in (*code.co_varnames, *code.co_names))


def _head_line(frame: FrameType, loop: SourceLoop) -> int:
    flow = control_flow(frame.f_code)
    return flow.lines[flow.index(loop.head_offset)]


def _open_with_blocks(frame: FrameType) -> dict[int, Callable[..., object]]:
    """Return the ``__exit__`` of each ``with`` block that this frame is in, by its slot on the stack."""
    flow = control_flow(frame.f_code)
    depth = flow.depths[flow.index(frame.f_lasti)]
    values = [frames.read_stack(frame, slot) for slot in range(depth)]

    exits = {}
    for slot, value in enumerate(values):
        if getattr(value, "__name__", "") != "__exit__":
            continue
        if hasattr(value, "__self__"):
            exits[slot] = value
        else:  # since Python 3.14, ``self`` is in a separate stack slot
            exits[slot] = functools.partial(value, values[slot + 1])
    return exits


def _is_between_statements(frame: FrameType) -> bool:
    """Return whether a jump is safe: the value stack holds only the entries of loops and open ``with`` blocks.

    From any other position, Python 3.10 jumps with a corrupt stack, and Python 3.12 jumps to the end of the loop.
    """
    flow = control_flow(frame.f_code)
    blocks = _open_with_blocks(frame)
    depth = flow.depths[flow.index(frame.f_lasti)]
    slots_per_block = 2 if sys.version_info >= (3, 14) else 1
    resting_depth = len(flow.iterator_slots(frame.f_lasti)) * ITERATOR_SLOTS + len(blocks) * slots_per_block
    is_leaving_block = any(slot >= flow.depths[flow.lines.index(frame.f_lineno)] for slot in blocks)
    return depth <= resting_depth and not is_leaving_block


def _jump(frame: FrameType, line: int) -> None:
    """Jump to a line, and call ``__exit__`` for the ``with`` blocks that the jump leaves.

    If the line occurs several times in the bytecode, Python picks the occurrence with the deepest compatible stack.
    """
    flow = control_flow(frame.f_code)
    blocks = _open_with_blocks(frame)
    # If Python rejects the jump, the seeker finds the next loop head or fails.
    with ignore_warnings(), contextlib.suppress(ValueError):  # Python warns about variables that are still unbound
        frame.f_lineno = line  # type: ignore[misc]

    for slot, exit_block in reversed(blocks.items()):
        if slot >= flow.depths[flow.index(frame.f_lasti)]:
            exit_block(None, None, None)

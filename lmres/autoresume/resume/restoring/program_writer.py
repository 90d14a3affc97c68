"""Write a snapshot's object graph into the running program, and check the result.

``variables.write`` does the writing. This module derives its rules from the changes in the new setup, advances opaque
loops and data sources, and turns the remaining differences into findings for the verifier.
"""

from __future__ import annotations

import ast
import copy
import functools
import itertools
import operator
import os
import sys
import types
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from torch.optim import Optimizer

from lmres.adapters.capture.nested import MISSING, nested_items
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.declared.states import source_of
from lmres.adapters.loaders import streams
from lmres.adapters.loaders.mover import OTHER_SAMPLES, READ_BY_OTHER_THREAD, LoaderRestorer
from lmres.adapters.schema.findings import Finding
from lmres.adapters.schema.metadata import SourceCount
from lmres.adapters.spi.engine import Memory
from lmres.adapters.steps.listeners import ForwardArguments
from lmres.adapters.variables import compare, frames, nodes, opaque, package_state, shared_values, views, withheld
from lmres.adapters.variables.bytecode import control_flow
from lmres.adapters.variables.difference import Description, VariableDifference
from lmres.adapters.variables.nodes import ATOMS, Graph, GraphNode, Kind
from lmres.adapters.variables.opaque import has_opaque_source
from lmres.adapters.variables.scopes import scope_of, scopes
from lmres.adapters.variables.values import SHARED_VALUE_LABEL
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.variables.write import GraphWriter, WriteRules
from lmres.adapters.variables.write_tensors import TensorWriter
from lmres.adapters.verification import ranks
from lmres.adapters.verification.step_hashes import hash_batch, resolve_hash
from lmres.adapters.verification.verifier import (
    MAX_SHOWN_FINDINGS,
    USER_CHECKPOINT_MOVED_DATA,
    MinorFinding,
    ResumeVerifier,
    join_findings,
)
from lmres.autoresume.program import process
from lmres.autoresume.program.clock_analysis import ClockAnalyzer
from lmres.autoresume.program.outputs import bars, places
from lmres.autoresume.program.producers import detach_producer_state
from lmres.autoresume.program.source import RANGE_ITERATOR, SourceLoop, assigned_names, function_for_frame
from lmres.autoresume.program.sources import are_threads_idle
from lmres.autoresume.resume.attempt import MAX_ITEMS_PER_STEP, ResumeAttempt, VariableWriter
from lmres.autoresume.resume.comparing.setup_changes import MAX_VARYING, SetupChanges, is_data
from lmres.autoresume.resume.other_ranks.cross_rank import CrossRankRules
from lmres.autoresume.resume.other_ranks.progress import CapturedLoop
from lmres.autoresume.resume.other_ranks.resizing import ResizeRules
from lmres.autoresume.resume.restoring import loop_position, restore, setup_data
from lmres.autoresume.resume.restoring.warmup_objects import WarmupObjects
from lmres.autoresume.resume.seeking.seeker import Seeker
from lmres.autoresume.resume.side_effects import archives
from lmres.autoresume.resume.side_effects.placeholders import PLACEHOLDER
from lmres.autoresume.snapshots import handovers
from lmres.autoresume.snapshots.captured import SnapshotReader
from lmres.autoresume.snapshots.contents import (
    ARGUMENTS_ROOT,
    ENDED_LOOPS_ROOT,
    REPLIES_ROOT,
    ProgramContents,
    optimizer_state_tensors,
)
from lmres.link.losses import VariableLoss, is_ignored
from lmres.system.log_output import write_log_line

_ITERATOR_KINDS = (Kind.ITERATOR, Kind.GENERATOR, Kind.PASS, Kind.HIDDEN)
MAX_LISTED_VALUES = 100
_STALE_AUTOGRAD_GRAPH = (
    "a backward pass depends on a forward pass from before the restored step; autograd graphs cannot be captured"
)


class ProgramWriter(VariableWriter):
    """The variable writer for snapshots that store an object graph.

    Args:
        engine: Provides the metadata that is carried over from earlier processes.
        captured: The snapshot.
        contents: Gives access to the live variables, data loaders and data sources.
        setup_walk: The object graph at the end of this process's setup.
        changes: Classifies the differences from the captured setup.
        verifier: Receives the findings.
        donor_rules: The rules for another rank's snapshot, or None if this rank took the snapshot.
        is_direct: Whether this is the last attempt, which does not seek. If so, library objects are never created
            without their constructors.
        rank0_output_names: The new output names that rank 0 has chosen.
    """

    HAS_FALLBACK = True

    def __init__(
        self,
        engine: Memory,
        captured: SnapshotReader,
        contents: ProgramContents,
        setup_walk: WalkResult,
        changes: SetupChanges,
        verifier: ResumeVerifier,
        donor_rules: CrossRankRules | None,
        is_direct: bool = False,
        rank0_output_names: Sequence[str] = (),
    ) -> None:
        self._reread_all_data = engine.notes.rereads_data
        """Whether to reread all streams, loaders and counted sources instead of trusting their saved state."""
        has_loaded = changes.before_load is not None
        mover = LoaderRestorer(
            contents.passes, captured.graph, force_reread=self._reread_all_data, has_user_checkpoint=has_loaded
        )
        contents.passes.set_fault_callback(functools.partial(_fail_attempt, verifier))
        self._source_counts: Sequence[SourceCount] = ()
        if donor_rules is None:
            self._source_counts = [source for source in captured.metadata.taken or () if not source.is_idle]
        else:
            mover = donor_rules.mover
        super().__init__(captured, mover)

        self.written: dict[str, Any] = {}
        """The live object for each root of the snapshot, from the latest write. Empty before the first write."""
        self.setup_differences = compare.merge_reorderings(_compare_setups(captured, setup_walk, changes))
        self._other_files: list[VariableDifference] = []
        """What a new job's data files say about the user's changes. Within a job, ``setup_data.report`` has them."""
        if changes.is_new_job and donor_rules is None:
            self._other_files = setup_data.file_differences(captured, contents.list_orders)
            self.setup_differences = [*self.setup_differences, *self._other_files]
        changes.find_measured(self.setup_differences, setup_walk)
        self._notes = engine.notes
        self._captured = captured
        self._contents = contents
        self._changes = changes
        self._setup_walk = setup_walk
        self._findings = verifier.findings
        self._donor_rules = donor_rules
        self._is_for_restore_point = True
        self._reread_sources: list[object] = []
        self._data_changes: Sequence[VariableDifference] = ()

        settings = changes.select(self.setup_differences, "setting")
        self._has_read_resume_step = changes.has_read_resume_step(self.setup_differences)
        self.has_new_settings = bool(settings or changes.changed_arguments) and not self._has_read_resume_step

        names = changes.select(self.setup_differences, "name")
        names = [diff for diff in names if not withheld.is_withheld(diff.saved)]
        # A rank may hold both a directory name from its own clock and rank 0's name. All ranks must pick rank 0's.
        names.sort(key=lambda diff: diff.live in rank0_output_names)
        changed_strings = {**captured.moved_folders, **{diff.saved: diff.live for diff in names}}
        self.renames = places.find_moved_paths(engine, changed_strings, rank0_output_names)
        renamed = [diff for diff in names if diff.saved in self.renames]
        if renamed and changes.is_new_job:
            write_log_line(f"lmres: this job continues with different output names: {join_findings(renamed)}")

        self._package_objects = {id(obj): obj for obj in package_state.adopt(captured.graph)}
        self._rules = WriteRules(
            renames=self.renames,
            in_place=self._package_objects,
            changed_settings=[*changes.process_id_pairs, *((diff.saved, diff.live) for diff in settings)],
            process_ids=changes.process_id_pairs,
            forces_write=changes.is_from_user_checkpoint,
            has_new_length=changes.may_change_loop_length
            and (donor_rules is None or donor_rules.uses_local_loop_length or changes.edit is not None),
            move_pass=self.mover,
            creates_library_object=lambda _: not is_direct,
            may_be_disabled=changes.expects_new_settings and any(diff.live in (None, MISSING, 0) for diff in settings),
            has_same_settings=not changes.is_new_job and donor_rules is None and not changes.changed_arguments,
            expects_edits=changes.expects_new_settings,
            is_edited=changes.is_edited,
            static_nodes=frozenset(captured.metadata.static),
        )
        self._tensors = TensorWriter(
            *captured.tensors(), on_backward=lambda: verifier.record_difference(_STALE_AUTOGRAD_GRAPH)
        )
        self.shards = self._tensors.shards
        self._writer = GraphWriter(captured.graph, self._tensors, self._rules, captured.baseline_graph, setup_walk)

    @classmethod
    def resize_rules(
        cls, captured: SnapshotReader, contents: ProgramContents, resharding: Resharding, verifier: ResumeVerifier
    ) -> ResizeRules:
        """Create the rules that adapt the object graph to a new world size.

        Args:
            captured: The snapshot.
            contents: Gives access to the live variables.
            resharding: Describes the change of the world size.
            verifier: Receives the findings.
        """
        return ResizeRules(captured, contents, resharding, verifier)

    @classmethod
    def prepare(cls, attempt: ResumeAttempt, seeker: Seeker, *, move_iterators: bool) -> None:
        seeker.start()

    @classmethod
    def after_setup(
        cls, attempt: ResumeAttempt, frame: FrameType, setup_walk: WalkResult, changes: SetupChanges
    ) -> ProgramWriter:
        """Create the writer at the end of the setup.

        Args:
            attempt: The current resume attempt.
            frame: Unused, because ``setup_walk`` already has the variables.
            setup_walk: The object graph at the end of this process's setup.
            changes: Classifies the differences from the captured setup.

        Raises:
            StateMismatch: If a new job or an update has created a parameter with a different shape.
        """
        if changes.expects_new_settings:
            restore.check_parameter_shapes(attempt.captured, setup_walk.graph)

        output_names = ranks.rank0_output_names() if attempt.follows_rank0 else ()
        return cls(
            attempt.engine,
            attempt.captured,
            attempt.contents,
            setup_walk,
            changes,
            attempt.verifier,
            attempt.resize_rules,
            attempt.settings.direct,
            output_names,
        )

    def compare_jobs(self, job_began_s: float, own_paths: Collection[str]) -> Sequence[VariableDifference]:
        """Log and return how a new job differs. ``own_paths`` are checkpoints and outputs, and so no data."""
        sources = [[source.node] for source in self._source_counts]  # the earlier baseline had begun them
        holders = nodes.reachable_nodes(self._captured.graph, [0]) if sources else ()
        unread = {
            nodes.path_of(path, node, key)
            for path, node in holders
            for key, part in node.parts().items()
            if part in sources
        }
        differences = [diff for diff in self.setup_differences if diff.path not in unread]
        data_changes = [
            diff
            for diff in self._changes.data_changes(differences, job_began_s, self._parameter_names())
            if type(diff.live) is not str or os.path.abspath(diff.live) not in own_paths  # noqa: PTH100
        ]
        self._data_changes = data_changes
        if data_changes and ranks.is_primary():
            step = self._captured.step
            write_log_line(
                f"lmres: this job uses different data than the job that saved step {step}:"
                f" {join_findings(data_changes)}"
            )

        if not (data_changes or self.has_new_settings):
            return ()
        differences = [*data_changes, *self._changes.select(self.setup_differences, "setting")]
        return differences or self._changes.changed_arguments

    def _parameter_names(self) -> set[str]:
        modules = (obj for obj in self._setup_walk.objects if issubclass(type(obj), torch.nn.Module))
        return {name for module in modules for name, _ in module._parameters.items()}  # a script module's is no dict

    @property
    def _training_sources(self) -> list[SourceCount]:
        return [source for source in self._source_counts if not source.is_for_evaluation]

    @property
    def warmup_consumes_source(self) -> bool:
        """Whether a warm-up iteration would consume items of a data source that can only be positioned by rereading.

        The first item of the loop's own iterator does not count, because seeking consumes it anyway.
        """
        loop_iterators = self._loop_iterators()
        to_reread = [source for source in self._training_sources if self._must_reread(source)]
        return any(
            source.node not in loop_iterators or source.taken > self._captured.step - source.since
            for source in to_reread
        )

    @property
    def warmup_passes_position(self) -> bool:
        """Whether the loop was left after its first step, so that a warm-up iteration would take an item too many."""
        is_first_exit = bool(self._captured.call_path.exit) and self._captured.step == 1
        return is_first_exit and any(map(self._must_reread, self._training_sources))

    def _loop_iterators(self) -> set[int]:
        scope_nodes = (node for node in self._captured.graph if node.kind is Kind.SCOPE)
        return {part[0] for node in scope_nodes for part in node.items if nodes.is_node(part)}

    def can_undo_load(self) -> bool:
        """Return whether the snapshot can overwrite all that a newer user checkpoint has changed in this setup.

        It lacks the values that had not changed yet, cannot move a data source back that must be reread, and removes
        no member from a module.
        """
        captured = self._captured.graph
        live = self._setup_walk.graph
        for index, live_index in compare.match_nodes(captured, live).items():
            members = {name for name in live[live_index].names if name[:1] in nodes.MEMBER_PREFIXES}
            if live[live_index].kind is Kind.OBJECT and not members.issubset(captured[index].names):
                return False
        captured_globals = package_state.captured_globals(self._captured.graph)
        if any(name not in captured_globals.get(module, ()) for module, name in self._contents.loaded_globals):
            return False
        data_changes = self._changes.data_changes(self.setup_differences, 0.0, self._parameter_names())
        has_other_constants = any(isinstance(diff.saved, Description) for diff in data_changes)
        return not has_other_constants and not any(map(self._must_reread, self._training_sources))

    def for_warmup(self, earlier: SnapshotReader) -> ProgramWriter:
        """Return a writer that sets the counters and loop positions for the start of a warm-up range.

        That writer leaves tensors, models, optimizers and streams unchanged. See also ``write_model_numbers``.

        Args:
            earlier: The variables at the start of the range, possibly from another rank.
        """
        graph = earlier.graph
        earlier.reveal_strings(self._setup_walk.graph)
        objects = WarmupObjects(graph)

        writer = copy.copy(self)
        writer.written = {}
        writer._is_for_restore_point = False
        writer._captured = earlier
        writer._donor_rules = None
        writer._source_counts = ()
        writer.mover = LoaderRestorer(self._contents.passes, graph, force_reread=True)
        writer._rules = WriteRules(
            skipped_nodes=objects.preserved,
            forces_write=self._changes.is_from_user_checkpoint,
            move_pass=writer.mover,
            creates_library_object=objects.can_create,
            stand_in=objects.stand_in,
        )
        writer._writer = GraphWriter(graph, TensorWriter({}), writer._rules, earlier.baseline_graph, self._setup_walk)
        return writer

    def write_model_numbers(self, frame: FrameType) -> None:
        """Write the numbers that the loop has changed in modules and optimizers, such as the learning rate.

        Call this on a writer from ``for_warmup`` if its range records a CUDA graph, in which they become constants.
        """
        graph = self._captured.graph
        walk = self._contents.walk(self._roots(frame), [])
        group_ids = {
            id(group) for obj in walk.objects if issubclass(type(obj), Optimizer) for group in obj.param_groups
        }
        for index, live_index in compare.match_nodes(graph, walk.graph).items():
            node = graph[index]
            live = walk.objects[live_index]
            is_group = id(live) in group_ids
            if not (is_group or issubclass(type(live), (torch.nn.Module, Optimizer))):
                continue
            initial = {} if node.first is None else self._captured.baseline_graph[node.first].parts()
            for key, part in node.parts().items():
                if type(part) not in (bool, int, float) or nodes.same_value(part, initial.get(key)):
                    continue
                if is_group:
                    live[key[0]] = part
                else:
                    views.set_attribute(live, key, part)

    def skip_nodes(self, indices: Collection[int]) -> None:
        """Leave these captured nodes out of all later writes."""
        self._rules.skipped_nodes = {*self._rules.skipped_nodes, *indices}

    def fill_in_place(self, objects: Sequence[object]) -> None:
        """Mark objects that the write must update in place instead of replacing them."""
        self._rules.in_place = self._package_objects | {id(obj): obj for obj in objects}

    def record_first_forward(self) -> None:
        self._writer.on_first_forward(lambda: self._contents.walk(self._roots(sys._getframe())))

    def is_matched(self, obj: object) -> bool:
        return self._writer.has_used(obj)

    def has_same_iterators(self, frame: FrameType) -> bool:
        return loop_position.has_same_iterators(self._captured.graph, self._contents.walk(scopes(frame)).graph)

    def release(self) -> None:
        """Drop all references now. They form cycles, and the program may need the memory before the next GC run."""
        for holder in (self._writer, self._tensors, self.mover, self._rules, self):
            vars(holder).clear()

    def _roots(self, frame: FrameType, arguments: ForwardArguments | None = None) -> dict[str, object]:
        return scopes(frame) | self._contents.registered_roots() | {ARGUMENTS_ROOT: arguments}

    def _captured_scope(self, frame: FrameType) -> GraphNode | None:
        name = next(name for name, scope in scopes(frame).items() if scope.frame is frame)
        part = self._captured.graph[0].parts().get(name)
        if part is None:
            return None
        index: int = part[0]
        return self._captured.graph[index]

    # -- while seeking -------------------------------------------------------------------------------------------------

    def write_early(self, frame: FrameType, *, is_deep: bool) -> None:
        """Write the captured variables before the restore point. Objects are included only if ``is_deep`` is true."""
        self.written = self._writer.write_early(self._roots(frame), is_deep=is_deep)

    def write_skipped_loop(self, frame: FrameType, loop: SourceLoop, index: int, *, is_deep: bool) -> None:
        """Set the variables that a skipped loop would have assigned.

        Numbers get their values from the loop's last step. Variables that are still unbound get ``PLACEHOLDER``.

        Args:
            frame: The frame that skips the loop.
            loop: The skipped loop.
            index: The loop's index in ``CallPath.ended``.
            is_deep: Whether to also write objects and the loop's final values.
        """
        if not self.has_new_settings:  # the next loop's length may follow from restored values
            self._rules.has_new_length = False
        self.write_early(frame, is_deep=is_deep)

        scope = scope_of(frame)
        node = self._captured_scope(frame)
        final_values = self.written[ENDED_LOOPS_ROOT][index] if is_deep else {}
        loop_variables = set(assigned_names(loop.statement.node))
        function = (loop.statement.id.module, loop.statement.id.function)
        call_path = self._captured.call_path
        is_running = node is not None and not any(
            (site.loop.module, site.loop.function) == function and site.calls != call_path.ended[index].calls
            for site in call_path.running
        )

        for name in loop_variables | final_values.keys():
            variables = scope.variables()
            if name in final_values and (name not in variables or not is_running):
                scope.assign(name, final_values[name])
            elif name not in variables:
                scope.assign(name, PLACEHOLDER)

    def iterations_ahead(self, frame: FrameType, loop: SourceLoop) -> int:
        """Return by how many iterations the program's first loop starts after the captured one, or 0 if unknown."""
        node = self._captured_scope(frame)
        name = getattr(loop.target, "id", "")
        if self.written or node is None or not node.items:
            return 0

        captured_value = node.parts().get(name, MISSING)
        current_value = scope_of(frame).variables().get(name, MISSING)
        outermost_iterator = self._captured.graph[node.items[0][0]]
        is_counted = outermost_iterator.kind is Kind.ITERATOR and type(captured_value) is type(current_value) is int
        slots = control_flow(frame.f_code).iterator_slots(frame.f_lasti)
        if is_counted and slots and type(frames.read_stack(frame, slots[0])) is RANGE_ITERATOR:
            return int(current_value - captured_value)
        return 0

    def is_in_captured_iteration(self, frame: FrameType, loop: SourceLoop) -> bool | None:
        """Return whether a ``for`` loop's variables have their captured values, or None if none can be compared."""
        node = self._captured_scope(frame)
        variables = scope_of(frame).variables()
        if node is None:
            return None

        parts = node.parts()
        comparable_names = [
            name for name in loop.target_names if name in parts and type(variables.get(name)) in (int, str)
        ]
        if not comparable_names:
            return None
        return all(nodes.same_value(parts[name], variables[name]) for name in comparable_names)

    def replace_placeholders(self, frame: FrameType) -> None:
        """Assign the captured values to the variables that hold the placeholder result of a blocked call."""
        scope = scope_of(frame)
        node = self._captured_scope(frame)
        for name, value in scope.variables().items():
            if value is PLACEHOLDER and node is not None and name in node.names:
                captured_value = self._writer.make(node.parts()[name])
                if captured_value is not MISSING:
                    scope.assign(name, captured_value)

    def fast_forward_loop(self, frame: FrameType, loop: SourceLoop, *, is_last: bool = False) -> str:
        """Advance a loop over an opaque iterator to the captured item, without running the loop's body.

        Returns:
            A description of the problem if the item was not found, otherwise an empty string.
        """
        graph = self._captured.graph
        node = self._captured_scope(frame)
        slots = control_flow(frame.f_code).iterator_slots(frame.f_lasti)
        enclosing_loops = [
            outer
            for outer in function_for_frame(frame).loops
            if outer.target and outer.contains_line(loop.statement.first_line)
        ]
        slots = slots[: len(enclosing_loops)]  # after a warm-up iteration, the frame may still be in an inner loop
        if node is None:
            return ""

        if loop.target and 0 < len(slots) <= len(node.items):
            iterator = node.items[len(slots) - 1]
        else:
            iterator = None
        if self._donor_rules is not None:
            self._donor_rules.heads.append(CapturedLoop(loop, node, iterator))
        if loop.target is None or iterator is None or not has_opaque_source(graph, iterator):
            return ""

        iterator_index = iterator[0]
        counted_nodes = [source.node for source in self._source_counts]
        is_counted = iterator_index in counted_nodes
        if not is_counted and not has_opaque_source(graph, iterator, counted_nodes):
            return ""  # the iterator can be written, and the opaque source that it wraps is reread
        parts = node.parts()
        names = [name for name in assigned_names(loop.target) if name in parts]
        counters = {name: parts[name] for name in names if type(parts[name]) is int}
        if is_last and not counters and is_counted:
            return ""  # ``reread_sources`` knows how many items to skip

        variables: Any = scope_of(frame).variables()
        key_of: Callable[[Any], object]
        if counters:
            key_of = _identity
            expected = counters
        elif graph[iterator_index].label == "builtins:enumerate" and isinstance(loop.target, ast.Name):
            key_of = operator.itemgetter(0)  # the target holds the count together with the item
            expected = {name: graph[parts[name][0]].items[0] for name in names}
        else:
            key_of = _content_key
            expected = {name: _content_key(self._writer.make(parts[name])) for name in names}
        if not expected:
            return ""

        def is_at_captured_item() -> bool:
            return all(key_of(variables.get(name)) == expected[name] for name in expected)

        max_items = MAX_ITEMS_PER_STEP * (self._captured.step + 1)
        items = itertools.islice(frames.read_stack(frame, slots[-1]), max_items)
        if not loop.advance_until(items, variables, is_at_captured_item):
            return f"the loop '{loop.statement.id.text}' did not yield the item at which the snapshot was taken"
        self.skip_nodes([iterator_index])
        return ""

    # -- at the restore point ------------------------------------------------------------------------------------------

    def _must_reread(self, source: SourceCount) -> bool:
        graph = self._captured.graph
        return self._reread_all_data or opaque.is_queue(graph[source.node]) or has_opaque_source(graph, [source.node])

    def _path_of(self, index: int) -> str:
        graph = self._captured.graph
        paths = (path for path, node in nodes.reachable_nodes(graph, [0]) if node is graph[index])
        return next(paths, "a source")

    def reread_sources(self, frame: FrameType, user_checkpoint_step: int, on_progress: Callable[[], None]) -> None:
        graph = self._captured.graph
        sources = self._contents.sources
        findings = self._findings
        to_reread = [
            saved
            for saved in self._source_counts
            if self._must_reread(saved) and saved.node not in self._rules.skipped_nodes
        ]
        if not to_reread:
            return

        walk = self._contents.walk(scopes(frame))
        matches = compare.match_nodes(graph, walk.graph)
        consumed_nodes: set[int] = set()
        read_by_loops = {index for top in self._loop_iterators() for index, _ in opaque.iter_upstream(graph, [top])}
        for saved in to_reread:
            if saved.node not in matches:
                continue
            source = walk.objects[matches[saved.node]]
            name = self._path_of(saved.node)
            is_filled_early = opaque.is_queue(graph[saved.node])  # its producer started before the restore
            findings.may_have_moved_data |= (
                bool(user_checkpoint_step and is_filled_early) and not saved.is_for_evaluation
            )
            # Rereading a downstream source has already consumed this source's items.
            if saved.node in consumed_nodes and not sources.is_counted(source):
                self.skip_nodes([saved.node])
                continue

            consumed_nodes |= (upstream := {index for index, _ in opaque.iter_upstream(graph, [saved.node])})
            count, is_estimated = sources.items_to_skip(
                source, saved, self._captured.step, user_checkpoint_step, is_read_by_loop=saved.node in read_by_loops
            )
            feeds = (each for each in to_reread if each.node in upstream and each.node in matches)
            sources.repeat_warmup_items(source, saved, count, [(walk.objects[matches[f.node]], f) for f in feeds])
            is_assumed_moved = user_checkpoint_step > saved.since and not sources.is_counted(source)
            is_unchecked = is_assumed_moved and not (saved.is_for_evaluation or self._captured.next_batch_hash)
            if is_estimated:
                findings.unverified.append(Finding("estimated_position", (name,)))
            if not user_checkpoint_step and sources.first_batch_differs(source, saved):
                other_order = findings.unverified if findings.host_change else findings.equivalences  # it is random
                other_order.append(Finding("other_first_batch", (name,)))

            before = self._contents.walk(scopes(frame)) if is_filled_early else None
            problem, caveat = sources.skip_items(source, saved, count, name, on_progress)
            is_elsewhere = count < 0 or bool(problem) or sources.has_other_last_item(source, saved)
            if is_unchecked or (is_elsewhere and sources.seems_moved(source, saved, user_checkpoint_step)):
                findings.faults.append(USER_CHECKPOINT_MOVED_DATA)
            if before is not None:
                self.skip_nodes([detach_producer_state(graph, before, self._contents.walk(scopes(frame)))])
            if problem:
                findings.faults.append(problem)
            elif count < 0:
                findings.faults.append(f"the data source {name} was already read past its saved position")
            has_replies = saved.node in self._captured_replies() and are_threads_idle()
            if not caveat:
                self._reread_sources.append(source)
            elif caveat.code == "random_evaluation":
                self._reread_sources.append(source)
                findings.equivalences.append(caveat)
            elif not has_replies:
                (findings.differences if caveat.code == "queue_not_refilled" else findings.unverified).append(caveat)
            self.skip_nodes([saved.node])
            self.has_reread_data = True

    def write(self, frame: FrameType, arguments: ForwardArguments | None, *, move_iterators: bool) -> dict[str, Any]:
        self._rules.is_at_forward = arguments is not None
        process.apply_settings(self._captured.metadata.settings)
        walk = self._contents.walk(self._roots(frame, arguments))
        matches = self._adapt_to(walk, frame, move_iterators=move_iterators)
        flags = loop_position.flags_of_iteration(frame) if arguments is not None and move_iterators else []
        self.written = self._writer.write(self._roots(frame, arguments))
        for obj in self._writer.stored_objects():
            self._contents.baseline.mark_changed(obj)
        for scope, variable, value in flags if self._captured.call_path.running else ():
            scope.assign(variable, value)
        if self._is_for_restore_point and self._donor_rules is None:
            self._refill_archives(walk, matches)
            self._refill_queues(walk, matches)
        if self._is_for_restore_point and move_iterators:
            self._restore_pass_counts(walk, matches)

        # Inert objects such as threads are not restored. Their variables must still exist, because the program may join
        # such a thread later. A placeholder for a CUDA graph would silently skip the steps.
        graph = self._captured.graph
        roots = graph[0].parts()
        cuda_graph_nodes = {index for index, _ in self._captured.metadata.graphs}
        absent_kinds = (Kind.INERT,) if self._is_for_restore_point else (Kind.INERT, Kind.PICKLED)
        ignored_nodes = self._ignored_nodes()
        for name, scope in scopes(frame).items():
            variables = scope.variables()
            if name not in roots:
                continue
            scope_node = graph[roots[name][0]]
            for variable, part in scope_node.parts().items():
                if not nodes.is_node(part) or type(variable) is not str or variable in variables:
                    continue
                (index,) = part
                if index in ignored_nodes or (graph[index].kind in absent_kinds and index not in cuda_graph_nodes):
                    scope.assign(variable, PLACEHOLDER)
        return self.written

    def _ignored_nodes(self) -> set[int]:
        """Return the captured nodes that ``recovery.ignore`` names, whichever other variables refer to them too."""
        ignored = self._contents.ignored_variables
        if not ignored:
            return set()
        graph = self._captured.graph
        paths = nodes.reachable_nodes(graph, [0])
        ids = {id(node) for path, node in paths if nodes.is_variable(path) and is_ignored(path, ignored)}
        return {index for index, node in enumerate(graph) if id(node) in ids and node.kind is not Kind.SCOPE}

    def _differences(self, live: Graph, unverified: list[Finding] | None = None) -> list[VariableDifference]:
        """Compare the program with the snapshot, apart from the variables that the policy ignores."""
        captured = self._captured
        ignored = self._contents.ignored_variables
        skipped = {*self._rules.skipped_nodes, *self._ignored_nodes()}
        found = compare.differences(
            captured.graph, captured.baseline_graph, live, skipped, self._writer.lost, unverified
        )
        if ignored and ranks.is_primary():
            write_log_line(f"lmres: recovery.ignore lets this resume lose the state of: {', '.join(ignored)}")
        return [diff for diff in found if not (nodes.is_variable(diff.path) and is_ignored(diff.variable, ignored))]

    def _adapt_to(self, walk: WalkResult, frame: FrameType, *, move_iterators: bool) -> dict[int, int]:
        """Adapt the captured graph and the write rules to the live objects. Return the matches between their nodes."""
        graph = self._captured.graph
        baseline = self._captured.baseline_graph
        rules = self._rules
        self._captured.reveal_strings(walk.graph)
        clocked = functools.cache(lambda: ClockAnalyzer(frame, walk))  # needed only if some value could be a time
        lifetime = self._captured.metadata.lifetime
        is_new_job = self._changes.is_new_job
        process.shift_timestamps(
            graph, baseline, lifetime, lambda name: clocked().ticks_per_second(name), is_new_job=is_new_job
        )

        matches = compare.match_nodes(graph, walk.graph)
        if not move_iterators:
            iterator_nodes = (index for index, node in enumerate(graph) if node.kind in _ITERATOR_KINDS)
            registered = {id(source_of(state)) for state in self._contents.added_states.values()}
            loaders = [[index] for index, live in matches.items() if id(walk.objects[live]) in registered]
            moved = {index for index, node in enumerate(graph) if node.kind is Kind.PASS and node.values[0] in loaders}
            rules.skipped_nodes = {*rules.skipped_nodes, *(set(iterator_nodes) - moved)}
        elif refetched := self.mover.refetched_tensors():
            self.skip_nodes([index for index, live in matches.items() if id(walk.objects[live]) in refetched])
        if self._donor_rules is not None:
            rules.skipped_nodes = {*rules.skipped_nodes, *self._donor_rules.rank_local_nodes(matches, walk)}

        for index, live_index in matches.items():
            if graph[index].label == SHARED_VALUE_LABEL and index not in rules.skipped_nodes:
                shared_values.restore(walk.objects[live_index], graph[index].data)
                rules.skipped_nodes = {*rules.skipped_nodes, index}

            # Start new generators now. With its restored variables, a generator could end before its first yield.
            is_suspended = graph[index].kind is Kind.GENERATOR and graph[index].data > 0
            if not is_suspended or index in rules.skipped_nodes:
                continue
            generator = walk.objects[live_index]
            if type(generator) is types.GeneratorType and not views.yield_number(generator):
                next(generator, None)
        bars.accept_old_tasks(walk.objects)
        return matches

    def _restore_pass_counts(self, walk: WalkResult, matches: dict[int, int]) -> None:
        """Make the next pass over each dataset the captured one. Call this after the running passes were restored."""
        for index, count in self._captured.metadata.pass_counts:
            if index in matches:
                streams.set_pass_count(walk.objects[matches[index]], count)

    def _captured_replies(self) -> dict[int, nodes.Part]:
        """Return the list of each queue's captured items, by the queue's node index."""
        graph = self._captured.graph
        root = graph[0].parts().get(REPLIES_ROOT)
        pairs = [graph[part[0]].items for part in graph[root[0]].items] if root is not None else []
        return {queue[0]: items for queue, items in pairs}

    def _refill_queues(self, walk: WalkResult, matches: dict[int, int]) -> None:
        """Put the captured replies back, except into a queue whose thread has produced its items again."""
        for index, items in self._captured_replies().items():
            live = walk.objects[matches[index]] if index in matches else None
            if not any(live is source for source in self._reread_sources):
                handovers.restore_replies(live, self._writer.make(items))

    def _refill_archives(self, walk: WalkResult, matches: dict[int, int]) -> None:
        for index, node in enumerate(self._captured.graph):
            if node.kind is Kind.INERT and node.data:
                loss = f"the archive {self._path_of(index)} was not opened again"
                if index in matches:
                    loss = archives.refill(walk.objects[matches[index]], node.data)
                self._findings.differences.extend([loss] if loss else [])

    @classmethod
    def is_needed(cls, captured: SnapshotReader, name: str) -> bool:
        """Return whether the root ``name`` is reachable from a variable that the program still needs.

        The model of the previous iteration, for example, may not be.
        """
        graph = captured.graph
        roots = graph[0].parts()
        parts = (part for key, part in roots.items() if not key.startswith(nodes.SYNTHETIC_PREFIX))
        return any(node is graph[roots[name][0]] for part in parts for _, node in nodes.reachable_nodes(graph, part))

    def write_optimizer_states(
        self, frame: FrameType, arguments: ForwardArguments | None, optimizers: Sequence[object]
    ) -> None:
        with self._contents.expose_framework_state():
            states = {}
            for index, optimizer in enumerate(optimizers):
                if optimizer is not MISSING:
                    for state, location in optimizer_state_tensors(optimizer, index):
                        states[location] = state
            self._writer.write_optimizer_aliases(self._roots(frame, arguments), states)

    def check(self, frame: FrameType, arguments: ForwardArguments | None, *, move_iterators: bool) -> None:
        if self._donor_rules is not None:  # many values differ because they depend on the world size
            return

        captured = self._captured
        with self._contents.expose_framework_state():
            walk = self._contents.walk(self._roots(frame, arguments), may_pack=self._writer.may_pack)
        captured.reveal_strings(walk.graph)
        differences = compare.merge_reorderings(self._differences(walk.graph, self._findings.unverified))

        updated = captured.metadata.updated
        if captured.metadata.taken or updated or captured.metadata.graphs:
            matches = compare.match_nodes(captured.graph, walk.graph)
        else:
            matches = {}
        self._contents.track_inplace_tensors(walk, {key: matches[index] for key, index in updated if index in matches})
        self._check_cuda_graphs(walk, matches)

        if move_iterators and arguments is None:
            self._check_sources(walk, matches)
        if move_iterators and not self._has_read_resume_step and self._changes.edit is None:
            self._check_settings(differences)
        if self._changes.is_new_job or not self._findings.is_edited:
            data_changes = self._changes.data_changes(differences, 0, self._parameter_names())
            self._findings.data = setup_data.report(captured, self._contents.list_orders, data_changes, self._changes)
        self._check_loaders()
        self._check_packages()
        self._check_variables(differences, move_iterators=move_iterators)

        self.has_reread_data |= self.mover.has_reread
        has_set_position = self.mover.has_loaded_state or not all(map(self._must_reread, self._source_counts))
        self.can_reread_data = has_set_position and not self._reread_all_data

    def check_objects(self, frame: FrameType, arguments: ForwardArguments | None, *, with_loaders: bool) -> None:
        """Report the objects that a joining replica could not restore. Its plain values may differ from the donor's."""
        captured = self._captured
        with self._contents.expose_framework_state():
            walk = self._contents.walk(self._roots(frame, arguments), may_pack=self._writer.may_pack)
        captured.reveal_strings(walk.graph)
        differences = self._differences(walk.graph)
        lost = [diff for diff in differences if diff.is_unreadable or _is_missing_object(diff)]
        self._check_variables(lost, move_iterators=False)
        if with_loaders:
            self._check_loaders()

    def _check_cuda_graphs(self, walk: WalkResult, matches: dict[int, int]) -> None:
        """Report the CUDA graphs that were not recorded anew. The program may still do that when it needs them."""
        metadata = self._captured.metadata
        for index in self._contents.graph_memory.continue_from(walk, matches, metadata.graphs, metadata.static):
            self._findings.unverified.append(Finding("cuda_graph_missing", (self._path_of(index),)))

    def _check_sources(self, walk: WalkResult, matches: dict[int, int]) -> None:
        """Report the counted data sources that are not at their captured positions, and resume counting."""
        positioned = [
            source.node
            for source in self._source_counts
            if source.node in self._rules.skipped_nodes or not self._must_reread(source)
        ]
        for source in self._source_counts:
            if source.node not in positioned:
                self._findings.faults.append(f"the read position of {self._path_of(source.node)} was not restored")
        written = (node for node in positioned if node in matches and node not in self._rules.skipped_nodes)
        self.mover.check_streams(walk, {node: matches[node] for node in written})
        self._contents.sources.restore_counts(walk, matches, self._captured.metadata.taken or (), positioned)

    def _check_settings(self, differences: Sequence[VariableDifference]) -> None:
        """Report the settings that differ from those of the captured process."""
        changes = self._changes
        settings = changes.select(differences, "setting")
        if settings and not self._contents.has_changed_inputs(changes.old_setup):
            plain = (diff.path for diff in settings if not is_data(diff))
            paths = dict.fromkeys([*self._notes.varying_paths, *plain])
            self._notes.varying_paths = list(paths)[:MAX_VARYING]
        if not changes.is_new_job:  # within one job, a difference is more often accidental than a change by the user
            findings = self._findings
            data_findings = findings.host_differences if findings.host_change else findings.possible_differences
            data_findings.extend(str(diff) for diff in settings if is_data(diff))
            findings.possible_differences.extend(_as_finding(diff) for diff in settings if not is_data(diff))
            return

        edited = [*changes.edited_values(differences), *self._other_files]
        other_data = [diff for diff in self._data_changes if type(diff.live) is str and _has_contents(diff.live)]
        self._findings.equivalences.extend(map(str, [*edited, *other_data] or changes.changed_arguments))
        if self._findings.host_change and changes.new_inputs is None and edited:  # the user has changed nothing
            self._findings.equivalences.append(self._findings.host_change)
        others = changes.other_values(differences)
        if others:
            self._findings.environment_changes.append("values")
        reported = {diff.path for diff in self._data_changes}
        names = [diff for diff in changes.other_names(differences) if diff.path not in reported]
        remaining = {diff.path for diff in differences}
        lists = {
            "this job has changed settings": edited if len(edited) > MAX_SHOWN_FINDINGS else [],
            "no edit explains these differences from the earlier job": others,
            "this job has other names or paths": [diff for diff in names if not self._is_renamed(diff)],
            "these values keep their earlier state, although an edit may have changed them": [
                diff for diff in changes.overwritten_values(self.setup_differences) if diff.path not in remaining
            ],
        }
        for heading, values in lists.items():
            if values and ranks.is_primary():
                write_log_line(f"lmres: {heading}: {_list_values(values)}")

    def _check_loaders(self) -> None:
        """Report the problems that occurred while the data loaders were repositioned."""
        findings = self._findings
        mover = self.mover
        certain = [
            problem for problem in mover.differences if problem != READ_BY_OTHER_THREAD or not self.has_reread_data
        ]
        is_random = findings.has_same_first_batch is not True
        lost = [problem for problem in certain if not (problem == OTHER_SAMPLES and is_random)]
        findings.equivalences.extend(problem for problem in certain if problem not in lost)
        if READ_BY_OTHER_THREAD in lost:
            findings.differences.insert(0, READ_BY_OTHER_THREAD)
        elif lost and mover.has_loaded_state and not (self._reread_all_data or findings.is_edited):
            self._contents.passes.report_load_error()  # so that the next attempt rereads the data
            findings.faults += [*lost, USER_CHECKPOINT_MOVED_DATA] if mover.has_user_checkpoint else lost
        else:
            findings.misfits[:0] = lost
        findings.faults.extend(mover.faults)
        findings.unverified.extend(mover.warnings)
        if READ_BY_OTHER_THREAD in mover.differences and self.has_reread_data:
            findings.unverified.append(READ_BY_OTHER_THREAD)

    def _check_packages(self) -> None:
        """Report the captured globals of modules that this process has not imported, unless an edit explains that."""
        for module, names in package_state.captured_globals(self._captured.graph).items():
            if module not in sys.modules and self._changes.new_inputs is None:
                self._findings.differences.append(f"{module}.{min(names)} could not be restored: it is not imported")

    def _check_variables(self, differences: Sequence[VariableDifference], *, move_iterators: bool) -> None:
        """Report the variables that the training loop had changed and that were not restored."""
        findings = self._findings
        metadata = self._captured.metadata
        may_have_skipped_code = self._changes.may_stem_from_checkpoint and self._changes.edit is None

        def is_from_loop(diff: VariableDifference) -> bool:
            # With the same settings, a withheld string is missing only if the code that made it has not run.
            is_missing = diff.live is MISSING and withheld.is_withheld(diff.saved)
            return not diff.is_from_setup or (is_missing and (self._rules.has_same_settings or may_have_skipped_code))

        changed = (
            diff
            for diff in differences
            if is_from_loop(diff) and (diff.saved, diff.live) not in self._rules.changed_settings
        )
        unrestored = [diff for diff in changed if not self._is_renamed(diff)]
        if unrestored:
            losses = []
            for diff in unrestored:
                if self._rules.has_new_length and diff.is_other_range:  # the restore has kept the loop's new end
                    findings.equivalences.append(str(diff))
                elif not _holds_placeholder(diff):
                    loss = VariableLoss.of(str(diff), [diff.variable] if nodes.is_variable(diff.path) else [])
                    losses.append(loss)
                    (findings.differences if diff.is_unreadable else findings.misfits).append(loss)
            variables = [name for loss in losses for name in loss.variables]
            findings.misfits.extend(VariableLoss.of(problem, variables) for problem in self._writer.problems)

        # Without the setup's depth it is unknown which iteration has created an object, so no attempt could do better.
        can_rebuild = metadata.notes.setup_depth is not None and move_iterators and not metadata.unsought
        for diff in unrestored:
            if _holds_placeholder(diff):
                findings.faults.append(f"{diff.path} holds the result of a call that was skipped during the resume")
            elif diff.is_lost_object and can_rebuild:
                findings.faults.append(f"{diff.path} ({diff.saved}) could not be created again")

    def _is_renamed(self, diff: VariableDifference) -> bool:
        if type(diff.saved) is not str:
            return False
        return any(diff.saved.replace(old, new) == diff.live for old, new in self.renames.items())


def _fail_attempt(verifier: ResumeVerifier, fault: str) -> None:
    verifier.findings.faults.append(fault)
    verifier.before_step()


def _holds_placeholder(diff: VariableDifference) -> bool:
    return isinstance(diff.live, Description) and diff.live.class_name == type(PLACEHOLDER).__qualname__


def _is_missing_object(diff: VariableDifference) -> bool:
    """Return whether an object was not created. One that only the donor's setup has made belongs to that rank."""
    if not isinstance(diff.saved, Description) or diff.saved.kind != "object":
        return False
    if isinstance(diff.live, Description):
        return diff.live.class_name != diff.saved.class_name or diff.live == diff.saved
    return not isinstance(diff.initial, Description)


def _as_finding(diff: VariableDifference) -> str:
    """Describe a difference that the user has not asked for. A single float is usually a timer or a statistic."""
    return MinorFinding(diff) if type(diff.saved) is float else str(diff)


def _list_values(differences: Sequence[VariableDifference]) -> str:
    text = "; ".join(map(str, differences[:MAX_LISTED_VALUES]))
    if len(differences) > MAX_LISTED_VALUES:
        text += f"; and {len(differences) - MAX_LISTED_VALUES} more"
    return text


def _has_contents(path: str) -> bool:
    """Return whether a path can be an input. An empty folder was made for the outputs."""
    try:
        return any(Path(path).iterdir()) if Path(path).is_dir() else Path(path).stat().st_size > 0
    except OSError:
        return False


def _compare_setups(
    captured: SnapshotReader, setup_walk: WalkResult, changes: SetupChanges
) -> list[VariableDifference]:
    """Reveal the withheld strings of a snapshot as far as possible, and compare the snapshot with this setup."""
    captured.reveal_strings(setup_walk.graph)
    differences = list(compare.differences(captured.graph, captured.baseline_graph, setup_walk.graph))
    changed = {diff.saved: diff.live for diff in differences if withheld.is_withheld(diff.saved)}
    guesses = {old: changes.with_old_process_ids(new) for old, new in changed.items() if type(new) is str}
    if not guesses:
        return differences

    unknown = [changed[old] for old, guess in guesses.items() if withheld.placeholder_of(guess) != old]
    paths = [diff.saved for diff in differences if type(diff.saved) is str and diff.saved not in changed]
    candidates = [
        *guesses.values(),
        *changes.old_setup.life.values(),
        *places.similar_names(unknown, [*paths, *changes.old_setup.files], withheld.strings_in(setup_walk.graph)),
    ]
    withheld.reveal([captured.graph, captured.baseline_graph], lambda: candidates)
    return list(compare.differences(captured.graph, captured.baseline_graph, setup_walk.graph))


def _identity(value: object) -> object:
    return value


def _content_key(value: object) -> object:
    """Return a key that compares loop items by their plain values and a hash of their tensors."""
    atoms = [leaf for leaf in nested_items([value]) if type(leaf) in ATOMS]
    tensor_hash = resolve_hash(hash_batch(((value,), {})))
    return atoms, tensor_hash

"""Write the captured variables into the running program, by the rules of its new set-up, and check them."""

from __future__ import annotations

import ast
import copy
import functools
import itertools
import operator
import types
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any

import torch

from lmres.adapters.program import process
from lmres.adapters.program.clocked import Clocked
from lmres.adapters.program.engine import SETUP_DEPTH, Arguments
from lmres.adapters.program.loaders.mover import IN_THREAD, Mover
from lmres.adapters.program.loaders.passes import PassPlace
from lmres.adapters.program.loaders.sources import SourceCount
from lmres.adapters.program.outputs import bars, places
from lmres.adapters.program.source import RANGE_ITERATOR, SourceLoop, function_of, stored_names
from lmres.adapters.proof import ranks
from lmres.adapters.proof.proof import ResumeProof, sentence
from lmres.adapters.proof.step_hashes import READS_AGAIN, awaited, hash_of_batch
from lmres.adapters.resume import restore
from lmres.adapters.resume.attempt import MAX_ITEMS_A_STEP, ResumeAttempt, VariableWriter
from lmres.adapters.resume.changes import Changes
from lmres.adapters.resume.other_rank import OtherRank
from lmres.adapters.resume.progress import Head
from lmres.adapters.resume.sandbox import NOTHING
from lmres.adapters.resume.seeker import Seeker
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.snapshots.contents import ARGUMENTS, LEFT, ProgramContents, states_of
from lmres.adapters.spi.engine import Memory
from lmres.adapters.variables import compare, frames, nodes, opaque, views
from lmres.adapters.variables.baseline import leaves
from lmres.adapters.variables.bytecode import flow_of
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.nodes import ATOMS, GraphNode, Kind
from lmres.adapters.variables.opaque import hides
from lmres.adapters.variables.scopes import scope_of, scopes
from lmres.adapters.variables.walk import Walk
from lmres.adapters.variables.write import GraphWriter, WriteRules
from lmres.adapters.variables.write_tensors import TensorWriter
from lmres.link.settings import OWN_CHECKPOINT_MOVED_DATA
from lmres.system.log_output import say

_MOVED = (Kind.ITERATOR, Kind.GENERATOR, Kind.PASS, Kind.HIDDEN)
_NOT_OF_STRETCH = (Kind.TENSOR, Kind.ARRAY, Kind.FILE, Kind.STATE)
_NOTHING = f"a {type(NOTHING).__qualname__}"
_CROSSED = "a backward pass depends on a forward pass from before the restored step; autograd graphs cannot be captured"


class ProgramWriter(VariableWriter):
    """Writes the graph of the variables, which snapshots have since format 5.

    Args:
        fresh: The walk at the end of this process's set-up.
        changes: Sorts what that set-up has made differently.
        other: The rules for the snapshot of another rank; None for this rank's own.
        is_last_try: No further attempt follows, so no object of a library is made without its constructor.
        names_of_rank_0: The new names of the outputs of rank 0.
    """

    HAS_OTHER_WAYS = True

    def __init__(
        self,
        engine: Memory,
        captured: Captured,
        contents: ProgramContents,
        fresh: Walk,
        changes: Changes,
        proof: ResumeProof,
        other: OtherRank | None,
        is_last_try: bool = False,
        names_of_rank_0: Sequence[str] = (),
    ) -> None:
        self._reads_again = READS_AGAIN in engine.learned
        """No state of a stream, a loader or a counted source is trusted."""
        has_loaded = changes.before_load is not None
        mover = Mover(contents.passes, captured.graph, reads_again=self._reads_again, has_loaded=has_loaded)
        self._taken: Sequence[SourceCount] = ()
        if other is None:
            self._taken = captured.notes.taken or ()
        else:
            mover = other.mover
        super().__init__(captured, mover)

        self.written: dict[str, Any] = {}
        """What the last write has returned."""
        self.at_set_up = list(compare.differences(captured.graph, captured.first, fresh.graph))
        self._captured = captured
        self._contents = contents
        self._changes = changes
        self._fresh = fresh
        self._findings = proof.findings
        self._other = other

        settings = changes.settled(self.at_set_up, "setting")
        self._has_read_step = changes.has_read_step(self.at_set_up)
        self.has_new_settings = bool(settings or changes.typed) and not self._has_read_step

        names = changes.settled(self.at_set_up, "name")
        # Each rank may name a folder by its own clock, and get that of rank 0 too. Then all must take the same one.
        names.sort(key=lambda diff: diff.now in names_of_rank_0)
        self.renames = places.renames(engine, {diff.then: diff.now for diff in names}, names_of_rank_0)
        if self.renames and changes.is_new_job:
            renamed = [diff for diff in names if diff.then in self.renames]
            say(f"lmres: this job continues with different output names: {sentence(renamed)}")

        self._rules = WriteRules(
            renames=self.renames,
            replaced=[*changes.lives, *((diff.then, diff.now) for diff in settings)],
            process_ids=changes.lives,
            overrules=changes.overrules,
            has_new_length=(changes.is_new_job or not has_loaded) and (other is None or other.may_end_elsewhere),
            move_pass=self.mover,
            makes_objects=not is_last_try,
            is_switched_off=changes.is_new_job and any(diff.now in (None, MISSING, 0) for diff in settings),
            is_same_start=not changes.is_new_job and other is None and not changes.typed,
        )
        self._tensors = TensorWriter(*captured.tensors(), on_backward=lambda: proof.differs(_CROSSED))
        self.shards = self._tensors.shards
        self._writer = GraphWriter(captured.graph, self._tensors, self._rules, captured.first, fresh)

    @classmethod
    def prepare(cls, attempt: ResumeAttempt, seeker: Seeker, *, moves: bool) -> None:
        seeker.start()

    @classmethod
    def after_set_up(cls, attempt: ResumeAttempt, frame: FrameType, fresh: Walk, changes: Changes) -> ProgramWriter:
        if attempt.settings.is_new_job:
            restore.check_model(attempt.captured, fresh.graph)

        output_names = ranks.told_names() if attempt.asks_rank_0 else ()
        is_last_attempt = attempt.settings.direct
        return cls(
            attempt.engine,
            attempt.captured,
            attempt.contents,
            fresh,
            changes,
            attempt.proof,
            attempt.old_rank,
            is_last_attempt,
            output_names,
        )

    def compare_jobs(self, job_began_s: float) -> Sequence[compare.VariableDifference]:
        modules = (obj for obj in self._fresh.objects if issubclass(type(obj), torch.nn.Module))
        parameter_names = {name for module in modules for name in module._parameters}
        data_changes = self._changes.other_data(self.at_set_up, job_began_s, parameter_names)
        if data_changes and ranks.decides():
            step = self._captured.step
            say(f"lmres: this job uses different data than the job that saved step {step}: {sentence(data_changes)}")

        if not (data_changes or self.has_new_settings):
            return ()
        differences = [*data_changes, *self._changes.settled(self.at_set_up, "setting")]
        return differences or self._changes.typed

    @property
    def counts_items(self) -> bool:
        """Whether a round would take items from a source that must be read up to its place. The loop's own first item
        is taken in any case."""
        graph = self._captured.graph
        scope_nodes = (node for node in graph if node.kind is Kind.SCOPE)
        loop_iterators = {part[0] for node in scope_nodes for part in node.items if nodes.is_node(part)}
        to_reread = [source for source in self._taken if self._must_read(source)]
        return any(
            source.node not in loop_iterators or source.taken > self._captured.step - source.since
            for source in to_reread
        )

    def for_stretch(self, earlier: Captured) -> ProgramWriter:
        """Return a writer that sets the counters and the loops as they were in an earlier snapshot, perhaps of another
        rank. All that trains stays as it is, and so do streams."""
        graph = earlier.graph
        preserved = {index for index, node in enumerate(graph) if _is_preserved_in_warmup(node)}

        writer = copy.copy(self)
        writer.written = {}
        writer._captured = earlier
        writer._other = None
        writer._taken = ()
        writer.mover = Mover(self._contents.passes, graph, reads_again=True)
        writer._rules = WriteRules(
            own=preserved, overrules=self._changes.overrules, move_pass=writer.mover, makes_objects=False
        )
        writer._writer = GraphWriter(graph, TensorWriter({}), writer._rules, earlier.first, self._fresh)
        return writer

    def fill_in_place(self, objects: Sequence[object]) -> None:
        """See ``WriteRules.in_place``."""
        self._rules.in_place = {id(obj): obj for obj in objects}

    def note_first_forward(self) -> None:
        self._writer.note_first_forward()

    def has_taken(self, thing: object) -> bool:
        return self._writer.has_taken(thing)

    def release(self) -> None:
        """Drop all references at once. They are in circles, and the program may need the memory before Python looks."""
        for holder in (self._writer, self._tensors, self.mover, self._rules, self):
            vars(holder).clear()

    def _roots(self, frame: FrameType, arguments: Arguments | None = None) -> dict[str, object]:
        return scopes(frame) | self._contents.beside() | {ARGUMENTS: arguments}

    def _scope(self, frame: FrameType) -> GraphNode | None:
        name = next(name for name, scope in scopes(frame).items() if scope.frame is frame)
        part = self._captured.graph[0].parts().get(name)
        if part is None:
            return None
        index: int = part[0]
        return self._captured.graph[index]

    # -- on the way ----------------------------------------------------------------------------------------------------

    def write_early(self, frame: FrameType, *, is_deep: bool) -> None:
        self.written = self._writer.write_early(self._roots(frame), is_deep=is_deep)

    def leave_out(self, frame: FrameType, loop: SourceLoop, number: int, *, is_deep: bool) -> None:
        """Give the variables of a loop that is left out the numbers of its last step. The others get ``NOTHING``."""
        if not self.has_new_settings:  # the next loop's length may follow from restored values
            self._rules.has_new_length = False
        self.write_early(frame, is_deep=is_deep)

        scope = scope_of(frame)
        node = self._scope(frame)
        final_values = self.written[LEFT][number] if is_deep else {}
        assigned_names = set(stored_names(loop.statement.node))
        function = (loop.statement.text.module, loop.statement.text.function)
        call_path = self._captured.route
        is_running = node is not None and not any(
            (site.loop.module, site.loop.function) == function and site.calls != call_path.ended[number].calls
            for site in call_path.running
        )

        for name in assigned_names | final_values.keys():
            variables = scope.variables()
            if name in final_values and (name not in variables or not is_running):
                scope.assign(name, final_values[name])
            elif name not in variables:
                scope.assign(name, NOTHING)

    def rounds_ahead(self, frame: FrameType, loop: SourceLoop) -> int:
        """Return by how many rounds the program's first loop begins after the captured round."""
        node = self._scope(frame)
        name = getattr(loop.target, "id", "")
        if self.written or node is None or not node.items:
            return 0

        captured_value = node.parts().get(name, MISSING)
        current_value = scope_of(frame).variables().get(name, MISSING)
        outermost_iterator = self._captured.graph[node.items[0][0]]
        is_counted = outermost_iterator.kind is Kind.ITERATOR and type(captured_value) is type(current_value) is int
        slots = flow_of(frame.f_code).iterators(frame.f_lasti)
        if is_counted and slots and type(frames.on_stack(frame, slots[0])) is RANGE_ITERATOR:
            return int(current_value - captured_value)
        return 0

    def is_in_round(self, frame: FrameType, loop: SourceLoop) -> bool | None:
        """Return whether the variables of a ``for`` loop have their captured values. None: they do not show that."""
        node = self._scope(frame)
        variables = scope_of(frame).variables()
        if node is None:
            return None

        parts = node.parts()
        comparable_names = [name for name in loop.names if name in parts and type(variables.get(name)) in (int, str)]
        if not comparable_names:
            return None
        return all(nodes.same(parts[name], variables[name]) for name in comparable_names)

    def replace_nothing(self, frame: FrameType) -> None:
        """Give the variables that a refused call has filled their captured values."""
        scope = scope_of(frame)
        node = self._scope(frame)
        for name, value in scope.variables().items():
            if value is NOTHING and node is not None and name in node.names:
                captured_value = self._writer.make(node.parts()[name])
                if captured_value is not MISSING:
                    scope.assign(name, captured_value)

    def take_items(self, frame: FrameType, loop: SourceLoop, *, is_last: bool = False) -> str:
        """Move a loop whose iterator cannot be seen into: take its items up to the captured one, without its body.
        Return why it is not at its place, or an empty text."""
        graph = self._captured.graph
        node = self._scope(frame)
        slots = flow_of(frame.f_code).iterators(frame.f_lasti)
        enclosing_loops = [
            outer for outer in function_of(frame).loops if outer.target and outer.has(loop.statement.first)
        ]
        slots = slots[: len(enclosing_loops)]  # after a round, the frame may still be in an inner loop
        if node is None:
            return ""

        if loop.target and 0 < len(slots) <= len(node.items):
            iterator = node.items[len(slots) - 1]
        else:
            iterator = None
        if self._other is not None:
            self._other.heads.append(Head(loop, node, iterator))
        if loop.target is None or iterator is None or not hides(graph, iterator):
            return ""

        iterator_index = iterator[0]
        counted_nodes = [source.node for source in self._taken]
        is_counted = iterator_index in counted_nodes
        if not is_counted and not hides(graph, iterator, counted_nodes):
            return ""  # it is written around a source that is read again
        parts = node.parts()
        names = [name for name in stored_names(loop.target) if name in parts]
        counters = {name: parts[name] for name in names if type(parts[name]) is int}
        if is_last and not counters and is_counted:
            return ""  # ``read_again`` knows how many

        variables: Any = scope_of(frame).variables()
        key_of: Callable[[Any], object]
        if counters:
            key_of = _itself
            expected = counters
        elif graph[iterator_index].label == "builtins:enumerate" and isinstance(loop.target, ast.Name):
            key_of = operator.itemgetter(0)  # the target holds the count together with the item
            expected = {name: graph[parts[name][0]].items[0] for name in names}
        else:
            key_of = _content
            expected = {name: _content(self._writer.make(parts[name])) for name in names}
        if not expected:
            return ""

        def is_at_captured_item() -> bool:
            return all(key_of(variables.get(name)) == expected[name] for name in expected)

        max_items = MAX_ITEMS_A_STEP * (self._captured.step + 1)
        items = itertools.islice(frames.on_stack(frame, slots[-1]), max_items)
        if not loop.take_until(items, variables, is_at_captured_item):
            return f"the loop '{loop.statement.text.text}' did not yield the item at which the snapshot was taken"
        self._rules.own = {*self._rules.own, iterator_index}
        return ""

    # -- at the arrival ------------------------------------------------------------------------------------------------

    def _must_read(self, then: SourceCount) -> bool:
        graph = self._captured.graph
        return self._reads_again or opaque.is_queue(graph[then.node]) or hides(graph, [then.node])

    def _name(self, then: SourceCount) -> str:
        graph = self._captured.graph
        for path, node in nodes.below(graph, [0]):
            if node is graph[then.node]:
                return path
        return "a source"

    def read_again(self, frame: FrameType, own_step: int, alive: Callable[[], None]) -> None:
        graph = self._captured.graph
        sources = self._contents.sources
        findings = self._findings
        to_reread = [saved for saved in self._taken if self._must_read(saved) and saved.node not in self._rules.own]
        if not to_reread:
            return

        walk = self._contents.walk(scopes(frame))
        matches = compare.pairs(graph, walk.graph)
        consumed_nodes: set[int] = set()
        for saved in to_reread:
            if saved.node not in matches:
                continue
            source = walk.objects[matches[saved.node]]
            name = self._name(saved)
            is_filled_early = opaque.is_queue(graph[saved.node])  # its producer has begun before the restore
            if own_step and is_filled_early:
                findings.causes_of_other_data.append(OWN_CHECKPOINT_MOVED_DATA)
            if saved.node in consumed_nodes and not sources.is_counted(source):  # its consumer has taken its items
                self._rules.own = {*self._rules.own, saved.node}
                continue

            consumed_nodes.update(index for index, _ in opaque.inside(graph, [saved.node]))
            count, is_estimated = sources.lacking(source, saved, self._captured.step, own_step)
            if is_estimated:
                findings.unseen.append(f"the place of {name} is estimated")
            if not own_step and sources.begins_otherwise(source, saved):
                findings.unseen.append(f"the data order differs: {name} has begun with another batch")

            problem, caveat = sources.take(source, count, name, alive)
            if problem:
                findings.faults.append(problem)
            elif count < 0:
                findings.faults.append(f"the data source {name} was already read past its saved position")
            if caveat:
                findings.unseen.append(caveat)
            self._rules.own = {*self._rules.own, saved.node}
            self.has_read = True

    def write(self, frame: FrameType, arguments: Arguments | None, *, moves: bool) -> dict[str, Any]:
        self._rules.is_at_forward = arguments is not None
        process.put(self._captured.notes.settings)
        self._adapt_to(self._contents.walk(self._roots(frame, arguments)), frame, moves=moves)
        self.written = self._writer.write(self._roots(frame, arguments))

        # The program may wait for a thread later, so a variable in which the loop had put an inert object must exist.
        graph = self._captured.graph
        roots = graph[0].parts()
        for name, scope in scopes(frame).items():
            variables = scope.variables()
            if name not in roots:
                continue
            scope_node = graph[roots[name][0]]
            for variable, part in scope_node.parts().items():
                is_inert = type(part) is list and graph[part[0]].kind is Kind.INERT
                if is_inert and type(variable) is str and variable not in variables:
                    scope.assign(variable, NOTHING)
        return self.written

    def _adapt_to(self, present: Walk, frame: FrameType, *, moves: bool) -> None:
        """Fit the graph and the rules to what this process has now."""
        graph = self._captured.graph
        baseline = self._captured.first
        rules = self._rules
        clocked = functools.cache(lambda: Clocked(frame, present))  # needed only if some value could be a time
        lifetime = self._captured.notes.lifetime
        is_new_job = self._changes.is_new_job
        process.move_clocks(graph, baseline, lifetime, lambda name: clocked().unit(name), is_new_job=is_new_job)

        matches = compare.pairs(graph, present.graph)
        if not moves:
            iterator_nodes = (index for index, node in enumerate(graph) if node.kind in _MOVED)
            rules.own = {*rules.own, *iterator_nodes}
        if self._other is not None:
            rules.own = {*rules.own, *self._other.own_nodes(matches, present)}

        for (
            index,
            live_index,
        ) in matches.items():  # once its variables are written, a generator may end before its first yield
            is_suspended = graph[index].kind is Kind.GENERATOR and graph[index].data > 0
            if not is_suspended or index in rules.own:
                continue
            generator = present.objects[live_index]
            if type(generator) is types.GeneratorType and not views.yield_of(generator):
                next(generator, None)
        bars.accept_old_tasks(present.objects)

    def write_states(self, frame: FrameType, arguments: Arguments | None, optimizers: Sequence[object]) -> None:
        with self._contents.shown():
            states = {}
            for index, optimizer in enumerate(optimizers):
                if optimizer is not MISSING:
                    for state, location in states_of(optimizer, index):
                        states[location] = state
            self._writer.write_states(self._roots(frame, arguments), states)

    def check(self, frame: FrameType, arguments: Arguments | None, *, moves: bool) -> None:
        if self._other is not None:  # much follows from the number of ranks
            return

        captured = self._captured
        with self._contents.shown():
            walk = self._contents.walk(self._roots(frame, arguments))
        differences = list(
            compare.differences(
                captured.graph, captured.first, walk.graph, self._rules.own, self._writer.lost, self._findings.unseen
            )
        )

        updated = captured.notes.updated
        if self._taken or updated:
            matches = compare.pairs(captured.graph, walk.graph)
        else:
            matches = {}
        self._contents.note_updated(walk, {key: matches[index] for key, index in updated if index in matches})

        if moves and arguments is None:
            self._check_sources(walk, matches)
        if moves and not self._has_read_step:
            self._check_settings(differences)
        self._check_loaders()
        self._check_variables(differences, moves=moves)

        self.has_read |= self.mover.has_read
        has_set_position = self.mover.has_set or not all(map(self._must_read, self._taken))
        self.can_read_again = has_set_position and not self._reads_again

    def _check_sources(self, walk: Walk, matches: dict[int, int]) -> None:
        """Report the counted data sources that are not at their captured positions, and resume counting."""
        positioned = [
            source.node for source in self._taken if source.node in self._rules.own or not self._must_read(source)
        ]
        for source in self._taken:
            if source.node not in positioned:
                self._findings.faults.append(f"the read position of {self._name(source)} was not restored")
        self._contents.sources.go_on(walk, matches, self._taken, positioned)

    def _check_settings(self, differences: Sequence[compare.VariableDifference]) -> None:
        """Report the settings that differ from those of the captured process."""
        settings = self._changes.settled(differences, "setting")
        if self._changes.is_new_job:
            self._findings.differences.extend(map(str, settings or self._changes.typed))
        else:  # within one job a set-up differs by chance more often than by the user's hand
            self._findings.doubts.extend(map(str, settings))

    def _check_loaders(self) -> None:
        """Report the problems that occurred while the data loaders were repositioned."""
        findings = self._findings
        mover = self.mover
        certain = [problem for problem in mover.differences if problem != IN_THREAD or not self.has_read]
        findings.differences[:0] = certain
        findings.faults.extend(mover.faults)
        findings.unseen.extend(mover.doubts)
        findings.unseen.extend(problem for problem in mover.differences if problem not in certain)

    def _check_variables(self, differences: Sequence[compare.VariableDifference], *, moves: bool) -> None:
        """Report the variables that the training loop had changed and that were not restored."""
        findings = self._findings
        notes = self._captured.notes
        changed = (
            diff for diff in differences if not diff.is_settled and (diff.then, diff.now) not in self._rules.replaced
        )
        unrestored = [diff for diff in changed if not self._is_renamed(diff)]
        if unrestored:
            findings.differences.extend([str(diff) for diff in unrestored if diff.now != _NOTHING])
            findings.differences.extend(self._writer.problems)

        # Snapshots before format 12 do not say which iteration has created an object, so no attempt could do better.
        can_rebuild = SETUP_DEPTH in notes.learned and moves and not notes.unsought
        for diff in unrestored:
            if diff.now == _NOTHING:
                findings.faults.append(f"{diff.path} holds the result of a call that was skipped during the resume")
            elif diff.is_lost_object and can_rebuild:
                findings.faults.append(f"{diff.path} ({diff.then}) could not be created again")

    def _is_renamed(self, found: compare.VariableDifference) -> bool:
        if type(found.then) is not str:
            return False
        return any(found.then.replace(old, new) == found.now for old, new in self.renames.items())


def _is_preserved_in_warmup(node: GraphNode) -> bool:
    """Return whether an object keeps its current state when the variables are set for a warm-up iteration."""
    if node.kind in _NOT_OF_STRETCH or node.data == views.NAMED:
        return True
    if "training" in node.names or "param_groups" in node.names:  # a module or an optimizer
        return True
    return node.kind is Kind.PASS and not PassPlace(*node.data).length


def _itself(value: object) -> object:
    return value


def _content(value: object) -> object:
    """Return something that is equal for equal items."""
    atoms = [leaf for leaf in leaves([value]) if type(leaf) in ATOMS]
    tensor_hash = awaited(hash_of_batch(((value,), {})))
    return atoms, tensor_hash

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
_CROSSED = "a backward needs a forward from before the restored step, and a graph cannot be captured"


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
        super().__init__(captured, other.mover if other is not None else mover)
        self._taken = (captured.notes.taken or ()) if other is None else ()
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
        names.sort(key=lambda each: each.now in names_of_rank_0)
        self.renames = places.renames(engine, {each.then: each.now for each in names}, names_of_rank_0)
        if self.renames and changes.is_new_job:
            renamed = [each for each in names if each.then in self.renames]
            say(f"lmres: this job continues with other names: {sentence(renamed)}")
        self._rules = WriteRules(
            renames=self.renames,
            replaced=[*changes.lives, *((each.then, each.now) for each in settings)],
            process_ids=changes.lives,
            overrules=changes.overrules,
            has_new_length=(changes.is_new_job or not has_loaded) and (other is None or other.may_end_elsewhere),
            move_pass=self.mover,
            makes_objects=not is_last_try,
            is_switched_off=changes.is_new_job and any(each.now in (None, MISSING, 0) for each in settings),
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
        captured = attempt.captured
        names = ranks.told_names() if attempt.asks_rank_0 else ()
        engine = attempt.engine
        contents = attempt.contents
        other = attempt.old_rank
        is_last = attempt.settings.direct
        return cls(engine, captured, contents, fresh, changes, attempt.proof, other, is_last, names)

    def compare_jobs(self, job_began_s: float) -> Sequence[compare.VariableDifference]:
        modules = (each for each in self._fresh.objects if issubclass(type(each), torch.nn.Module))
        parameters = {name for each in modules for name in each._parameters}
        data = self._changes.other_data(self.at_set_up, job_began_s, parameters)
        if data and ranks.decides():
            step = self._captured.step
            say(f"lmres: this job has other data than the one that has made step {step}: {sentence(data)}")
        if not (data or self.has_new_settings):
            return ()
        return [*data, *self._changes.settled(self.at_set_up, "setting")] or self._changes.typed

    @property
    def counts_items(self) -> bool:
        """Whether a round would take items from a source that must be read up to its place. The loop's own first item
        is taken in any case."""
        graph = self._captured.graph
        in_loops = {part[0] for node in graph if node.kind is Kind.SCOPE for part in node.items if nodes.is_node(part)}
        due = [each for each in self._taken if self._must_read(each)]
        return any(each.node not in in_loops or each.taken > self._captured.step - each.since for each in due)

    def for_stretch(self, earlier: Captured) -> ProgramWriter:
        """Return a writer that sets the counters and the loops as they were in an earlier snapshot, perhaps of another
        rank. All that trains stays as it is, and so do streams."""
        made = copy.copy(self)
        graph = earlier.graph
        stays = {at for at, node in enumerate(graph) if node.kind in _NOT_OF_STRETCH or node.data == views.NAMED}
        stays |= {at for at, node in enumerate(graph) if "training" in node.names or "param_groups" in node.names}
        stays |= {at for at, node in enumerate(graph) if node.kind is Kind.PASS and not PassPlace(*node.data).length}
        made.written = {}
        made._captured = earlier
        made._other = None
        made._taken = ()
        made.mover = Mover(self._contents.passes, graph, reads_again=True)
        made._rules = WriteRules(
            own=stays, overrules=self._changes.overrules, move_pass=made.mover, makes_objects=False
        )
        made._writer = GraphWriter(graph, TensorWriter({}), made._rules, earlier.first, self._fresh)
        return made

    def fill_in_place(self, objects: Sequence[object]) -> None:
        """See ``WriteRules.in_place``."""
        self._rules.in_place = {id(each): each for each in objects}

    def note_first_forward(self) -> None:
        self._writer.note_first_forward()

    def has_taken(self, thing: object) -> bool:
        return self._writer.has_taken(thing)

    def release(self) -> None:
        """Drop all references at once. They are in circles, and the program may need the memory before Python looks."""
        for each in (self._writer, self._tensors, self.mover, self._rules, self):
            vars(each).clear()

    def _roots(self, frame: FrameType, arguments: Arguments | None = None) -> dict[str, object]:
        return scopes(frame) | self._contents.beside() | {ARGUMENTS: arguments}

    def _scope(self, frame: FrameType) -> GraphNode | None:
        name = next(name for name, scope in scopes(frame).items() if scope.frame is frame)
        part = self._captured.graph[0].parts().get(name)
        return self._captured.graph[part[0]] if part is not None else None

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
        left = self.written[LEFT][number] if is_deep else {}
        stored = set(stored_names(loop.statement.node))
        is_running = node is not None and not any(
            site.loop[:2] == loop.statement.text[:2] and site.calls != self._captured.route.ended[number].calls
            for site in self._captured.route.running
        )
        for name in stored | left.keys():
            present = scope.variables()
            if name in left and (name not in present or not is_running):
                scope.assign(name, left[name])
            elif name not in present:
                scope.assign(name, NOTHING)

    def rounds_ahead(self, frame: FrameType, loop: SourceLoop) -> int:
        """Return by how many rounds the program's first loop begins after the captured round."""
        node = self._scope(frame)
        name = getattr(loop.target, "id", "")
        if self.written or node is None or not node.items:
            return 0
        then = node.parts().get(name, MISSING)
        now = scope_of(frame).variables().get(name, MISSING)
        is_counted = self._captured.graph[node.items[0][0]].kind is Kind.ITERATOR and type(then) is type(now) is int
        slots = flow_of(frame.f_code).iterators(frame.f_lasti)
        if is_counted and slots and type(frames.on_stack(frame, slots[0])) is RANGE_ITERATOR:
            return int(now - then)
        return 0

    def is_in_round(self, frame: FrameType, loop: SourceLoop) -> bool | None:
        """Return whether the variables of a ``for`` loop have their captured values. None: they do not show that."""
        node = self._scope(frame)
        present = scope_of(frame).variables()
        parts = node.parts() if node is not None else {}
        plain = [name for name in loop.names if name in parts and type(present.get(name)) in (int, str)]
        if not plain:
            return None
        return all(nodes.same(parts[name], present[name]) for name in plain)

    def replace_nothing(self, frame: FrameType) -> None:
        """Give the variables that a refused call has filled their captured values."""
        scope = scope_of(frame)
        node = self._scope(frame)
        for name, value in scope.variables().items():
            if value is NOTHING and node is not None and name in node.names:
                made = self._writer.make(node.parts()[name])
                if made is not MISSING:
                    scope.assign(name, made)

    def take_items(self, frame: FrameType, loop: SourceLoop, *, is_last: bool = False) -> str:
        """Move a loop whose iterator cannot be seen into: take its items up to the captured one, without its body.
        Return why it is not at its place, or an empty text."""
        graph = self._captured.graph
        node = self._scope(frame)
        slots = flow_of(frame.f_code).iterators(frame.f_lasti)
        around = [each for each in function_of(frame).loops if each.target and each.has(loop.statement.first)]
        slots = slots[: len(around)]  # after a round, the frame may still be in an inner loop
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
        counted = [each.node for each in self._taken]
        if iterator[0] not in counted and not hides(graph, iterator, counted):
            return ""  # it is written around a source that is read again
        parts = node.parts()
        names = [name for name in stored_names(loop.target) if name in parts]
        counts = {name: parts[name] for name in names if type(parts[name]) is int}
        if is_last and not counts and iterator[0] in counted:
            return ""  # ``read_again`` knows how many
        present = scope_of(frame).variables()
        shown: Callable[[Any], object] = _content
        if counts:
            shown = _itself
        elif graph[iterator[0]].label == "builtins:enumerate" and isinstance(loop.target, ast.Name):
            shown = operator.itemgetter(0)  # the target holds the count together with the item
            counts = {name: graph[parts[name][0]].items[0] for name in names}
        goal = counts or {name: _content(self._writer.make(parts[name])) for name in names}
        if not goal:
            return ""
        items = itertools.islice(frames.on_stack(frame, slots[-1]), MAX_ITEMS_A_STEP * (self._captured.step + 1))
        if not loop.take_until(items, present, lambda: all(shown(present.get(name)) == goal[name] for name in goal)):
            return f"the loop '{loop.statement.text.text}' has not given the captured item again"
        self._rules.own = {*self._rules.own, iterator[0]}
        return ""

    # -- at the arrival ------------------------------------------------------------------------------------------------

    def _must_read(self, then: SourceCount) -> bool:
        graph = self._captured.graph
        return self._reads_again or opaque.is_queue(graph[then.node]) or hides(graph, [then.node])

    def _name(self, then: SourceCount) -> str:
        graph = self._captured.graph
        return next((path for path, node in nodes.below(graph, [0]) if node is graph[then.node]), "a source")

    def read_again(self, frame: FrameType, own_step: int, alive: Callable[[], None]) -> None:
        graph = self._captured.graph
        sources = self._contents.sources
        findings = self._findings
        due = [each for each in self._taken if self._must_read(each) and each.node not in self._rules.own]
        present = self._contents.walk(scopes(frame)) if due else self._fresh
        twins = compare.pairs(graph, present.graph) if due else {}
        drawn_from: set[int] = set()
        for then in (each for each in due if each.node in twins):
            source = present.objects[twins[then.node]]
            name = self._name(then)
            is_filled_early = opaque.is_queue(graph[then.node])  # its producer has begun before the restore
            if own_step and is_filled_early:
                findings.causes_of_other_data.append(OWN_CHECKPOINT_MOVED_DATA)
            if then.node in drawn_from and not sources.is_counted(source):  # its consumer has taken its items
                self._rules.own = {*self._rules.own, then.node}
                continue
            drawn_from.update(at for at, _ in opaque.inside(graph, [then.node]))
            count, is_estimated = sources.lacking(source, then, self._captured.step, own_step)
            if is_estimated:
                findings.unseen.append(f"the place of {name} is estimated")
            if not own_step and sources.begins_otherwise(source, then):
                findings.unseen.append(f"the data order differs: {name} has begun with another batch")
            problem, doubt = sources.take(source, count, name, alive)
            if problem or count < 0:
                findings.faults.append(problem or f"{name} is past its place")
            if doubt:
                findings.unseen.append(doubt)
            self._rules.own = {*self._rules.own, then.node}
            self.has_read = True

    def write(self, frame: FrameType, arguments: Arguments | None, *, moves: bool) -> dict[str, Any]:
        self._rules.is_at_forward = arguments is not None
        process.put(self._captured.notes.settings)
        self._adapt_to(self._contents.walk(self._roots(frame, arguments)), frame, moves=moves)
        self.written = self._writer.write(self._roots(frame, arguments))
        # The program may wait for a thread later, so a variable in which the loop had put an inert object must exist.
        graph = self._captured.graph
        held = self._captured.graph[0].parts()
        for name, scope in scopes(frame).items():
            present = scope.variables()
            for variable, part in graph[held[name][0]].parts().items() if name in held else ():
                is_inert = type(part) is list and graph[part[0]].kind is Kind.INERT
                if is_inert and type(variable) is str and variable not in present:
                    scope.assign(variable, NOTHING)
        return self.written

    def _adapt_to(self, present: Walk, frame: FrameType, *, moves: bool) -> None:
        """Fit the graph and the rules to what this process has now."""
        graph = self._captured.graph
        first = self._captured.first
        rules = self._rules
        clocked = functools.cache(lambda: Clocked(frame, present))  # needed only if some value could be a time
        then = self._captured.notes.lifetime
        is_new_job = self._changes.is_new_job
        process.move_clocks(graph, first, then, lambda name: clocked().unit(name), is_new_job=is_new_job)
        twins = compare.pairs(graph, present.graph)
        if not moves:
            rules.own = {*rules.own, *(at for at, node in enumerate(graph) if node.kind in _MOVED)}
        if self._other is not None:
            rules.own = {*rules.own, *self._other.own_nodes(twins, present)}
        for index, twin in twins.items():  # once its variables are written, a generator may end before its first yield
            is_waiting = graph[index].kind is Kind.GENERATOR and graph[index].data > 0 and index not in rules.own
            if is_waiting and type(each := present.objects[twin]) is types.GeneratorType and not views.yield_of(each):
                next(each, None)
        bars.accept_old_tasks(present.objects)

    def write_states(self, frame: FrameType, arguments: Arguments | None, optimizers: Sequence[object]) -> None:
        with self._contents.shown():
            pairs = [pair for at, each in enumerate(optimizers) if each is not MISSING for pair in states_of(each, at)]
            self._writer.write_states(self._roots(frame, arguments), {where: each for each, where in pairs})

    def check(self, frame: FrameType, arguments: Arguments | None, *, moves: bool) -> None:
        captured = self._captured
        findings = self._findings
        changes = self._changes
        mover = self.mover
        if self._other is not None:  # much follows from the number of ranks
            return
        with self._contents.shown():
            now = self._contents.walk(self._roots(frame, arguments))
        graphs = captured.graph, captured.first, now.graph
        found = list(compare.differences(*graphs, self._rules.own, self._writer.lost, findings.unseen))
        updated = captured.notes.updated
        if self._taken or updated:
            twins = compare.pairs(captured.graph, now.graph)
        else:
            twins = {}
        self._contents.note_updated(now, {key: twins[at] for key, at in updated if at in twins})
        if moves and arguments is None:
            placed = [each.node for each in self._taken if each.node in self._rules.own or not self._must_read(each)]
            misplaced = (each for each in self._taken if each.node not in placed)
            findings.faults.extend(f"{self._name(each)} is not at its place" for each in misplaced)
            self._contents.sources.go_on(now, twins, self._taken, placed)
        settings = changes.settled(found, "setting")
        changed = (each for each in found if not each.is_settled and (each.then, each.now) not in self._rules.replaced)
        lost = [each for each in changed if not self._is_renamed(each)]
        if moves and not self._has_read_step:
            if changes.is_new_job:
                findings.differences.extend(map(str, settings or changes.typed))
            else:  # within one job a set-up differs by chance more often than by the user's hand
                findings.doubts.extend(map(str, settings))
        of_data = [each for each in mover.differences if each != IN_THREAD or not self.has_read]
        findings.differences[:0] = of_data
        findings.faults.extend(mover.faults)
        if lost:
            findings.differences.extend([*(str(each) for each in lost if each.now != _NOTHING), *self._writer.problems])
        # Snapshots before format 12 do not say which iteration has created an object, so no attempt could do better.
        can_rebuild = SETUP_DEPTH in captured.notes.learned and moves and not captured.notes.unsought
        for each in lost:
            if each.now == _NOTHING:
                findings.faults.append(f"{each.path} is the result of a refused call")
            elif each.is_lost_object and can_rebuild:
                findings.faults.append(f"{each.path} ({each.then}) could not be created again")
        findings.unseen.extend([*mover.doubts, *(each for each in mover.differences if each not in of_data)])
        self.has_read |= mover.has_read
        is_set = mover.has_set or not all(map(self._must_read, self._taken))
        self.can_read_again = is_set and not self._reads_again

    def _is_renamed(self, found: compare.VariableDifference) -> bool:
        return type(found.then) is str and any(found.then.replace(*pair) == found.now for pair in self.renames.items())


def _itself(value: object) -> object:
    return value


def _content(value: object) -> object:
    """Return something that is equal for equal items."""
    return [each for each in leaves([value]) if type(each) in ATOMS], awaited(hash_of_batch(((value,), {})))

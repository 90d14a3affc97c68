"""Advance the running loops and data loaders to their positions in a legacy snapshot (formats 1 to 4).

A legacy snapshot has the variables of the user's ``for`` loops among its plain values, and a record for each DataLoader
iterator. Only the batches that the program currently holds are fetched, unless a stream or a loader worker must catch
up.
"""

import ast
import contextlib
import copy
import functools
import gc
import itertools
import math
import re
import sys
import traceback
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import FrameType, GeneratorType, ModuleType
from typing import Any

import torch
from torch.utils import _pytree as pytree
from torch.utils.data.dataloader import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter as LoaderIterator

from lmres.adapters.capture import rng
from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.loaders.mover import LoaderRestorer, overwrite_batch
from lmres.adapters.loaders.passes import LoaderPosition, get_loader_pass, is_stream
from lmres.adapters.loaders.streams import is_stateful
from lmres.adapters.runtime.call_stack import is_user_file, is_user_module, module_of
from lmres.adapters.variables import frames
from lmres.adapters.variables.bytecode import control_flow
from lmres.adapters.variables.nodes import same_value
from lmres.adapters.variables.scopes import Scope, scope_of
from lmres.autoresume.program.source import RANGE_ITERATOR, SourceLoop, assigned_names, function_for_frame
from lmres.autoresume.snapshots.captured import SnapshotReader
from lmres.migrations.legacy.frameworks import Counters
from lmres.migrations.legacy.notes import LegacyIteratorState, iterator_states
from lmres.migrations.legacy.paths import function_name, in_library, read_path, running_functions, variable_path

MAX_EPOCHS = 256
"""Number of epoch values to try for a sampler, after the values of the program's counters."""
MAX_ITERATIONS = 1 << 20
_tracers: list[Any] = []
"""The previous trace function and the line tracer, while ``start_at_saved_iterations`` is tracing."""
SEQUENCE_ITERATORS: tuple[type, ...] = (RANGE_ITERATOR, type(iter([])), type(iter(())))


def _loader_position(captured: SnapshotReader, iterators: Iterable[object]) -> tuple[float, float]:
    """Return the saved position and the length, in batches, of the first loader pass among ``iterators``.

    The position counts the batches before the snapshot's step. An unknown value is NaN.
    """
    loader_pass = next(filter(None, map(get_loader_pass, iterators)), None)
    if loader_pass is None:
        return math.nan, math.nan

    position = math.nan
    candidates = [note for note in iterator_states(captured) if note.length == loader_pass.length]
    if candidates:
        first_used = min(candidates, key=lambda note: note.loader)
        position = first_used.delivered - loader_pass.delivered
    if loader_pass.length and loader_pass.loader().persistent_workers:  # the saved count spans all passes
        position %= loader_pass.length + 1
    return position, loader_pass.length or math.nan


class ForLoop:
    """A running ``for`` loop whose iterator can be advanced or replaced.

    Args:
        path: The legacy path of the loop's scope.
        scope: The scope of the function or generator that runs the loop.
        loop: The loop in the program's source.
        slot: The index of the loop's iterator on the frame's value stack.
    """

    def __init__(self, path: str, scope: Scope, loop: SourceLoop, slot: int) -> None:
        assert scope.frame is not None
        self.loop = loop
        node = loop.statement.node
        self.path = path
        self.scope = scope
        self.node = node
        self._frame = scope.frame
        self._slot = slot
        self.text = f"for {ast.unparse(node.target)} in {ast.unparse(node.iter):.80}"
        self.names = loop.target_names
        self.iterators = list(nested_iterators(frames.read_stack(self._frame, slot)))
        """The loop's iterator, followed by the iterators that it wraps."""

    def advance_until(self, is_target: Callable[[dict[str, Any]], bool], limit: int) -> dict[str, Any] | None:
        """Consume up to ``limit`` items, until ``is_target`` accepts the scope's variables.

        Returns:
            The loop variables at that item, or None if no item was accepted.
        """
        iterator = self.iterators[0]
        variables = self.scope.variables()
        if type(iterator) in SEQUENCE_ITERATORS:
            iterator = copy.copy(iterator)
        items = map(next, itertools.repeat(iterator, limit))
        if not self.loop.advance_until(items, variables, lambda: is_target(variables)):
            return None
        frames.write_stack(self._frame, self._slot, iterator)
        return {name: variables[name] for name in self.names if name in variables}

    def end(self) -> None:
        """Make the current iteration the last one, and set the loop variable to its final value if that is known."""
        items = evaluate_bound(ast.unparse(self.node.iter), self.scope, {})
        if items and isinstance(self.node.target, ast.Name):
            self.scope.assign(self.node.target.id, items[-1])
        frames.write_stack(self._frame, self._slot, iter(()))

    def rebuild_range(self, changed: Mapping[str, object]) -> None:
        """Rebuild the loop's range if it depends on changed variables, such as a number of epochs per stage."""
        assigned = set(assigned_names(self.node))
        used = {node.id for node in ast.walk(self.node.iter) if isinstance(node, ast.Name)} - assigned
        saved_values = self.select_values(used, changed)
        expression = ast.unparse(self.node.iter)
        live_range = evaluate_bound(expression, self.scope, {})
        saved_range = evaluate_bound(expression, self.scope, saved_values)
        if type(live_range) is type(saved_range) is range and live_range and live_range.stop != saved_range.stop:
            self.iterators = [iter(range(live_range.start, saved_range.stop, saved_range.step)[1:])]

    def select_values(self, names: Iterable[str], values: Mapping[str, Any]) -> dict[str, Any]:
        """Look up variables of this loop's scope in ``values``, which is keyed by path. Return them by name."""
        paths = {name: f"{self.path}.{name}" for name in names}
        return {name: values[path] for name, path in paths.items() if path in values}

    def advance_counters(self, saved_values: Mapping[str, Any], batches: int) -> bool:
        """Advance the iterators that accompany a data loader, such as ``enumerate``, after the loader has moved.

        Args:
            saved_values: The saved values of the loop variables, by name.
            batches: The number of batches by which the loader has moved.

        Returns:
            Whether all these iterators are plain counters, so that the loop is fully restored.
        """
        variables = self.scope.variables()
        saved_by_current = {
            variables[name]: saved
            for name, saved in saved_values.items()
            if type(saved) is type(variables.get(name)) is int
        }
        are_counters = True
        for iterator in self.iterators:
            if type(iterator) is enumerate:  # update it in place, because another iterator may wrap it
                arguments: Any = iterator.__reduce__()[1]
                _, next_count = arguments
                current = next_count - 1
                frames.set_enumerate_count(iterator, saved_by_current.get(current, current + batches) + 1)
            elif type(iterator) in (*SEQUENCE_ITERATORS, itertools.count):
                if type(iterator) is RANGE_ITERATOR:
                    next_text = str(next(copy.copy(iterator), ""))
                else:
                    next_text = repr(iterator)[len("count(") : -1]
                distance = batches
                if next_text.isdigit():
                    current = int(next_text) - 1
                    if current in saved_by_current:
                        distance = saved_by_current[current] - current
                deque(itertools.islice(iterator, max(0, distance)), maxlen=0)
                if type(iterator) not in (RANGE_ITERATOR, itertools.count):
                    are_counters = False
            elif type(iterator) is itertools.islice:
                are_counters = False
        return are_counters


def for_loops(path: str, scope: Scope) -> list[ForLoop]:
    """Return the ``for`` loops that run in a function or a generator, outermost first."""
    frame = scope.frame
    if frame is None or frame.f_lasti < 0:
        return []
    loops = [loop for loop in function_for_frame(frame).active_loops(frame) if loop.target is not None]
    slots = control_flow(frame.f_code).iterator_slots(frame.f_lasti)
    return [ForLoop(path, scope, loop, slot) for loop, slot in zip(loops, slots, strict=False)]


def evaluate_bound(text: str, scope: Scope, overrides: Mapping[str, object]) -> Any:
    """Evaluate the source text of a loop's iterable or bound in ``scope``, with some variables overridden.

    Returns:
        An integer, a range, or the value of a list or tuple literal. None if the expression is anything else, raises,
        or calls a function other than ``range`` and ``len``.
    """
    assert scope.frame is not None
    with contextlib.suppress(Exception):
        node = ast.parse(text, mode="eval").body
        callees = {ast.unparse(child.func) for child in ast.walk(node) if isinstance(child, ast.Call)}
        if callees <= {"range", "len"}:
            value = eval(text, {**scope.frame.f_globals, **scope.variables(), **overrides})
            if type(value) in (int, range) or isinstance(node, (ast.List, ast.Tuple)):
                return value
    return None


def _loop_counter(node: ast.AST, scope: Scope) -> tuple[str, Any]:
    """Return the name of a loop's counter, and its values in all iterations (None if they are unknown)."""
    assert scope.frame is not None
    match node:
        case ast.For(target=ast.Name(id=name)):
            return name, evaluate_bound(ast.unparse(node.iter), scope, {})
        case ast.While(test=ast.Compare(left=ast.Name(id=name), ops=[ast.Lt() | ast.LtE() as op], comparators=[end])):
            current = scope.variables().get(name)
            bound = evaluate_bound(ast.unparse(end), scope, {})
            increments = [statement for statement in node.body if ast.unparse(statement) == f"{name} += 1"]
            if type(current) is type(bound) is int and len(increments) == 1:
                stop = bound
                if isinstance(op, ast.LtE):
                    stop += 1
                if increments[0].lineno < scope.frame.f_lineno:  # then the body sees each number one higher
                    stop += 1
                return name, range(current, stop)
    return "", None


def count_iterations(
    scopes: Mapping[str, Scope], captured: SnapshotReader, values: Mapping[str, Any], initial: Mapping[str, Any]
) -> list[tuple[float, float]]:
    """Compute how far each running loop had advanced, assuming that the snapshot was taken in these loops.

    Args:
        scopes: The live scopes, by legacy path.
        captured: The snapshot.
        values: The snapshot's plain values, by path.
        initial: The plain values at the captured process's first forward pass. The counters start with the same values
            here, unless the program has loaded a user checkpoint.

    Returns:
        The completed and the total iterations of each loop, outermost first. An unknown value is NaN.
    """
    progress = []
    for path, scope in scopes.items():
        if scope.frame is None:
            continue
        iterators = {loop.node: loop.iterators for loop in for_loops(path, scope)}
        for loop in function_for_frame(scope.frame).active_loops(scope.frame):
            name, items = _loop_counter(loop.statement.node, scope)
            position, count = _loader_position(captured, iterators.get(loop.statement.node, ()))
            key = f"{path}.{name}"
            if items and same_value(initial.get(key, items[0]), items[0]):
                is_comparable = type(values.get(key)) is type(items[0]) and type(items[0]) in (int, float, str)
                if is_comparable and values[key] in items:
                    position = items.index(values[key])
                else:
                    position = math.nan
                count = len(items)
            progress.append((position, count))
    return progress


def library_counters(
    scopes: Mapping[str, Scope], captured: SnapshotReader, passes: Iterable[object]
) -> Counters | None:
    """Compute the step and epoch counters of a library that runs the training loop and has no adapter.

    The counters are recognized by their names, and must be consistent with the data loader's position. This function
    also advances the library's schedulers.

    Returns:
        The counters, or None if the outermost loop would restart from the beginning.
    """
    running = running_functions(scopes)
    loops = [(path, loop) for path, _, frame in running for loop in function_for_frame(frame).active_loops(frame)]
    numbers = _integer_variables(scopes)

    def named(pattern: str) -> dict[str, int]:
        return {path: value for path, value in numbers.items() if re.fullmatch(pattern, path.rpartition(".")[2])}

    accumulation_steps = max([1, *named(r"\w*accum\w*(steps|counts|factor|batches|iter)").values()])
    batches = captured.step * accumulation_steps
    position, length = _loader_position(captured, passes)
    declared_length = max(named("epoch_length").values(), default=length)
    if declared_length != length and declared_length > 0:
        position = batches % declared_length
        length = declared_length

    if position == batches or (len(loops) == 1 and math.isnan(position)):
        epoch = 0.0
    else:
        epoch = (batches - position) / length
    if not (epoch >= 0 and epoch.is_integer()):
        return None

    increments = {"_?(iter|iteration)": batches, "(global|optimizer)_step|steps": captured.step}
    if len(loops) > 1:
        increments["_?epoch"] = int(epoch)
        increments["iter_counter"] = int(position)
    else:
        increments["_?step"] = captured.step

    loop_scopes = {path for path, _ in loops}
    values = {}
    for pattern, increment in increments.items():
        for path, initial in named(pattern).items():
            is_in_library_loop = in_library(path) and path.partition(".")[0] in loop_scopes
            if initial in (0, 1) and is_in_library_loop and re.fullmatch(r"[^.]*(\.self(\.state)?)?\.\w+", path):
                values[path] = initial + increment

    scope_path, outermost = loops[0]
    trainer = read_path(scopes, f"{scope_path}.self")
    is_user_trainer = is_user_module(type(trainer).__module__)
    if outermost.target is None:
        counter_names = {path.rpartition(".")[2] for path in values if path.startswith(f"{scope_path}.")}
        is_moved = _condition_may_read(outermost, counter_names) or is_user_trainer
    else:
        loop = for_loops(scope_path, scopes[scope_path])[0]
        is_moved = any(f"{scope_path}.{name}" in values for name in loop.names) or any(
            map(get_loader_pass, loop.iterators)
        )
    _advance_schedules(trainer, batches, int(epoch))
    if not is_moved:
        return None

    if is_user_trainer:
        values = {path: value for path, value in values.items() if ".self." not in path}
    function = scope_path.partition(":")[2]
    lost = f"the state lacks the counters of {function} and its handlers; only steps and epochs were restored"
    return Counters(is_of_loop=True, variables=values, epoch=int(epoch), lost=lost)


def _integer_variables(scopes: Mapping[str, Scope]) -> dict[str, int]:
    """Return the integers in the variables of the running functions, and in the attributes of these, by path."""
    values: dict[str, Any] = {}
    for scope_path, scope, _ in running_functions(scopes):
        holders = {f"{scope_path}.{name}": value for name, value in scope.variables().items()}
        state_path = f"{scope_path}.self.state"
        holders[state_path] = read_path(scopes, state_path)
        values |= holders
        for path, holder in holders.items():
            if isinstance(holder, (type, ModuleType)):
                continue
            attributes = getattr(holder, "__dict__", None)
            if type(attributes) is dict:
                values |= {f"{path}.{name}": value for name, value in attributes.items()}
    return {path: value for path, value in values.items() if type(value) is int}


def _condition_may_read(loop: SourceLoop, names: set[str]) -> bool:
    """Return whether the condition of a ``while`` loop may depend on a counter with one of these names."""
    test = getattr(loop.statement.node, "test", None)
    if isinstance(test, (ast.Compare, ast.BoolOp)):
        text = ast.unparse(test)
        if not re.search(r"self\.\w+\(", text):  # a method may read any counter
            return not names.isdisjoint(re.findall(r"\w+", text))
    return bool(names)


def _advance_schedules(trainer: Any, batches: int, epochs: int) -> None:
    """Step the schedulers that mmengine and Ignite use instead of torch's. The optimizer is restored afterwards."""
    runner = getattr(trainer, "runner", None)
    for scheduler in pytree.tree_leaves(getattr(runner, "param_schedulers", None) or []):
        count = epochs if scheduler.by_epoch else batches
        for _ in range(count):
            scheduler.step()

    counts_by_unit = {"EPOCH": epochs, "ITERATION": batches}
    for event, handlers in getattr(trainer, "_event_handlers", {}).items():
        for handler, *_ in handlers:
            if hasattr(handler, "event_index"):
                unit = event.name.partition("_")[0]
                for _ in range(counts_by_unit.get(unit, 0)):
                    handler(trainer)


def start_at_saved_iterations(values: Mapping[str, object]) -> None:
    """Trace the program so that each outer loop starts at its saved iteration, and builds that iteration's model.

    Call ``stop_tracing`` at the first training forward pass.

    Args:
        values: The saved values that the loops had changed, by path.
    """
    saved_values = {}
    for path, value in values.items():
        if path == variable_path(path):
            variable_name = path.partition(".")[2]
            saved_values[function_name(path), variable_name] = value
    started: set[SourceLoop] = set()

    def on_line(frame: FrameType, event: str, _: object) -> Any:
        scope = scope_of(frame)
        function = function_for_frame(frame)
        if scope.names is frame.f_globals:
            owner = module_of(frame).replace(".", "/")
        else:
            owner = frame.f_code.co_name

        for source_loop in function.loops:
            if source_loop.head_offset != frame.f_lasti or not source_loop.target or source_loop in started:
                continue
            started.add(source_loop)
            loop = for_loops("", scope)[-1]
            loop_values = {name: saved_values[owner, name] for name in loop.names if (owner, name) in saved_values}
            targets = [name for other in function.loops for name in other.target_names]
            if (
                loop_values
                and all(targets.count(name) == 1 for name in loop_values)
                and not any(map(get_loader_pass, loop.iterators))
            ):
                reached = loop.advance_until(functools.partial(has_values, loop_values), MAX_ITERATIONS) or {}
                for name, value in reached.items():
                    scope.assign(name, value)
        return on_line

    def on_call(frame: FrameType, event: str, _: object) -> Any:
        code = frame.f_code
        if (code.co_name == "<module>" or code.co_name in names) and is_user_file(code.co_filename):
            return on_line
        return None

    names = {owner for owner, _ in saved_values}
    for traced in (on_line, on_call):
        skip_compilation(traced.__code__, recursive=True)
    _tracers[:] = sys.gettrace(), on_line
    sys.settrace(on_call)


def stop_tracing() -> None:
    if _tracers:
        previous_tracer, line_tracer = _tracers
        sys.settrace(previous_tracer)
        untrace(line_tracer)
        _tracers.clear()


def untrace(tracer: object) -> None:
    """Remove a trace function from all frames on the current stack."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_trace == tracer:
            frame.f_trace = None
            frame.f_trace_opcodes = False


def has_values(expected: Mapping[str, object], variables: Mapping[str, object]) -> bool:
    return all(variables.get(name) == value for name, value in expected.items())


def nested_iterators(iterator: object, depth: int = 6) -> Iterator[Any]:
    """Yield an iterator and the iterators that it wraps, except for a generator's internal sequence iterators."""
    yield iterator
    if not depth or get_loader_pass(iterator) is not None or type(iterator) in SEQUENCE_ITERATORS:
        return

    referents = gc.get_referents(iterator)
    for container_types in ((FrameType, tuple), (dict,)):
        flattened = []
        for referent in referents:
            if type(referent) in container_types:
                flattened.extend(gc.get_referents(referent))
            else:
                flattened.append(referent)
        referents = flattened

    for referent in referents:
        if hasattr(type(referent), "__next__") and not (
            type(iterator) is GeneratorType and type(referent) in SEQUENCE_ITERATORS
        ):
            yield from nested_iterators(referent, depth - 1)


def move_loader(
    mover: LoaderRestorer,
    iterator: LoaderIterator,
    note: LegacyIteratorState,
    epochs: Sequence[int],
    counts: Sequence[int],
    *,
    batches_before_step: int | None,
    from_other_rank: bool,
) -> int:
    """Move a DataLoader iterator to its saved position, and refill the batches that it has already delivered.

    Args:
        mover: Moves the iterator and collects the differences.
        iterator: The live iterator.
        note: The iterator's saved state.
        epochs: The most likely epochs of the loader's sampler.
        counts: Further values to try as the epoch.
        batches_before_step: The number of batches of this pass before the current step, if the framework knows it.
        from_other_rank: Whether another rank took the snapshot, so that its sample indices do not apply.

    Returns:
        The number of batches by which the iterator has moved.
    """
    loader_pass = get_loader_pass(iterator)
    assert loader_pass is not None
    loader = loader_pass.loader()
    stale_batches = list(loader_pass.batches)
    delivered = loader_pass.delivered
    if loader.persistent_workers and note.length:  # the saved count spans all passes
        note = note._replace(delivered=(note.delivered - 1) % (note.length + 1) + 1)
    if batches_before_step is None:
        batches_before_step = note.delivered - delivered
    start = max(0, batches_before_step)

    holders = [value for value in gc.get_objects() if type(value) is GeneratorType and _holds_iterator(value, iterator)]
    # Keep reading from this iterator, because a new pass might not start at the first sample.
    if is_stream(iterator) or is_stateful(loader) or not note.states:
        batches = deque(itertools.chain(stale_batches, itertools.islice(iterator, start)), maxlen=len(stale_batches))
    else:
        owners = [Scope(holder.gi_frame).variables().get("self") for holder in holders]
        if from_other_rank:
            note = note._replace(indices=0)
        if not _restore_sampler_order(loader, owners, note, epochs, counts):
            mover.differences.append(
                "the data order differs: a data loader returned different samples at the restored position"
            )
        if note.length not in (0, loader_pass.length):
            mover.record_length_change(note.length, loader_pass.length)
            start = min(int(start * mover.length_ratio), loader_pass.length - 1)

        first_index_rng = b""
        if 0 < note.delivered < len(note.states) and not loader.num_workers:
            first_index_rng = note.states[1]
        position = LoaderPosition(
            delivered=start,
            is_over=False,
            rng_at_creation=note.states[0],
            rng_at_first_index=first_index_rng,
            sampler=b"",
            length=0,
            batch_size=0,
            indices=0,
            notes={},
            is_in_thread=False,
        )
        mover.move(iterator, loader, position)

        batches = deque()
        for number in range(start + 1, start + delivered + 1):
            # The dataset may draw random numbers.
            if 0 <= note.delivered - number < len(note.states) - 1 and not from_other_rank:
                rng.set_rng(rng.unpack(note.states[number - note.delivered - 1]))
            batches.extend(itertools.islice(iterator, 1))
        if holders and len(batches) < delivered:  # a prefetching generator must notice the end of the pass
            next(holders[0], None)

    replacements = list(batches)
    if start < delivered:
        replacements = [copy.deepcopy(batch) for batch in replacements[-len(stale_batches) :]]
    if iterator._auto_collation or is_stream(iterator):
        for stale_batch, replacement in zip(stale_batches, replacements, strict=False):
            overwrite_batch(stale_batch, replacement)
    return start


def _holds_iterator(generator: Any, iterator: object) -> bool:
    is_suspended = generator.gi_frame is not None and not generator.gi_running
    return is_suspended and any(value is iterator for value in frames.variables(generator.gi_frame).values())


def _samplers(outer: object, depth: int = 4) -> Iterator[Any]:
    yield outer
    if not depth:
        return
    for name in ("batch_sampler", "sampler"):
        inner = getattr(outer, "__dict__", {}).get(name)
        if inner is not None:
            yield from _samplers(inner, depth - 1)


def _restore_sampler_order(
    loader: DataLoader, owners: Iterable[Any], note: LegacyIteratorState, epochs: Sequence[int], counts: Sequence[int]
) -> bool:
    """Set the RNG states and the epoch of a loader's samplers, so that they reproduce the saved sample order.

    Args:
        loader: The live data loader.
        owners: Objects that wrap the loader and may have a ``set_epoch`` method.
        note: The saved state of the loader's iterator.
        epochs: The most likely epochs, which are tried first.
        counts: Further values to try as the epoch.

    Returns:
        False if no epoch reproduces the saved indices. The most likely epoch is then used.
    """
    attributes = (value for sampler in _samplers(loader) for value in getattr(sampler, "__dict__", {}).values())
    generators = {id(value): value for value in attributes if isinstance(value, torch.Generator)}.values()
    epoch_samplers = [sampler for sampler in (*owners, *_samplers(loader)) if hasattr(type(sampler), "set_epoch")]
    current_epoch = next(
        (sampler.epoch for sampler in epoch_samplers if type(getattr(sampler, "epoch", None)) is int), 0
    )

    def start_epoch(epoch: int) -> None:
        for sampler in epoch_samplers:
            sampler.set_epoch(epoch)
        for generator, state in zip(generators, note.generators, strict=False):
            generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))

    def gives_saved_indices(epoch: int) -> bool:
        start_epoch(epoch)
        rng.set_rng(rng.unpack(note.states[0]))
        indices = iter(loader._index_sampler)
        # Draw the workers' base seed, as a DataLoader iterator does.
        torch.empty((), dtype=torch.int64).random_(generator=loader.generator)
        if 0 < note.delivered < len(note.states) and not loader.num_workers:
            rng.set_rng(rng.unpack(note.states[1]))
        requested = note.delivered + loader.num_workers * (loader.prefetch_factor or 0)
        last = deque(itertools.islice(indices, requested), maxlen=1)
        return bool(last) and zlib.crc32(repr(last[0]).encode()) == note.indices

    likely_epoch = next(iter(epochs), current_epoch)
    matching_epoch: int | None = likely_epoch
    if note.indices:
        candidates = [current_epoch]
        if epoch_samplers:
            candidates = list(dict.fromkeys([*epochs, current_epoch, *counts, *range(MAX_EPOCHS)]))
        with contextlib.suppress(TypeError):  # the sampler's indices have no length
            matching_epoch = next(filter(gives_saved_indices, candidates), None)
    if matching_epoch is None:
        start_epoch(likely_epoch)
        return False
    start_epoch(matching_epoch)
    return True

"""Move the running loops and data loaders of a new process to where a snapshot of formats 1 to 4 has left them.

Such a snapshot has the targets of the program's own ``for`` loops among its plain values, and notes about each iterator
of a data loader. Only the batches that the program holds are fetched, unless a stream or a worker must catch up.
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
from lmres.adapters.interpose.patches import untraced
from lmres.adapters.program.loaders.mover import Mover, overwrite
from lmres.adapters.program.loaders.passes import PassPlace, is_stream, pass_of
from lmres.adapters.program.loaders.streams import is_stateful
from lmres.adapters.program.source import RANGE_ITERATOR, SourceLoop, function_of, stored_names
from lmres.adapters.resume.old.notes import IteratorNote, notes_of
from lmres.adapters.resume.old.paths import LIBRARY, read_path, running_in, variable
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.spi.framework import Counters
from lmres.adapters.variables import frames
from lmres.adapters.variables.bytecode import flow_of
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.nodes import same
from lmres.adapters.variables.scopes import Scope, is_own_module, is_program, module_of, scope_of

MAX_EPOCHS = 256
"""So many epochs are tried for a sampler, after the program's counters."""
MAX_ROUNDS = 1 << 20
_tracers: list[Any] = []
"""The trace function from before ``begin_at_rounds``, and ours."""
SEQUENCES: tuple[type, ...] = (RANGE_ITERATOR, type(iter([])), type(iter(())))


def _place(captured: Captured, iterators: Iterable[object]) -> tuple[float, float]:
    """Return how many batches of a loader's pass come before the step, and how many it has. NaN: it is not known."""
    for mine in filter(None, map(pass_of, iterators)):
        alike = [each for each in notes_of(captured) if each.length == mine.length]
        before = min(alike, key=lambda each: each.loader).delivered - mine.delivered if alike else math.nan
        is_one_pass = mine.length and mine.loader().persistent_workers
        return before % (mine.length + 1) if is_one_pass else before, mine.length or math.nan
    return math.nan, math.nan


class ForLoop:
    """A ``for`` loop that runs. ``path``: of its scope. ``parts``: its iterator and those inside of that."""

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
        self.names = loop.names
        self.parts = list(inside(frames.on_stack(self._frame, slot)))

    def take_until(self, is_there: Callable[[dict[str, Any]], bool], limit: int) -> dict[str, Any] | None:
        """Take items until the target's variables are right, and return these. None: they never are."""
        iterator = self.parts[0]
        found = self.scope.variables()
        items = copy.copy(iterator) if type(iterator) in SEQUENCES else iterator
        if not self.loop.take_until(map(next, itertools.repeat(items, limit)), found, lambda: is_there(found)):
            return None
        frames.put_on_stack(self._frame, self._slot, items)
        return {name: found[name] for name in self.names if name in found}

    def end(self) -> None:
        """Make the present round the last one."""
        if (items := evaluated(ast.unparse(self.node.iter), self.scope, {})) and isinstance(self.node.target, ast.Name):
            self.scope.assign(self.node.target.id, items[-1])
        frames.put_on_stack(self._frame, self._slot, iter(()))

    def renew(self, changed: Mapping[str, object]) -> None:
        """Make the range again if it depends on variables that had changed, as the epochs on the stage."""
        mine = set(stored_names(self.node))
        used = {each.id for each in ast.walk(self.node.iter) if isinstance(each, ast.Name)} - mine
        given = {name: changed[path] for name in used if (path := f"{self.path}.{name}") in changed}
        now, then = (evaluated(ast.unparse(self.node.iter), self.scope, each) for each in ({}, given))
        if type(now) is type(then) is range and now and now.stop != then.stop:
            self.parts = [iter(range(now.start, then.stop, then.step)[1:])]

    def count_on(self, goals: Mapping[str, Any], batches: int) -> bool:
        """Move the iterators beside a data loader that has moved by so many batches. Return whether all only count."""
        now = self.scope.variables()
        counts = {now[name]: then for name, then in goals.items() if type(then) is type(now.get(name)) is int}
        are_counters = True
        for each in self.parts:
            if type(each) is enumerate:  # another iterator may hold it
                following = int(each.__reduce__()[1][1])
                frames.set_count(each, counts.get(following - 1, following - 1 + batches) + 1)
            elif type(each) in (*SEQUENCES, itertools.count):
                is_range = type(each) is RANGE_ITERATOR
                if is_range:
                    shown = str(next(copy.copy(each), ""))
                else:
                    shown = repr(each)[len("count(") : -1]
                last = int(shown) - 1 if shown.isdigit() else MISSING
                deque(itertools.islice(each, max(0, counts[last] - last if last in counts else batches)), maxlen=0)
                are_counters &= type(each) in (RANGE_ITERATOR, itertools.count)
            elif type(each) is itertools.islice:
                are_counters = False
        return are_counters


def for_loops(path: str, scope: Scope) -> list[ForLoop]:
    """Return the ``for`` loops that run in a function or a generator, outermost first."""
    frame = scope.frame
    if frame is None or frame.f_lasti < 0:
        return []
    loops = [loop for loop in function_of(frame).running(frame) if loop.target is not None]
    slots = flow_of(frame.f_code).iterators(frame.f_lasti)
    return [ForLoop(path, scope, loop, slot) for loop, slot in zip(loops, slots, strict=False)]


def evaluated(text: str, scope: Scope, given: Mapping[str, object]) -> Any:
    """Return the value of a range, of a literal list, or of a bound. None: it is something else, or makes calls."""
    assert scope.frame is not None
    with contextlib.suppress(Exception):
        node = ast.parse(text, mode="eval").body
        if {ast.unparse(each.func) for each in ast.walk(node) if isinstance(each, ast.Call)} <= {"range", "len"}:
            found = eval(text, {**scope.frame.f_globals, **scope.variables(), **given})
            if type(found) in (int, range) or isinstance(node, (ast.List, ast.Tuple)):
                return found
            return None
    return None


def _counted(node: ast.AST, scope: Scope) -> tuple[str, Any]:
    """Return the counter of a loop and its values in all rounds, None if they are not known."""
    assert scope.frame is not None
    match node:
        case ast.For(target=ast.Name(id=name)):
            return name, evaluated(ast.unparse(node.iter), scope, {})
        case ast.While(test=ast.Compare(left=ast.Name(id=name), ops=[ast.Lt() | ast.LtE() as op], comparators=[end])):
            now = scope.variables().get(name)
            bound = evaluated(ast.unparse(end), scope, {})
            counts = [each for each in node.body if ast.unparse(each) == f"{name} += 1"]
            if type(now) is type(bound) is int and len(counts) == 1:
                stop = bound + 1 if isinstance(op, ast.LtE) else bound
                has_counted = counts[0].lineno < scope.frame.f_lineno  # then the body sees each number one higher
                return name, range(now, stop + 1 if has_counted else stop)
    return "", None


def count_rounds(
    scopes: Mapping[str, Scope], captured: Captured, values: Mapping[str, Any], first: Mapping[str, Any]
) -> list[tuple[float, float]]:
    """Return for each running loop how many rounds the snapshot had made if it is of that loop, and how many there are.
    NaN: it is not known. ``first``: what the counters began with, unless the program has loaded its own checkpoint."""
    found = []
    for path, scope in scopes.items():
        parts = {loop.node: loop.parts for loop in for_loops(path, scope)}
        for loop in function_of(scope.frame).running(scope.frame) if scope.frame else ():
            name, items = _counted(loop.statement.node, scope)
            at, count = _place(captured, parts.get(loop.statement.node, ()))
            if items and same(first.get(key := f"{path}.{name}", items[0]), items[0]):
                is_among = type(values.get(key)) is type(items[0]) and type(items[0]) in (int, float, str)
                if is_among and values[key] in items:
                    at = items.index(values[key])
                else:
                    at = math.nan
                count = len(items)
            found.append((at, count))
    return found


def library_counters(scopes: Mapping[str, Scope], captured: Captured, passes: Iterable[object]) -> Counters | None:
    """Compute the counters of a library that runs the loops and has no adapter. They are known by their names, and the
    data loader's place must confirm them. None: the outermost loop would begin again."""
    running = running_in(scopes)
    loops = [(path, loop) for path, _, frame in running for loop in function_of(frame).running(frame)]
    numbers: dict[str, Any] = {}
    for path, scope, _ in running:
        holders = {f".{name}": each for name, each in scope.variables().items()}
        holders[".self.state"] = read_path(scopes, f"{path}.self.state")
        numbers |= {f"{path}{at}": each for at, each in holders.items()}
        for at, holder in holders.items():
            if not isinstance(holder, (type, ModuleType)) and type(own := getattr(holder, "__dict__", 0)) is dict:
                numbers |= {f"{path}{at}.{name}": each for name, each in own.items()}
    numbers = {path: each for path, each in numbers.items() if type(each) is int}

    def named(pattern: str) -> dict[str, int]:
        return {path: each for path, each in numbers.items() if re.fullmatch(pattern, path.rpartition(".")[2])}

    batches = captured.step * max([1, *named(r"\w*accum\w*(steps|counts|factor|batches|iter)").values()])
    before, length = _place(captured, passes)
    if (told := max(named("epoch_length").values(), default=length)) != length and told > 0:
        before = batches % told
        length = told
    epoch = 0 if before == batches or (len(loops) == 1 and math.isnan(before)) else (batches - before) / length
    if not (epoch >= 0 and float(epoch).is_integer()):
        return None
    amounts = {"_?(iter|iteration)": batches, "(global|optimizer)_step|steps": captured.step}
    amounts |= {"_?epoch": int(epoch), "iter_counter": int(before)} if loops[1:] else {"_?step": captured.step}
    values = {
        path: now + amount
        for pattern, amount in amounts.items()
        for path, now in named(pattern).items()
        if now in (0, 1) and path[0] == LIBRARY and path.partition(".")[0] in dict(loops)
        if re.fullmatch(r"[^.]*(\.self(\.state)?)?\.\w+", path)
    }
    (path, outermost), own = loops[0], type(read_path(scopes, f"{loops[0][0]}.self")).__module__
    if outermost.target is None:
        test = getattr(outermost.statement.node, "test", None)
        text = ast.unparse(test) if isinstance(test, (ast.Compare, ast.BoolOp)) else ""
        asks_method = re.search(r"self\.\w+\(", text)  # it may read any counter
        tested = set(re.findall(r"\w+", text)) if text and not asks_method else None
        moved = {each.rpartition(".")[2] for each in values if each.startswith(f"{path}.")}
        is_moved = bool(moved if tested is None else moved & tested) or is_own_module(own)
    else:
        loop = for_loops(path, scopes[path])[0]
        is_moved = any(f"{path}.{name}" in values for name in loop.names) or any(map(pass_of, loop.parts))
    _advance_schedules(read_path(scopes, f"{path}.self"), batches, int(epoch))
    lost = f"the state lacks what {path.partition(':')[2]} and its handlers have counted, but for steps and epochs"
    values = {each: value for each, value in values.items() if ".self." not in each or not is_own_module(own)}
    return Counters(is_of_loop=True, variables=values, epoch=int(epoch), lost=lost) if is_moved else None


def _advance_schedules(trainer: Any, batches: int, epochs: int) -> None:
    """Call the schedules that mmengine and Ignite have in place of torch's. The optimizer is restored afterwards."""
    for each in pytree.tree_leaves(getattr(getattr(trainer, "runner", None), "param_schedulers", None) or []):
        for _ in range(epochs if each.by_epoch else batches):
            each.step()
    for event, handlers in getattr(trainer, "_event_handlers", {}).items():
        for each in (handler for handler, *_ in handlers if hasattr(handler, "event_index")):
            for _ in range({"EPOCH": epochs, "ITERATION": batches}.get(event.name.partition("_")[0], 0)):
                each(trainer)


def begin_at_rounds(values: Mapping[str, object]) -> None:
    """Let each outer loop begin with its captured round, so that its body makes the model of that round. ``values``:
    those that had changed, by path. Call ``stop_tracing`` at the first training forward."""
    goals = {
        (path.partition(".")[0].rpartition(":")[2], path.partition(".")[2]): then
        for path, then in values.items()
        if path == variable(path)
    }
    begun: set[SourceLoop] = set()

    def on_line(frame: FrameType, event: str, _: object) -> Any:
        scope = scope_of(frame)
        function = function_of(frame)
        if scope.names is frame.f_globals:
            owner = module_of(frame).replace(".", "/")
        else:
            owner = frame.f_code.co_name
        for head in (
            each for each in function.loops if each.head == frame.f_lasti and each.target and each not in begun
        ):
            begun.add(head)
            loop = for_loops("", scope)[-1]
            mine = {name: goals[owner, name] for name in loop.names if (owner, name) in goals}
            targets = [name for other in function.loops for name in other.names]
            if mine and all(targets.count(name) == 1 for name in mine) and not any(map(pass_of, loop.parts)):
                for name, value in (loop.take_until(functools.partial(has_values, mine), MAX_ROUNDS) or {}).items():
                    scope.assign(name, value)
        return on_line

    def on_call(frame: FrameType, event: str, _: object) -> Any:
        code = frame.f_code
        if (code.co_name == "<module>" or code.co_name in names) and is_program(code.co_filename):
            return on_line
        return None

    names = {owner for owner, _ in goals}
    for traced in (on_line, on_call):
        untraced(traced.__code__, all_below=True)
    _tracers[:] = sys.gettrace(), on_line
    sys.settrace(on_call)


def stop_tracing() -> None:
    if _tracers:
        sys.settrace(_tracers[0])
        untrace(_tracers[1])
        _tracers.clear()


def untrace(tracer: object) -> None:
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_trace == tracer:
            frame.f_trace = None
            frame.f_trace_opcodes = False


def has_values(goals: Mapping[str, object], found: Mapping[str, object]) -> bool:
    return all(found.get(name) == value for name, value in goals.items())


def inside(iterator: object, depth: int = 6) -> Iterator[Any]:
    """Yield an iterator, and those that it takes its items from. A generator's own counters are left out."""
    yield iterator
    if depth and pass_of(iterator) is None and type(iterator) not in SEQUENCES:
        held = gc.get_referents(iterator)
    else:
        held = []
    for kinds in ((FrameType, tuple), (dict,)):
        held = [part for each in held for part in (gc.get_referents(each) if type(each) in kinds else [each])]
    for each in held:
        if hasattr(type(each), "__next__") and not (type(iterator) is GeneratorType and type(each) in SEQUENCES):
            yield from inside(each, depth - 1)


def move_loader(
    mover: Mover,
    iterator: LoaderIterator,
    note: IteratorNote,
    epochs: Sequence[int],
    counts: Sequence[int],
    *,
    before: int | None,
    is_others: bool,
) -> int:
    """Move an iterator, and give the batches that it has delivered the contents of those at its new place. Return by
    how many batches it has moved. ``epochs``: those that its sampler has probably had. ``counts``: other ones to try.
    ``before``: the batches of the pass before the present step, if the framework knows that."""
    mine = pass_of(iterator)
    assert mine is not None
    loader = mine.loader()
    held = list(mine.batches)
    here = mine.delivered
    length = mine.length or MISSING
    if loader.persistent_workers and note.length:  # its passes were counted as one
        note = note._replace(delivered=(note.delivered - 1) % (note.length + 1) + 1)
    start = max(0, note.delivered - here if before is None else before)
    holders = [each for each in gc.get_objects() if type(each) is GeneratorType and _holds(each, iterator)]
    if is_stream(iterator) or is_stateful(loader) or not note.states:  # a new pass may not begin at the beginning
        batches = deque(itertools.chain(held, itertools.islice(iterator, start)), maxlen=len(held))
    else:
        owners = [Scope(each.gi_frame).variables().get("self") for each in holders]
        if not _set_order(loader, owners, note._replace(indices=0) if is_others else note, epochs, counts):
            mover.differences.append("the data order differs: a data loader gives other samples at the same place")
        if note.length not in (0, length):
            mover.note_length(note.length, mine.length)
            start = min(int(start * mover.stretch), mine.length - 1)
        if 0 < note.delivered < len(note.states) and not loader.num_workers:
            first = note.states[1]
        else:
            first = b""
        mover.move(iterator, loader, PassPlace(start, False, note.states[0], first, b"", 0, 0, 0, {}, False))
        batches = deque()
        for number in range(start + 1, start + here + 1):
            if 0 <= note.delivered - number < len(note.states) - 1 and not is_others:  # the data set may draw
                rng.set_rng(rng.unpack(note.states[number - note.delivered - 1]))
            batches.extend(itertools.islice(iterator, 1))
        for each in holders[:1] if len(batches) < here else ():  # it has fetched ahead, and must notice the end
            next(each, None)
    if start < here:
        right = [copy.deepcopy(each) for each in list(batches)[-len(held) :]]
    else:
        right = list(batches)
    for old, new in zip(held if iterator._auto_collation or is_stream(iterator) else (), right, strict=False):
        overwrite(old, new)
    return start


def _holds(generator: Any, iterator: object) -> bool:
    is_waiting = generator.gi_frame is not None and not generator.gi_running
    return is_waiting and any(each is iterator for each in frames.variables(generator.gi_frame).values())


def _samplers(outer: object, depth: int = 4) -> Iterator[Any]:
    yield outer
    for name in ("batch_sampler", "sampler") if depth else ():
        if (inner := getattr(outer, "__dict__", {}).get(name)) is not None:
            yield from _samplers(inner, depth - 1)


def _set_order(
    loader: DataLoader, owners: Iterable[Any], note: IteratorNote, epochs: Sequence[int], counts: Sequence[int]
) -> bool:
    """Set the generators and the epoch of a loader's samplers. Return False if no epoch gives the noted indices."""
    held = (value for each in _samplers(loader) for value in getattr(each, "__dict__", {}).values())
    generators = {id(each): each for each in held if isinstance(each, torch.Generator)}.values()
    counting = [each for each in (*owners, *_samplers(loader)) if hasattr(type(each), "set_epoch")]
    present = next((each.epoch for each in counting if type(getattr(each, "epoch", None)) is int), 0)

    def begin(epoch: int) -> None:
        for each in counting:
            each.set_epoch(epoch)
        for generator, state in zip(generators, note.generators, strict=False):
            generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))

    def fits(epoch: int) -> bool:
        begin(epoch)
        rng.set_rng(rng.unpack(note.states[0]))
        indices = iter(loader._index_sampler)
        torch.empty((), dtype=torch.int64).random_(generator=loader.generator)  # as an iterator does, for its workers
        if 0 < note.delivered < len(note.states) and not loader.num_workers:
            rng.set_rng(rng.unpack(note.states[1]))
        asked = note.delivered + loader.num_workers * (loader.prefetch_factor or 0)
        last = deque(itertools.islice(indices, asked), maxlen=1)
        return any(zlib.crc32(repr(each).encode()) == note.indices for each in last)

    found: int | None = next(iter(epochs), present)
    if note.indices:
        with contextlib.suppress(TypeError):  # its indices have no length
            tried = dict.fromkeys([*epochs, present, *counts, *range(MAX_EPOCHS)]) if counting else [present]
            found = next(filter(fits, tried), None)
    begin(next(iter(epochs), present) if found is None else found)
    return found is not None

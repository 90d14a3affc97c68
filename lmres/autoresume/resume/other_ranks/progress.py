"""Preserve the program's position in its data and in its schedule when the world size changes.

A new world size changes the number of steps per epoch, and every total that the program computes from that number.
Before the object graph is written, its counters are converted to the values that a run with the new world size would
have after the same samples:

1. The epoch, which is a loader pass or a ``range``, continues at the first step that has unused samples.
2. An integer is taken for a batch counter, and moves with the epoch, if it exceeds its value in this process's first
   iteration by the number of batches done. Epoch numbers and values that are unchanged since the setup, such as a
   sampler's ``num_replicas``, can do so by chance, and stay as they are.
3. Step counters in the user's code are converted if the program has a total that scaled with the epoch length. With a
   fixed total they are unchanged, and so is the learning rate.
4. A trainer's ``global_step`` is unchanged, because it names the checkpoints. The trainer's ``max_steps`` is raised if
   the training would otherwise end early.

An integer has no unit, so totals and step counters are recognized by their names.
"""

import ast
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch.utils.data import DataLoader, DistributedSampler

from lmres.adapters.loaders.passes import LoaderPosition, get_loader_pass
from lmres.adapters.loaders.samplers import loader_length
from lmres.adapters.variables import compare
from lmres.adapters.variables.difference import VariableDifference
from lmres.adapters.variables.nodes import Graph, GraphNode, Kind, is_node
from lmres.adapters.variables.scopes import user_object_paths
from lmres.adapters.variables.walk import WalkResult
from lmres.autoresume.program.hyperparameters import EpochChange, is_step_scheduler
from lmres.autoresume.program.source import SourceLoop
from lmres.autoresume.snapshots.captured import SnapshotReader

_COUNTER_NAME = re.compile(r"(?i)^(?!.*best).*(step|iter|update|^it$)")
_TOTAL_NAME = re.compile(r"(?i)step|iter|update|^total$|total_batches|t_?(max|total)")
_EPOCH_NAME = re.compile(r"(?i)_*((cur|current|n|num)_)?epochs?(_(id|idx|index|num|count|done))?")
_MAX_FETCHED_AHEAD = 2
"""Maximum number of batches that a loop is assumed to prefetch beyond those of its current step."""


class CapturedLoop(NamedTuple):
    """A loop that was running when the snapshot was taken.

    Attributes:
        loop: The loop in the program's source.
        scope: The captured graph node of the function that runs the loop.
        iterator: The reference to the loop's iterator in ``scope``, or None for a ``while`` loop.
    """

    loop: SourceLoop
    scope: GraphNode
    iterator: Any


class _CapturedInt(NamedTuple):
    """An integer in the captured object graph.

    Attributes:
        node: The graph node that holds the integer.
        key: The integer's key in ``node.parts()``.
        name: The name of the variable, attribute or dict entry. Empty for the count of an ``enumerate``.
        value: The captured value, before any conversion.
        live: The corresponding value in this process.
        initial: The value after the captured process's setup, or None if a loop created it.
        is_user_code: Whether the node belongs to the user's code rather than to a library.
    """

    node: GraphNode
    key: object
    name: str
    value: int
    live: Any
    initial: Any
    is_user_code: bool

    def set(self, value: int) -> None:
        self.node.set_parts([self.key], value)

    def is_as_captured(self) -> bool:
        """Return whether the graph still has the unconverted value."""
        return bool(self.node.parts()[self.key] == self.value)


class _StepLoop(NamedTuple):
    """A running loop over a ``range`` of steps.

    Attributes:
        head: The captured loop.
        node: The graph node of the range's remainder.
        done: The number of completed iterations.
        length: The total number of iterations at the old world size.
        new_range: The full range at the new world size.
        ratio: The number of new iterations per old iteration.
    """

    head: CapturedLoop
    node: GraphNode
    done: int
    length: int
    new_range: range
    ratio: float


class ProgressRescaler:
    """Converts the positions and counters in a captured object graph to a new world size.

    Args:
        captured: The snapshot, whose graph is modified in place.
        loops: The running loops, outermost first. This is ``CrossRankRules.heads``, which is filled while seeking.
        ratio: The old world size divided by the new world size.
    """

    def __init__(self, captured: SnapshotReader, loops: Sequence[CapturedLoop], ratio: float) -> None:
        self.epoch_change: EpochChange | None = None
        """How the epoch length has changed. None if it is unchanged or unknown."""
        self.has_total = False
        """Whether the user's code holds a total that scaled with the epoch length."""
        self.global_batch: tuple[int, int] | None = None
        """The old and the new global batch size, if they can be derived from a ``DistributedSampler``."""
        self.remaining_steps: tuple[int, int] | None = None
        """Upper bounds on the remaining steps, at the old and at the new world size."""
        self.counters: list[VariableDifference] = []
        self._captured = captured
        self._loops = loops
        self._ratio = ratio

    def convert(self, matches: Mapping[int, int], live: WalkResult, new_baseline: Graph) -> None:
        """Convert the captured graph in place.

        Args:
            matches: Maps captured node indices to node indices in ``live``.
            live: This process's current object graph.
            new_baseline: This process's object graph at the end of the setup.
        """
        graph = self._captured.graph
        numbers = list(_captured_ints(self._captured, matches, live.graph))
        ranges = [_range_of(graph, matches, live.graph, head.iterator) for head in self._loops]
        step_loop = self._find_step_loop(ranges)

        loader_change, batches_per_step = self._move_pass(matches, live, step_loop)
        self.epoch_change = None
        if loader_change is not None and loader_change.ratio != 1:
            self.epoch_change = loader_change
        range_change = None
        if step_loop is not None:
            range_change = self._move_range(step_loop, batches_per_step)
            if self.epoch_change is None and range_change.ratio != 1:
                self.epoch_change = range_change

        if step_loop is not None and step_loop.head is self._loops[-1]:
            self._count_remaining_steps(range_change, ranges)
        elif self._loops and any(node.kind is Kind.PASS for node in _iterator_chain(graph, self._loops[-1].iterator)):
            self._count_remaining_steps(loader_change, ranges)

        change = self.epoch_change
        if change is None:
            return
        largest_total = self._keep_totals(numbers, change, has_scheduler=any(map(is_step_scheduler, live.objects)))
        # In a single loop without a scaled total, an apparent batch counter may be the step counter.
        if change.done and (len(self._loops) != 1 or self.has_total):
            self._shift_batch_counters(numbers, change)
        self._convert_counters(numbers, change, largest_total)
        self._extend_max_steps(numbers, change, new_baseline)

    def _find_step_loop(self, ranges: Sequence[tuple[GraphNode, range] | None]) -> _StepLoop | None:
        """Return the outermost loop over a range of steps. ``ranges`` has an entry for each running loop."""
        for head, saved_and_live in zip(self._loops, ranges, strict=True):
            if saved_and_live is not None:
                step_loop = self._as_step_loop(head, *saved_and_live)
                if step_loop is not None:
                    return step_loop
        return None

    def _as_step_loop(self, head: CapturedLoop, node: GraphNode, live_range: range) -> _StepLoop | None:
        """Interpret a loop over a range as a loop over steps.

        Args:
            head: The captured loop.
            node: The remainder of the captured range.
            live_range: The remainder of this rank's range after its first item.

        Returns:
            The step loop, or None for a loop over epochs and for a loop whose length the user has changed.
        """
        remaining = range(*node.data)
        value = remaining.start - remaining.step
        first = live_range.start - live_range.step
        counts_steps = head is self._loops[-1] or any(map(_COUNTER_NAME.search, head.loop.target_names))
        if not counts_steps or min(remaining.step, live_range.step) < 1 or min(value, first) < 0:
            return None

        origin = 1 if first == live_range.step == 1 else 0
        done = (value - origin) // remaining.step
        new_range = range(origin + first % live_range.step, live_range.stop, live_range.step)
        length = done + 1 + len(remaining)
        if length == len(new_range):
            return _StepLoop(head, node, done, length, new_range, 1)
        scales_with_ranks = is_scaled_length(len(new_range), length, self._ratio) or _is_near(
            len(new_range) / length, self._ratio
        )
        if not scales_with_ranks:
            return None
        return _StepLoop(head, node, done, length, new_range, self._ratio)

    def _move_pass(
        self, matches: Mapping[int, int], live: WalkResult, step_loop: _StepLoop | None
    ) -> tuple[EpochChange | None, int]:
        """Convert the position of the longest running loader pass.

        Returns:
            The change of that pass (None if no pass is running), and the number of batches per iteration of
            ``step_loop`` (0 unless that loop spans one epoch).
        """
        running = _running_passes(self._captured.graph, matches, live)
        longest = max(running, key=lambda candidate: candidate.position.length, default=None)
        if longest is None:
            return None, 0

        node, position, loader, fetched_ahead = longest
        length = loader_length(loader)
        ratio = self._batch_ratio(position, loader)
        batches_per_step = 0
        if step_loop is not None and step_loop.ratio != 1:
            batches_per_step = math.ceil(position.length / step_loop.length)
        if fetched_ahead > batches_per_step + _MAX_FETCHED_AHEAD:  # the program has skipped batches by itself
            fetched_ahead = 1

        fetches = position.delivered
        if position.is_over:
            fetches += 1
        done = max(0, fetches - fetched_ahead)
        if step_loop is None or done != step_loop.done * batches_per_step or step_loop.length > position.length:
            batches_per_step = 0
        if length == position.length:
            return EpochChange(length, length, done, done), batches_per_step

        new_done = min(math.floor(done * ratio + 1e-9), length - 1)
        if batches_per_step:
            new_done -= new_done % batches_per_step
        delivered = min(new_done + fetched_ahead, length)
        node.data = list(position._replace(delivered=delivered, is_over=False, length=length))
        return EpochChange(position.length, length, done, new_done), batches_per_step

    def _batch_ratio(self, position: LoaderPosition, loader: DataLoader) -> float:
        """Return the number of new batches per old batch, and set ``global_batch`` if the sampler reveals it.

        The ratio is derived from the batch sizes where possible, because loader lengths are rounded.
        """
        ratio = self._ratio
        if position.batch_size and loader.batch_size:
            ratio *= position.batch_size / loader.batch_size
        # If the length does not fit that ratio, the ranks do not split the same samples as before.
        if not is_scaled_length(loader_length(loader), position.length, ratio):
            return loader_length(loader) / position.length
        if type(loader.sampler) is DistributedSampler and loader.batch_size:
            global_batch = loader.batch_size * loader.sampler.num_replicas
            self.global_batch = round(global_batch * ratio), global_batch
        return ratio

    def _move_range(self, step_loop: _StepLoop, batches_per_step: int) -> EpochChange:
        """Convert the remaining range and the loop variable of a step loop, and return how the loop changed."""
        head, node, done, length, new_range, ratio = step_loop
        if self.epoch_change is None or ratio == 1:
            new_done = math.floor(done * ratio + 1e-9)
        elif batches_per_step:
            new_done = self.epoch_change.new_done // batches_per_step
        else:
            new_done = self.epoch_change.count(done)
        new_done = min(new_done, len(new_range) - 1)

        start, _, step = node.data
        if ratio != 1 or step != new_range.step:
            old_value = start - step
            new_value = new_range[new_done]
            node.data = [new_value + new_range.step, new_range.stop, new_range.step]
            names = [name for name in head.loop.target_names if head.scope.parts().get(name) == old_value]
            if names:
                head.scope.set_parts([names[-1]], new_value)
                if head is self._loops[0] and done != new_done:
                    self.counters.append(VariableDifference(names[-1], old_value, new_value))
        return EpochChange(length, len(new_range), done, new_done)

    def _count_remaining_steps(
        self, inner: EpochChange | None, ranges: Sequence[tuple[GraphNode, range] | None]
    ) -> None:
        """Set ``remaining_steps`` if the innermost loop is the only loop, or is nested in a range of epochs.

        Args:
            inner: How the innermost loop has changed, if known.
            ranges: The result of ``_range_of`` for each running loop.
        """
        if inner is None:
            return

        old_epochs = 1  # including the current one
        new_epochs = 1
        if len(ranges) == 2 and ranges[0] is not None:
            saved_node, live_range = ranges[0]
            saved_range = range(*saved_node.data)
            old_epochs += len(saved_range)
            new_epochs += len(range(saved_range.start, live_range.stop, saved_range.step))
        elif len(ranges) != 1:
            return

        old_remaining = round(old_epochs * inner.length) - inner.done
        new_remaining = round(new_epochs * inner.new_length) - inner.new_done
        self.remaining_steps = old_remaining, new_remaining

    def _keep_totals(self, numbers: Sequence[_CapturedInt], change: EpochChange, *, has_scheduler: bool) -> int:
        """Replace the captured totals that scale with the epoch by this process's values, also in inner functions.

        Returns:
            The largest old total that the loop depends on, or 0.
        """
        totals = {}
        for number in numbers:
            is_local = number.initial is None and number.node.kind is Kind.SCOPE
            if is_local:
                is_setting = number.name not in (number.node.data or ())
            else:
                is_setting = number.value == number.initial
            is_scaled = type(number.live) is int and number.value and _is_near(number.live / number.value, change.ratio)
            if is_setting and is_scaled and _TOTAL_NAME.search(number.name):
                number.set(number.live)
                if number.is_user_code and not (number.value == change.length and "epoch" in number.name.lower()):
                    totals[number.name] = number.value
        self.has_total = bool(totals)

        loop_nodes = (node for head in self._loops for node in ast.walk(head.loop.statement.node))
        used_names = {getattr(node, "id", None) or getattr(node, "attr", None) for node in loop_nodes}
        # A scheduler counts its own steps. Counters appear in file names and logs, so convert them only if necessary.
        return max((value for name, value in totals.items() if name in used_names or not has_scheduler), default=0)

    def _shift_batch_counters(self, numbers: Sequence[_CapturedInt], change: EpochChange) -> None:
        """Move the integers that count the batches of the current epoch to the new position."""
        batch_counters = [
            number for number in numbers if type(number.live) is int and number.value - number.live == change.done
        ]
        for number in filter(_CapturedInt.is_as_captured, batch_counters):
            if _EPOCH_NAME.fullmatch(number.name):
                continue
            is_setting = number.value == number.initial
            may_count_steps = number.initial is not None and (number.is_user_code or _COUNTER_NAME.search(number.name))
            if not (is_setting or may_count_steps) or self._loop_of(number) is not None:
                number.set(number.live + change.new_done)

    def _convert_counters(self, numbers: Sequence[_CapturedInt], change: EpochChange, largest_total: int) -> None:
        """Rescale the step counters in the user's code that do not exceed ``largest_total``."""
        for number in numbers:
            initial = number.live if number.initial is None else number.initial
            has_changed = number.value != initial
            if not (
                number.is_user_code
                and has_changed
                and 0 < number.value <= largest_total
                and _COUNTER_NAME.search(number.name)
            ):
                continue

            count = change.count(number.value)
            head = self._loop_of(number)
            enumerator = None
            if head is not None and head is self._loops[0]:
                chain = _iterator_chain(self._captured.graph, head.iterator)
                enumerator = next((node for node in chain if node.label == "builtins:enumerate"), None)
            if count != number.value and number.is_as_captured() and (head is None or enumerator is not None):
                number.set(count)
                self.counters.append(VariableDifference(number.name, number.value, count))
                if enumerator is not None:
                    enumerator.set_parts([1], count + 1)  # the ``start`` argument

    def _extend_max_steps(self, numbers: Sequence[_CapturedInt], change: EpochChange, new_baseline: Graph) -> None:
        """Raise a trainer's ``max_steps``, so that its unconverted ``global_step`` leaves room for all new steps."""
        pairs = compare.match_nodes(self._captured.baseline_graph, new_baseline)
        for number in numbers:
            if (
                number.name != "max_steps"
                or number.is_user_code
                or number.node.first not in pairs
                or type(number.initial) is not int
            ):
                continue
            global_step = number.node.parts().get("global_step")
            new_total = new_baseline[pairs[number.node.first]].parts().get(number.key)
            if type(global_step) is not int or type(new_total) is not int:
                continue
            if number.initial > 0 and _is_near(new_total / number.initial, change.ratio):
                old_remaining = number.value - global_step
                new_remaining = new_total - change.count(number.initial - old_remaining)
                number.set(max(new_total, global_step + new_remaining))

    def _loop_of(self, number: _CapturedInt) -> CapturedLoop | None:
        """Return the running loop whose loop variable is ``number``, or None."""
        return next(
            (head for head in self._loops if head.scope is number.node and number.name in head.loop.target_names), None
        )


class _RunningPass(NamedTuple):
    """A captured loader pass. ``fetched_ahead`` counts the batches that this process has already taken from it."""

    node: GraphNode
    position: LoaderPosition
    loader: DataLoader
    fetched_ahead: int


def _running_passes(graph: Graph, matches: Mapping[int, int], live: WalkResult) -> Iterator[_RunningPass]:
    """Yield the unfinished passes over loaders that have a length, both in the snapshot and in this process."""
    for index, node in enumerate(graph):
        if node.kind is not Kind.PASS:
            continue
        loader_index = node.parts()["loader"][0]
        if loader_index not in matches:
            continue
        position = LoaderPosition(*node.data)
        loader = live.objects[matches[loader_index]]

        fetched_ahead = 0
        if index in matches:
            live_pass = get_loader_pass(live.objects[matches[index]])
            if live_pass is not None and live_pass.loader() is loader and not live_pass.is_over:
                fetched_ahead = live_pass.delivered
        is_running = position.length and (fetched_ahead or not position.is_over)
        if is_running and isinstance(loader, DataLoader) and loader_length(loader):
            yield _RunningPass(node, position, loader, fetched_ahead)


def is_scaled_length(length: int, old_length: int, ratio: float) -> bool:
    return abs(length - old_length * ratio) < max(1, ratio)


def _is_near(ratio: float, other: float) -> bool:
    return math.isclose(ratio, other, rel_tol=min(0.05, abs(1 - other) / 2))


def _iterator_chain(graph: Graph, part: Any, depth: int = 8) -> Iterator[GraphNode]:
    """Yield the node of an iterator, then those of the iterators that it wraps, as ``enumerate`` or tqdm do."""
    if not is_node(part) or not depth:
        return
    node = graph[part[0]]
    yield node
    if node.items and node.kind is Kind.ITERATOR:
        yield from _iterator_chain(graph, node.items[0], depth - 1)  # its first argument
    elif node.items and node.kind is Kind.GENERATOR:
        yield from _iterator_chain(graph, node.items[-1], depth - 1)  # its innermost loop


def _range_of(graph: Graph, matches: Mapping[int, int], live: Graph, part: Any) -> tuple[GraphNode, range] | None:
    """Find the ``range`` behind a loop's iterator.

    Args:
        graph: The captured object graph.
        matches: Maps node indices in ``graph`` to node indices in ``live``.
        live: This process's current object graph.
        part: The reference to the iterator in ``graph``.

    Returns:
        The captured node of the range and the corresponding live range, or None if the loop is not over a range.
    """
    chain = list(_iterator_chain(graph, part))
    if len(chain) < 2 or chain[-1].label != "range":
        return None
    range_iterator = chain[-2]
    range_index = range_iterator.items[0][0]
    live_index = matches.get(range_index)
    if live_index is None:
        return None
    if sum(len(node.items) for node in chain if node.kind is Kind.GENERATOR) > 1:  # the generators add loops
        return None
    return chain[-1], range(*live[live_index].data)


def _captured_ints(captured: SnapshotReader, matches: Mapping[int, int], live: Graph) -> Iterator[_CapturedInt]:
    """Yield the captured integers that have a name, and the counts of ``enumerate`` objects."""
    graph = captured.graph
    baseline = captured.baseline_graph
    baseline_indices = compare.match_nodes(graph, baseline)
    user_nodes = user_object_paths(graph)
    for index, node in enumerate(graph):
        if index not in matches or (node.is_record and index not in user_nodes):
            continue
        if node.kind is Kind.SCOPE:
            baseline_index = baseline_indices.get(index)
        elif node.kind is Kind.OBJECT:
            baseline_index = node.first
        else:
            baseline_index = None
        live_parts = live[matches[index]].parts()
        baseline_parts = baseline[baseline_index].parts() if baseline_index is not None else {}

        for key, part in node.parts().items():
            if node.label == "builtins:enumerate":
                name = ""
            elif type(key) is tuple:
                name = key[0]
            else:
                name = key
            if type(name) is str and type(part) is int:
                yield _CapturedInt(
                    node, key, name, part, live_parts.get(key), baseline_parts.get(key), index in user_nodes
                )

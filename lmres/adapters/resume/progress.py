"""Keep the program's place in its data and in its schedule when the number of ranks changes.

An epoch then has another number of steps, and so has a total that the program computes from it. The captured counts are
converted, in the graph and before it is written, to those that a run on the new ranks has at the same samples:

1. The epoch, which is a loader's pass or a ``range``, continues at the first step with unused samples.
2. A number counts its batches, and moves with it, if it is as far ahead of this process's first round as the epoch is.
3. The program's own counters of steps are converted if it measures them against a total that has followed the epoch.
   With a fixed total they stay, and the learning rate with them.
4. A trainer's ``global_step`` names its checkpoints, and stays. Its total is raised if the training would end early.

A number does not show its unit. So totals and counters of steps are known by their names.
"""

import ast
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch.utils.data import DataLoader, DistributedSampler

from lmres.adapters.program.hyperparameters import EpochChange, is_step_scheduler
from lmres.adapters.program.loaders.passes import LoaderPosition, get_loader_pass, loader_length
from lmres.adapters.program.source import SourceLoop
from lmres.adapters.snapshots.captured import SnapshotReader
from lmres.adapters.variables import compare
from lmres.adapters.variables.nodes import Graph, GraphNode, Kind, is_node
from lmres.adapters.variables.scopes import user_object_paths
from lmres.adapters.variables.walk import WalkResult

_COUNTER_NAME = re.compile(r"(?i)^(?!.*best).*(step|iter|update|^it$)")
_TOTAL_NAME = re.compile(r"(?i)step|iter|update|^total$|total_batches|t_?(max|total)")
_MAX_FETCHED_AHEAD = 2
"""A loop may have taken so many batches beside those of its step."""


class CapturedLoop(NamedTuple):
    """A running loop. ``scope``: the node of its function. ``iterator``: its part there, None for a ``while``."""

    loop: SourceLoop
    scope: GraphNode
    iterator: Any


class _CapturedInt(NamedTuple):
    """A captured integer. ``mine``: what this process has in its place. ``first``: what the earlier set-up had there,
    None in what a loop has made."""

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
        return bool(self.node.parts()[self.key] == self.value)


class _StepLoop(NamedTuple):
    """A loop over a range: ``done`` of ``length`` rounds. It is ``whole`` now. ``ratio``: new rounds for an old one."""

    head: CapturedLoop
    node: GraphNode
    done: int
    length: int
    new_range: range
    ratio: float


class ProgressRescaler:
    """Converts one graph. ``heads``: see ``CrossRankRules``. ``ratio``: the old number of ranks for each new one."""

    def __init__(self, captured: SnapshotReader, loops: Sequence[CapturedLoop], ratio: float) -> None:
        self.epoch_change: EpochChange | None = None
        """None if the epoch has the same length, or is not known."""
        self.has_total = False
        """Whether the program holds a total that has followed the length of the epoch."""
        self.global_batch: tuple[int, int] | None = None
        """The global batch then and now, if a ``DistributedSampler`` shows it."""
        self.remaining_steps: tuple[int, int] | None = None
        """The most steps that the loops had left, and have now."""
        self.counters: list[compare.VariableDifference] = []
        self._captured = captured
        self._loops = loops
        self._ratio = ratio

    def convert(self, matches: Mapping[int, int], live: WalkResult, new_baseline: Graph) -> None:
        """``twins``: the node in ``present`` of each captured one. ``fresh``: this process's baseline."""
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
        if change.done and (len(self._loops) != 1 or self.has_total):  # else a batch's number may be that of the step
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
        """Return None for a loop over epochs, and for one whose length the user has changed. ``node``, ``mine``: what
        is left of the captured range, and of this rank's after its first item."""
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
        scales_with_ranks = _is_scaled_length(len(new_range), length, self._ratio) or _is_near(
            len(new_range) / length, self._ratio
        )
        if not scales_with_ranks:
            return None
        return _StepLoop(head, node, done, length, new_range, self._ratio)

    def _move_pass(
        self, matches: Mapping[int, int], live: WalkResult, step_loop: _StepLoop | None
    ) -> tuple[EpochChange | None, int]:
        """Move the longest running pass. Return how it changes, and the batches in one of the ``rounds`` if those run
        over one epoch, else 0."""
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
        if fetched_ahead > batches_per_step + _MAX_FETCHED_AHEAD:  # the program has left out batches by itself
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
        """Return the new batches for an old one. The lengths are rounded, so the batch sizes show it better."""
        ratio = self._ratio
        if position.batch_size and loader.batch_size:
            ratio *= position.batch_size / loader.batch_size
        if not _is_scaled_length(
            loader_length(loader), position.length, ratio
        ):  # the ranks do not divide the same samples
            return loader_length(loader) / position.length
        if type(loader.sampler) is DistributedSampler and loader.batch_size:
            global_batch = loader.batch_size * loader.sampler.num_replicas
            self.global_batch = round(global_batch * ratio), global_batch
        return ratio

    def _move_range(self, step_loop: _StepLoop, batches_per_step: int) -> EpochChange:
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
                    self.counters.append(compare.VariableDifference(names[-1], old_value, new_value))
        return EpochChange(length, len(new_range), done, new_done)

    def _count_remaining_steps(
        self, inner: EpochChange | None, ranges: Sequence[tuple[GraphNode, range] | None]
    ) -> None:
        """``inner``: how the innermost loop changes. It must be the only one, or stand in a range of epochs."""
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
        """Keep this process's lengths, also in inner functions. Return the largest old total that the loop needs."""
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
        # A scheduler counts by itself. Counters name files and lines of logs, so they change only if they must.
        return max((value for name, value in totals.items() if name in used_names or not has_scheduler), default=0)

    def _shift_batch_counters(self, numbers: Sequence[_CapturedInt], change: EpochChange) -> None:
        batch_counters = [
            number for number in numbers if type(number.live) is int and number.value - number.live == change.done
        ]
        for number in filter(_CapturedInt.is_as_captured, batch_counters):
            may_count_steps = number.initial is not None and (number.is_user_code or _COUNTER_NAME.search(number.name))
            if not may_count_steps or self._loop_of(number) is not None:
                number.set(number.live + change.new_done)

    def _convert_counters(self, numbers: Sequence[_CapturedInt], change: EpochChange, largest_total: int) -> None:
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
                self.counters.append(compare.VariableDifference(number.name, number.value, count))
                if enumerator is not None:
                    enumerator.set_parts([1], count + 1)  # the ``start`` argument

    def _extend_max_steps(self, numbers: Sequence[_CapturedInt], change: EpochChange, new_baseline: Graph) -> None:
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
        """Return the loop whose variable this is."""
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


def _is_scaled_length(length: int, old_length: int, ratio: float) -> bool:
    return abs(length - old_length * ratio) < max(1, ratio)


def _is_near(ratio: float, other: float) -> bool:
    return math.isclose(ratio, other, rel_tol=min(0.05, abs(1 - other) / 2))


def _iterator_chain(graph: Graph, part: Any, depth: int = 8) -> Iterator[GraphNode]:
    """Yield an iterator, and those from which it takes its items, as ``enumerate`` and a progress bar do."""
    if not is_node(part) or not depth:
        return
    node = graph[part[0]]
    yield node
    if node.items and node.kind is Kind.ITERATOR:
        yield from _iterator_chain(graph, node.items[0], depth - 1)  # its first argument
    elif node.items and node.kind is Kind.GENERATOR:
        yield from _iterator_chain(graph, node.items[-1], depth - 1)  # its innermost loop


def _range_of(graph: Graph, matches: Mapping[int, int], live: Graph, part: Any) -> tuple[GraphNode, range] | None:
    """Return the node of the range over which a loop runs, and the range in its place now."""
    chain = list(_iterator_chain(graph, part))
    if len(chain) < 2 or chain[-1].label != "range":
        return None
    range_iterator = chain[-2]
    range_index = range_iterator.items[0][0]
    live_index = matches.get(range_index)
    if live_index is None:
        return None
    if sum(len(node.items) for node in chain if node.kind is Kind.GENERATOR) > 1:  # it has loops of its own
        return None
    return chain[-1], range(*live[live_index].data)


def _captured_ints(captured: SnapshotReader, matches: Mapping[int, int], live: Graph) -> Iterator[_CapturedInt]:
    """Yield the integers that have a name, and the counts of ``enumerate``."""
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

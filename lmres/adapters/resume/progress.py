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

from lmres.adapters.program.loaders.passes import PassPlace, length_of, pass_of
from lmres.adapters.program.source import SourceLoop
from lmres.adapters.program.tuning import EpochChange, is_schedule
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.variables import compare
from lmres.adapters.variables.nodes import Graph, GraphNode, Kind, is_node
from lmres.adapters.variables.scopes import own_paths
from lmres.adapters.variables.walk import Walk

_COUNTER = re.compile(r"(?i)^(?!.*best).*(step|iter|update|^it$)")
_TOTAL = re.compile(r"(?i)step|iter|update|^total$|total_batches|t_?(max|total)")
_AHEAD = 2
"""A loop may have taken so many batches beside those of its step."""


class Head(NamedTuple):
    """A running loop. ``scope``: the node of its function. ``iterator``: its part there, None for a ``while``."""

    loop: SourceLoop
    scope: GraphNode
    iterator: Any


class _Number(NamedTuple):
    """A captured integer. ``mine``: what this process has in its place. ``first``: what the earlier set-up had there,
    None in what a loop has made."""

    node: GraphNode
    place: object
    name: str
    value: int
    mine: Any
    first: Any
    is_own: bool

    def set(self, value: int) -> None:
        self.node.set_parts([self.place], value)

    def is_as_captured(self) -> bool:
        return bool(self.node.parts()[self.place] == self.value)


class _Rounds(NamedTuple):
    """A loop over a range: ``done`` of ``length`` rounds. It is ``whole`` now. ``ratio``: new rounds for an old one."""

    head: Head
    node: GraphNode
    done: int
    length: int
    whole: range
    ratio: float


class Progress:
    """Converts one graph. ``heads``: see ``OtherRank``. ``ratio``: the old number of ranks for each new one."""

    def __init__(self, captured: Captured, heads: Sequence[Head], ratio: float) -> None:
        self.stretch: EpochChange | None = None
        """None if the epoch has the same length, or is not known."""
        self.has_total = False
        """Whether the program holds a total that has followed the length of the epoch."""
        self.batch: tuple[int, int] | None = None
        """The global batch then and now, if a ``DistributedSampler`` shows it."""
        self.left: tuple[int, int] | None = None
        """The most steps that the loops had left, and have now."""
        self.counters: list[compare.VariableDifference] = []
        self._captured = captured
        self._heads = heads
        self._ratio = ratio

    def convert(self, twins: Mapping[int, int], present: Walk, fresh: Graph) -> None:
        """``twins``: the node in ``present`` of each captured one. ``fresh``: this process's baseline."""
        graph = self._captured.graph
        numbers = list(_numbers(self._captured, twins, present.graph))
        ranges = [_range_of(graph, twins, present.graph, head.iterator) for head in self._heads]
        found = (self._rounds(head, *each) for head, each in zip(self._heads, ranges, strict=True) if each is not None)
        rounds = next(filter(None, found), None)
        epoch, unit = self._move_pass(twins, present, rounds)
        self.stretch = epoch if epoch is not None and epoch.ratio != 1 else None
        inner = self._move_range(rounds, unit) if rounds is not None else None
        if rounds is None or rounds.head is not self._heads[-1]:
            chain = _wrapped(graph, self._heads[-1].iterator) if self._heads else ()
            self._count_left(epoch if any(node.kind is Kind.PASS for node in chain) else None, ranges)
        else:
            self._count_left(inner, ranges)
        self.stretch = stretch = self.stretch or (inner if inner is not None and inner.ratio != 1 else None)
        if stretch is None:
            return
        longest = self._keep_totals(numbers, stretch, has_scheduler=any(map(is_schedule, present.objects)))
        if stretch.done and (len(self._heads) != 1 or self.has_total):  # else a batch's number may be that of the step
            self._move_with_epoch(numbers, stretch)
        self._convert_counters(numbers, stretch, longest)
        self._extend_trainers(numbers, stretch, fresh)

    def _rounds(self, head: Head, node: GraphNode, mine: range) -> _Rounds | None:
        """Return None for a loop over epochs, and for one whose length the user has changed. ``node``, ``mine``: what
        is left of the captured range, and of this rank's after its first item."""
        rest = range(*node.data)
        value = rest.start - rest.step
        first = mine.start - mine.step
        is_of_steps = head is self._heads[-1] or any(map(_COUNTER.search, head.loop.names))
        if not is_of_steps or min(rest.step, mine.step) < 1 or min(value, first) < 0:
            return None
        origin = 1 if first == mine.step == 1 else 0
        done = (value - origin) // rest.step
        whole = range(origin + first % mine.step, mine.stop, mine.step)
        length = done + 1 + len(rest)
        if length == len(whole):
            return _Rounds(head, node, done, length, whole, 1)
        has_followed = _is_rounded(len(whole), length, self._ratio) or _is_near(len(whole) / length, self._ratio)
        if not has_followed:
            return None
        return _Rounds(head, node, done, length, whole, self._ratio)

    def _move_pass(
        self, twins: Mapping[int, int], present: Walk, rounds: _Rounds | None
    ) -> tuple[EpochChange | None, int]:
        """Move the longest running pass. Return how it changes, and the batches in one of the ``rounds`` if those run
        over one epoch, else 0."""
        running = []
        for index, node in enumerate(self._captured.graph):
            if node.kind is Kind.PASS and (twin := twins.get(node.parts()["loader"][0])) is not None:
                place = PassPlace(*node.data)
                loader = present.objects[twin]
                mine = pass_of(present.objects[twins[index]]) if index in twins else None
                if mine is not None and mine.loader() is loader and not mine.is_over:
                    ahead = mine.delivered
                else:
                    ahead = 0
                is_running = place.length and (ahead or not place.is_over)
                if is_running and isinstance(loader, DataLoader) and length_of(loader):
                    running.append((node, place, loader, ahead))
        if not running:
            return None, 0
        node, place, loader, ahead = max(running, key=lambda each: each[1].length)
        length = length_of(loader)
        share = self._share(place, loader)
        if rounds is not None and rounds.ratio != 1:
            unit = math.ceil(place.length / rounds.length)
        else:
            unit = 0
        ahead = ahead if ahead <= unit + _AHEAD else 1  # the program has left out batches by itself
        done = max(0, place.delivered + (1 if place.is_over else 0) - ahead)
        unit = unit if rounds is not None and done == rounds.done * unit and rounds.length <= place.length else 0
        new_done = min(math.floor(done * share + 1e-9), length - 1)
        new_done -= new_done % (unit or 1)
        if length != place.length:
            node.data = list(place._replace(delivered=min(new_done + ahead, length), is_over=False, length=length))
        return EpochChange(place.length, length, done, new_done if length != place.length else done), unit

    def _share(self, place: PassPlace, loader: DataLoader) -> float:
        """Return the new batches for an old one. The lengths are rounded, so the batch sizes show it better."""
        share = self._ratio * (place.batch_size / loader.batch_size if place.batch_size and loader.batch_size else 1)
        if not _is_rounded(length_of(loader), place.length, share):  # the ranks do not divide the same samples
            return length_of(loader) / place.length
        if type(loader.sampler) is DistributedSampler and loader.batch_size:
            batch = loader.batch_size * loader.sampler.num_replicas
            self.batch = round(batch * share), batch
        return share

    def _move_range(self, rounds: _Rounds, unit: int) -> EpochChange:
        head, node, done, length, whole, ratio = rounds
        if self.stretch is None or ratio == 1:
            new_done = math.floor(done * ratio + 1e-9)
        else:
            new_done = self.stretch.new_done // unit if unit else self.stretch.count(done)
        new_done = min(new_done, len(whole) - 1)
        (start, _, step) = node.data
        if ratio != 1 or step != whole.step:
            node.data = [whole[new_done] + whole.step, whole.stop, whole.step]
            for name in [name for name in head.loop.names if head.scope.parts().get(name) == start - step][-1:]:
                head.scope.set_parts([name], whole[new_done])
                if head is self._heads[0] and done != new_done:
                    self.counters.append(compare.VariableDifference(name, start - step, whole[new_done]))
        return EpochChange(length, len(whole), done, new_done)

    def _count_left(self, inner: EpochChange | None, ranges: Sequence[tuple[GraphNode, range] | None]) -> None:
        """``inner``: how the innermost loop changes. It must be the only one, or stand in a range of epochs."""
        outer = ranges[0] if len(ranges) == 2 else None
        if inner is not None and (len(ranges) == 1 or outer is not None):
            then = range(*outer[0].data) if outer is not None else range(0)
            if outer is not None:
                now = range(then.start, outer[1].stop, then.step)
            else:
                now = then
            left_then = round((len(then) + 1) * inner.length) - inner.done
            self.left = left_then, round((len(now) + 1) * inner.new_length) - inner.new_done

    def _keep_totals(self, numbers: Sequence[_Number], stretch: EpochChange, *, has_scheduler: bool) -> int:
        """Keep this process's lengths, also in inner functions. Return the largest old total that the loop needs."""
        totals = {}
        for each in numbers:
            is_of_function = each.first is None and each.node.kind is Kind.SCOPE
            if is_of_function:
                is_setting = each.name not in (each.node.data or ())
            else:
                is_setting = each.value == each.first
            has_followed = type(each.mine) is int and each.value and _is_near(each.mine / each.value, stretch.ratio)
            if is_setting and has_followed and _TOTAL.search(each.name):
                each.set(each.mine)
                if each.is_own and not (each.value == stretch.length and "epoch" in each.name.lower()):
                    totals[each.name] = each.value
        self.has_total = bool(totals)
        named = (each for head in self._heads for each in ast.walk(head.loop.statement.node))
        read = {getattr(each, "id", None) or getattr(each, "attr", None) for each in named}
        # A scheduler counts by itself. Counters name files and lines of logs, so they change only if they must.
        return max((value for name, value in totals.items() if name in read or not has_scheduler), default=0)

    def _move_with_epoch(self, numbers: Sequence[_Number], stretch: EpochChange) -> None:
        moving = [each for each in numbers if type(each.mine) is int and each.value - each.mine == stretch.done]
        for each in filter(_Number.is_as_captured, moving):
            may_count_steps = each.first is not None and (each.is_own or _COUNTER.search(each.name))
            if not may_count_steps or self._head_of(each) is not None:
                each.set(each.mine + stretch.new_done)

    def _convert_counters(self, numbers: Sequence[_Number], stretch: EpochChange, longest: int) -> None:
        for each in numbers:
            has_changed = each.value != (each.mine if each.first is None else each.first)
            if not (each.is_own and has_changed and 0 < each.value <= longest and _COUNTER.search(each.name)):
                continue
            count = stretch.count(each.value)
            head = self._head_of(each)
            chain = _wrapped(self._captured.graph, head.iterator) if head and head is self._heads[0] else ()
            counting = [node for node in chain if node.label == "builtins:enumerate"][:1]
            if count != each.value and each.is_as_captured() and (head is None or counting):
                each.set(count)
                self.counters.append(compare.VariableDifference(each.name, each.value, count))
                for node in counting:
                    node.set_parts([1], count + 1)

    def _extend_trainers(self, numbers: Sequence[_Number], stretch: EpochChange, fresh: Graph) -> None:
        pairs = compare.pairs(self._captured.first, fresh)
        for each in numbers:
            if each.name == "max_steps" and not each.is_own and each.node.first in pairs and type(each.first) is int:
                made = each.node.parts().get("global_step")
                now = fresh[pairs[each.node.first]].parts().get(each.place)
                if type(made) is type(now) is int and each.first > 0 and _is_near(now / each.first, stretch.ratio):
                    left = now - stretch.count(each.first - (each.value - made))
                    each.set(max(now, made + left))

    def _head_of(self, number: _Number) -> Head | None:
        """Return the loop whose variable this is."""
        return next(
            (each for each in self._heads if each.scope is number.node and number.name in each.loop.names), None
        )


def _is_rounded(length: int, old_length: int, ratio: float) -> bool:
    return abs(length - old_length * ratio) < max(1, ratio)


def _is_near(ratio: float, other: float) -> bool:
    return math.isclose(ratio, other, rel_tol=min(0.05, abs(1 - other) / 2))


def _wrapped(graph: Graph, part: Any, depth: int = 8) -> Iterator[GraphNode]:
    """Yield an iterator, and those from which it takes its items, as ``enumerate`` and a progress bar do."""
    if is_node(part) and depth:
        yield (node := graph[part[0]])
        if node.kind in (Kind.ITERATOR, Kind.GENERATOR) and node.items:
            yield from _wrapped(graph, node.items[0 if node.kind is Kind.ITERATOR else -1], depth - 1)


def _range_of(graph: Graph, twins: Mapping[int, int], now: Graph, part: Any) -> tuple[GraphNode, range] | None:
    """Return the node of the range over which a loop runs, and the range in its place now."""
    chain = list(_wrapped(graph, part))
    if len(chain) < 2 or chain[-1].label != "range" or (twin := twins.get(chain[-2].items[0][0])) is None:
        return None
    if sum(len(node.items) for node in chain if node.kind is Kind.GENERATOR) > 1:  # it has loops of its own
        return None
    return chain[-1], range(*now[twin].data)


def _numbers(captured: Captured, twins: Mapping[int, int], now: Graph) -> Iterator[_Number]:
    """Yield the integers that have a name, and the counts of ``enumerate``."""
    graph = captured.graph
    first = captured.first
    scopes = compare.pairs(graph, first)
    own = own_paths(graph)
    for index, node in enumerate(graph):
        if index not in twins or (node.is_record and index not in own):
            continue
        if node.kind is Kind.SCOPE:
            was = scopes.get(index)
        elif node.kind is Kind.OBJECT:
            was = node.first
        else:
            was = None
        mine = now[twins[index]].parts()
        before = first[was].parts() if was is not None else {}
        for place, part in node.parts().items():
            if node.label == "builtins:enumerate":
                name = ""
            elif type(place) is tuple:
                name = place[0]
            else:
                name = place
            if type(name) is str and type(part) is int:
                yield _Number(node, place, name, part, mine.get(place), before.get(place), index in own)

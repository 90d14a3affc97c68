"""Helpers that transfer objects between two setups as a restart does: capture, store, restore and compare."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from lmres.adapters.variables import compare, nodes
from lmres.adapters.variables.baseline import Baseline
from lmres.adapters.variables.difference import VariableDifference
from lmres.adapters.variables.nodes import Graph
from lmres.adapters.variables.scopes import Scope
from lmres.adapters.variables.walk import sampled_objects, walk
from lmres.adapters.variables.write import GraphWriter, WriteRules
from lmres.adapters.variables.write_tensors import TensorWriter


class Program:
    """A main module whose setup has assigned one variable, ``held``."""

    def __init__(self, held: Any) -> None:
        self.names = {"held": held}
        self.roots = {"__main__": Scope(None, self.names)}
        self.baseline = Baseline()
        self.set_up = walk(self.roots, self.baseline)
        self.baseline.full_checks.watch(sampled_objects(self.set_up))

    @property
    def held(self) -> Any:
        return self.names["held"]

    def capture(self) -> Capture:
        """Return a state that shares no memory with the program."""
        with self.baseline.full_checks.for_snapshot():
            found = walk(self.roots, self.baseline)
        graph, first = (nodes.decode(nodes.encode(each), Graph) for each in (found.graph, self.baseline.graph))
        return Capture(graph, first, {name: each.detach().clone() for name, each in found.tensors.items()})

    def writer(self, capture: Capture, **rules: Any) -> GraphWriter:
        graph, first, tensors = capture
        return GraphWriter(graph, TensorWriter(tensors), WriteRules(**rules), first, self.set_up)

    def restore(self, capture: Capture, **rules: Any) -> list[VariableDifference]:
        """Write a state. Return what is not as it was captured."""
        graph, first, _ = capture
        writer = self.writer(capture, **rules)
        writer.write(self.roots)
        print(*writer.problems)  # shown if a test fails
        for value in writer.stored_objects():
            self.baseline.mark_changed(value)
        now = walk(self.roots, self.baseline, may_pack=writer.may_pack).graph
        return list(compare.differences(graph, first, now, lost=writer.lost))


class Capture(NamedTuple):
    graph: Graph
    first: Graph
    tensors: dict[str, Any]


class Carried(NamedTuple):
    then: Any
    now: Any
    differences: list[VariableDifference]


def carry(set_up: Callable[[], Any], loop: Callable[[Any], object], new_set_up: Any = None, **rules: Any) -> Carried:
    """Let the loop change the objects of one setup, and restore the result into those of a second setup."""
    earlier = Program(set_up())
    loop(earlier.held)
    capture, later = earlier.capture(), Program((new_set_up or set_up)())
    differences = later.restore(capture, **rules)
    return Carried(earlier.held, later.held, differences)


def carry_new(make: Callable[[], Any]) -> Carried:
    """Carry something that only the loop has made."""
    then, now, differences = carry(dict, lambda held: held.update(new=make()))
    return Carried(then["new"], now.get("new"), differences)

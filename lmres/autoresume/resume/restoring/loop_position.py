"""Keep the loops at their captured positions in a restore without seeking, and check that they are.

Otherwise the program would train its steps a second time on the restored weights, and run past the end of its schedule.
"""

from collections.abc import Iterable
from types import FrameType

from lmres.adapters.loaders.passes import LoaderPosition
from lmres.adapters.runtime.call_stack import module_of, program_stack
from lmres.adapters.schema.position import LoopSite
from lmres.adapters.variables.bytecode import control_flow
from lmres.adapters.variables.nodes import Graph, Kind, Part, is_node, same_value
from lmres.adapters.variables.scopes import Scope, scope_of
from lmres.autoresume.program.source import function_for_frame


def runs_loop_functions(frame: FrameType, running: Iterable[LoopSite]) -> bool:
    """Return whether each function with a captured loop is running, so that its variables could be restored."""
    functions = {(module_of(caller), caller.f_code.co_name) for caller in program_stack(frame)}
    return all((site.loop.module, site.loop.function) in functions for site in running)


def flags_of_iteration(frame: FrameType) -> list[tuple[Scope, str, bool]]:
    """Return the flags that the running iteration has computed before its forward pass, such as whether it steps.

    A snapshot from the loop head has the values of the previous iteration, which would repeat that iteration's step.
    """
    flags = []
    for caller in program_stack(frame):
        if loops := function_for_frame(caller).active_loops(caller):
            _, unread = control_flow(caller.f_code).assigned_and_dead(max(0, loops[-1].head_offset))
            scope = scope_of(caller)
            variables = scope.variables()
            flags += [(scope, name, variables[name]) for name in unread if type(variables.get(name)) is bool]
    return flags


def has_same_iterators(captured: Graph, live: Graph) -> bool:
    """Return whether the iterator of each captured ``for`` loop is where it was."""
    live_roots = live[0].parts()
    for name, part in captured[0].parts().items():
        scope = captured[part[0]] if is_node(part) else None
        if scope is None or scope.kind is not Kind.SCOPE or not scope.items:
            continue
        iterators = live[live_roots[name][0]].items if name in live_roots else ()
        pairs = zip(scope.items, iterators, strict=False)
        if len(iterators) < len(scope.items) or not all(_is_same(captured, old, live, new) for old, new in pairs):
            return False
    return True


def _is_same(captured: Graph, old: Part, live: Graph, new: Part) -> bool:
    if not (is_node(old) and is_node(new)):
        return same_value(old, new)
    old_node = captured[old[0]]
    new_node = live[new[0]]
    if old_node.kind is not new_node.kind or old_node.kind is Kind.HIDDEN:
        return False
    if old_node.kind is Kind.PASS:
        return LoaderPosition(*old_node.data).delivered == LoaderPosition(*new_node.data).delivered
    if old_node.label == "range":  # its end may be a new setting
        return bool(old_node.data[0] == new_node.data[0])
    if old_node.kind is Kind.GENERATOR and old_node.data != new_node.data:
        return False
    if old_node.kind not in (Kind.ITERATOR, Kind.GENERATOR):
        return True
    old_parts, new_parts = (
        [*(node.values if node.kind is Kind.ITERATOR else ()), *node.items] for node in (old_node, new_node)
    )
    pairs = zip(old_parts, new_parts, strict=False)
    return len(old_parts) == len(new_parts) and all(_is_same(captured, a, live, b) for a, b in pairs)

"""Check that a restore has rebuilt a stream's iterators and generators as they were captured.

A restore omits what it cannot create, and an ``itertools.cycle`` that lacks a source would then skip its items, end
early or spin forever. A stream that fails this check is reread instead. A generator's plain variables are not
compared, because they can always be written, and may be settings that the user has changed.
"""

from lmres.adapters.variables.nodes import Graph, GraphNode, Kind, Part, is_node, is_packed, length_of, same_value

_ITERATOR_KINDS = (Kind.ITERATOR, Kind.GENERATOR)
_HOLDER_KINDS = (*_ITERATOR_KINDS, Kind.TUPLE, Kind.OBJECT)


def find_unrestored(saved: Graph, saved_part: Part, live: Graph, live_part: Part) -> str:
    """Describe the first part of a stream that differs from the captured one. Return an empty string if none does.

    Args:
        saved: The captured graph.
        saved_part: The reference to the stream's iterator in ``saved``.
        live: The graph after the restore.
        live_part: The reference to the stream's iterator in ``live``.
    """
    counterparts: dict[int, Part] = {}
    pending = [(saved_part, live_part)]
    while pending:
        part, counterpart = pending.pop()
        if not is_node(part):
            continue
        node = saved[part[0]]
        if part[0] in counterparts:
            if node.kind in _ITERATOR_KINDS and counterparts[part[0]] != counterpart:
                return f"{_name(node)} was restored as two separate objects"
            continue
        counterparts[part[0]] = counterpart

        live_node = live[counterpart[0]] if is_node(counterpart) else None
        is_iterator = node.kind in _ITERATOR_KINDS
        if node.kind is Kind.HIDDEN or (is_iterator and not _is_same_position(node, live_node)):
            return f"the position of {_name(node)} was not restored"
        is_left_out = node.kind is Kind.LONG and node.first is None  # such as the permutation of a huge dataset
        if is_left_out and (live_node is None or live_node.data != node.data):
            return f"a long {_name(node)} was not restored"
        if is_packed(saved, node):
            if live_node is None or length_of(live, live_node) != length_of(saved, node):
                return f"a long {_name(node)} was not restored"
        elif node.kind in _HOLDER_KINDS and not node.is_plain:
            live_parts = {} if live_node is None else live_node.parts()
            pending += [(child, live_parts.get(key)) for key, child in node.parts().items()]
            if node.kind is Kind.TUPLE and live_node is None and node.label.startswith("method"):
                return "a bound method was not restored"
    return ""


def _is_same_position(node: GraphNode, live: GraphNode | None) -> bool:
    if live is None or (node.kind, node.label, len(node.items)) != (live.kind, live.label, len(live.items)):
        return False
    if node.kind is Kind.GENERATOR:
        return same_value(node.data, live.data)
    pairs = zip((*node.values, *node.items), (*live.values, *live.items), strict=True)
    return all(is_node(part) or type(part) is str or same_value(part, live_part) for part, live_part in pairs)


def _name(node: GraphNode) -> str:
    return node.label.rpartition(":")[2] or "a finished generator"

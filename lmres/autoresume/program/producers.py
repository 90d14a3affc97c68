"""Leave the state of a queue's producer thread alone once the queue has been reread.

A producer runs ahead of the loop by a varying number of items. Its captured counters and generators therefore do not
fit the items that the new producer has queued, and the thread would change them again during the restore. Whatever has
changed while the training thread was only taking items belongs to a producer.
"""

from lmres.adapters.variables.compare import match_nodes
from lmres.adapters.variables.nodes import IMMUTABLE, Graph, GraphNode, Kind, Part, is_node, same_value
from lmres.adapters.variables.walk import WalkResult

_MAX_DEPTH = 4
_COMPARED_BY_DATA = (Kind.VALUE, Kind.STATE, Kind.PICKLED, Kind.GENERATOR)


def detach_producer_state(captured: Graph, before: WalkResult, after: WalkResult) -> int:
    """Point each captured attribute that differs between two walks to a new node, and return that node's index.

    The restore must skip the node, so that these attributes keep their live values.
    """
    placeholder = len(captured)
    earlier = match_nodes(captured, before.graph)
    later = match_nodes(captured, after.graph)
    captured.append(GraphNode(Kind.INERT, ""))
    for index in earlier.keys() & later.keys() - {0}:
        node = captured[index]
        if node.kind not in (Kind.OBJECT, Kind.SCOPE) or not node.names:
            continue
        old_parts = before.graph[earlier[index]].parts()
        new_parts = after.graph[later[index]].parts()
        changed = [name for name in node.names if _differs(before, old_parts.get(name), after, new_parts.get(name))]
        node.set_parts(changed, [placeholder])
    return placeholder


def _differs(before: WalkResult, old: Part, after: WalkResult, new: Part, depth: int = _MAX_DEPTH) -> bool:
    """Compare one location in two walks. The attributes of an ordinary object are locations of their own."""
    if not (is_node(old) and is_node(new)):
        return not same_value(old, new)
    old_node = before.graph[old[0]]
    new_node = after.graph[new[0]]
    is_replaced = before.objects[old[0]] is not after.objects[new[0]]
    if is_replaced and depth == _MAX_DEPTH and old_node.kind not in IMMUTABLE:
        return True
    if old_node.kind in _COMPARED_BY_DATA and not same_value(old_node.data, new_node.data):
        return True
    if not depth or old_node.kind is Kind.PASS or (old_node.kind is Kind.OBJECT and old_node.names):
        return False

    old_parts = old_node.parts()
    new_parts = new_node.parts()
    if old_parts.keys() != new_parts.keys():
        return True
    return any(_differs(before, part, after, new_parts[key], depth - 1) for key, part in old_parts.items())

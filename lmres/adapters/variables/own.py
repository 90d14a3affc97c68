"""Find the part of a graph that is the program's own, and no library's."""

from __future__ import annotations

from lmres.adapters.variables.nodes import Graph, Kind, is_node, path_of
from lmres.adapters.variables.scopes import OF_ANYONE, is_own_module


def own_paths(graph: Graph) -> dict[int, str]:
    """Return the shortest path to each of the program's scopes, and to the objects that they hold by name: those of the
    program's own classes, and plain containers."""
    roots = graph[0].parts().items()
    paths = {part[0]: name for name, part in roots if is_node(part) and is_own_module(name.partition(":")[0])}
    waiting = list(paths)
    for index in waiting:  # the list grows
        for place, part in graph[index].parts().items():
            if type(place) is not int and is_node(part) and part[0] not in paths:
                node = graph[part[0]]
                module = node.label.partition(":")[0]
                if node.kind is Kind.OBJECT and (module in OF_ANYONE or is_own_module(module)):
                    paths[part[0]] = path_of(paths[index], graph[index], place)
                    waiting.append(part[0])
    return paths

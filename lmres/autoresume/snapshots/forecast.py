"""Say at each snapshot what a resume from it could not restore, so that the user learns of it before a failure.

What differs only in the next process, such as a seed from the clock, cannot be foreseen. A rehearsal shows that.
"""

import itertools
from collections.abc import Collection, Iterator

from lmres.autoresume.program.loaders.mover import READ_BY_OTHER_THREAD
from lmres.autoresume.program.loaders.passes import get_loader_pass
from lmres.autoresume.program.loaders.sources import SourceTracker
from lmres.autoresume.variables import opaque
from lmres.autoresume.variables.nodes import SYNTHETIC_PREFIX, Graph, GraphNode, Kind, reachable_nodes
from lmres.autoresume.variables.walk import WalkResult

MAX_NAMES = 3
_OPAQUE = "{} changes during training, but lmres cannot read its internal state"
_REREAD = "{} cannot seek and uses the global random generators, so its data may differ; give it its own generator"
_ARCHIVE = "{} would lose its members, because its compression cannot be read back before it is closed"


class Forecast:
    """Finds the objects of a snapshot that lower the level of a resume.

    Attributes:
        reason: Names a few of them, for the last snapshot. Empty if there are none.
    """

    def __init__(self, sources: SourceTracker) -> None:
        self.reason = ""
        self._sources = sources
        self._problems: set[tuple[str, str]] = set()

    def update(self, walked: WalkResult, baseline: Graph, counted_nodes: Collection[int]) -> None:
        """Inspect a snapshot's graph. ``counted_nodes`` are the data sources whose position the snapshot has."""
        graph = walked.graph
        sources = [*counted_nodes, *self._sources.new_nodes(walked)]
        reread = [
            index for index in sources if opaque.is_queue(graph[index]) or opaque.has_opaque_source(graph, [index])
        ]
        upstream = {inner for index in reread for inner, _ in opaque.iter_upstream(graph, [index])}
        problems = {
            id(node): (node.label, problem)
            for index, node in enumerate(graph)
            if node.kind >= Kind.PASS
            and index not in upstream
            and (problem := _problem_of(graph, node, walked.objects[index], baseline, has_reread_source=bool(reread)))
        }
        for index in counted_nodes:
            if self._sources.uses_global_rng(walked.objects[index]) and opaque.may_have_opaque_source(graph, [index]):
                problems[id(graph[index])] = graph[index].label, _REREAD

        if set(problems.values()) != self._problems:  # to find their names takes another pass over the graph
            self._problems = set(problems.values())
            self.reason = "; ".join(dict.fromkeys(itertools.islice(_describe(graph, problems), MAX_NAMES)))


def _problem_of(graph: Graph, node: GraphNode, obj: object, baseline: Graph, *, has_reread_source: bool) -> str:
    """Return why an object cannot be restored, with ``{}`` for its name. Return an empty string if it can."""
    if node.kind is Kind.HIDDEN:
        return _OPAQUE
    if node.kind in (Kind.UNKNOWN, Kind.LONG):
        return _OPAQUE if node.first is not None and node.data != baseline[node.first].data else ""
    if node.kind is Kind.INERT:
        return _ARCHIVE if node.data and _holds_back_blocks(obj) else ""

    loader_pass = get_loader_pass(obj)
    if loader_pass is None or loader_pass.is_over:
        return ""
    if loader_pass.is_in_thread and not has_reread_source:
        return str(READ_BY_OTHER_THREAD)
    parts = node.parts()
    if not loader_pass.rng_use.is_found or "stream" not in parts or parts.get("state") is not None:
        return ""
    return _REREAD if opaque.may_have_opaque_source(graph, parts["stream"]) else ""


def _holds_back_blocks(archive: object) -> bool:
    """Return whether an archive uses bzip2 or xz, whose last block cannot be read before the file is closed."""
    file = vars(archive).get("fileobj")
    return getattr(file, "comptype", "") in ("bz2", "xz") or type(file).__module__ in ("bz2", "lzma")


def _describe(graph: Graph, problems: dict[int, tuple[str, str]]) -> Iterator[str]:
    for path, node in reachable_nodes(graph, [0]):
        if id(node) in problems:
            label, problem = problems[id(node)]
            _, _, class_name = label.rpartition(":")
            if not path.startswith(SYNTHETIC_PREFIX):
                yield problem.format(f"{path} (a {class_name or 'generator'})")
            elif node.kind is Kind.PASS:  # only a thread or a library holds it
                yield problem.format("a data loader")

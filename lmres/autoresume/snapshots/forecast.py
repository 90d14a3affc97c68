"""Say at each snapshot what a resume from it could not restore, so that the user learns of it before a failure.

What differs only in the next process, such as a seed from the clock, cannot be foreseen. A rehearsal shows that.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence

from lmres.adapters.loaders.mover import READ_BY_OTHER_THREAD
from lmres.adapters.loaders.passes import get_loader_pass
from lmres.adapters.variables import opaque
from lmres.adapters.variables.nodes import SYNTHETIC_PREFIX, Graph, GraphNode, Kind, is_variable, reachable_nodes
from lmres.adapters.variables.views import HOOK_HANDLE
from lmres.adapters.variables.walk import WalkResult
from lmres.autoresume.program.sources import SourceTracker
from lmres.link.losses import VariableLoss, is_ignored

MAX_NAMES = 3
_UNSTORED_KINDS = (Kind.UNKNOWN, Kind.LONG)
_OPAQUE = "{} changes during training, but lmres cannot read its internal state"
_CREATED = "{} is created during training, but lmres cannot store it"
_REREAD = "{} cannot seek and uses the global random generators, so its data may differ; give it its own generator"
_ARCHIVE = "{} would lose its members, because its compression cannot be read back before it is closed"


class Forecast:
    """Finds the objects of a snapshot that lower the level of a resume.

    Args:
        sources: Knows the data sources that a resume reads again.
        get_ignored: Returns the policy's ``recovery.ignore``.

    Attributes:
        reason: Names a few of them, for the last snapshot. Empty if there are none that the policy does not ignore.
    """

    def __init__(self, sources: SourceTracker, get_ignored: Callable[[], Sequence[str]]) -> None:
        self.reason = ""
        self._get_ignored = get_ignored
        self._sources = sources
        self._problems: Counter[tuple[str, str]] = Counter()
        self._recreated: Counter[tuple[str, object]] | None = None
        """The label and the hash of each opaque object that the first iteration has created, as a resume will too."""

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

        for index in self._new_opaque_nodes(graph):
            if index not in upstream:
                problems[id(graph[index])] = graph[index].label, _CREATED

        if Counter(problems.values()) != self._problems:  # to find their names takes another pass over the graph
            self._problems = Counter(problems.values())
            found = dict(_describe(graph, problems, self._get_ignored()))
            variables = found.values() if all(found.values()) else ()
            self.reason = VariableLoss.of("; ".join(list(found)[:MAX_NAMES]), variables)

    def _new_opaque_nodes(self, graph: Graph) -> list[int]:
        """Return the opaque objects of the loop that a warm-up iteration would not create in the same state."""
        created = {
            index: (node.label, node.data)
            for index, node in enumerate(graph)
            if node.kind in _UNSTORED_KINDS and node.first is None and node.label != HOOK_HANDLE
        }
        counts = Counter(created.values())
        if self._recreated is None:  # a snapshot is always tried after the first step of a process
            self._recreated = counts
        return [index for index, key in created.items() if counts[key] > self._recreated[key]]


def _problem_of(graph: Graph, node: GraphNode, obj: object, baseline: Graph, *, has_reread_source: bool) -> str:
    """Return why an object cannot be restored, with ``{}`` for its name. Return an empty string if it can."""
    if node.kind is Kind.HIDDEN:
        return _OPAQUE
    if node.kind in _UNSTORED_KINDS:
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


def _describe(graph: Graph, problems: dict[int, tuple[str, str]], ignored: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield a sentence for each problem, with the variable by which it can be ignored, if there is one."""
    for path, node in reachable_nodes(graph, [0]):
        if id(node) not in problems:
            continue
        label, problem = problems[id(node)]
        _, _, class_name = label.rpartition(":")
        variable = path if problem in (_OPAQUE, _CREATED) and is_variable(path) else ""
        if variable and is_ignored(variable, ignored):
            continue
        if not path.startswith(SYNTHETIC_PREFIX):
            yield problem.format(f"{path} (a {class_name or 'generator'})"), variable
        elif node.kind is Kind.PASS:  # only a thread or a library holds it
            yield problem.format("a data loader"), ""

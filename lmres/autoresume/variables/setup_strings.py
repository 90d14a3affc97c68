"""Keep the strings of the program's setup out of stored graphs, because any of them may be a credential.

1. A string is withheld from the object or the variables that held it at the end of the setup. The loop's own strings,
   and its copies elsewhere, are loop state, which no setup would create again.
2. Paths are stored, because a resume must find the earlier outputs. So are strings shorter than ``MIN_CHARS``.
3. If the name of a location or an environment variable suggests a credential, its value is withheld even if it is
   short. From ``MIN_CHARS`` on, it is also withheld from loop state, and from within longer strings.
4. A credential that the loop has assigned to such a name is treated in the same way, but its placeholder holds the
   encrypted value (``loop_credentials``).

So names only add protection. They never decide whether a difference is found.
"""

import copy
import itertools
import re
from collections.abc import Iterator

from lmres.autoresume.variables import loop_credentials, nodes
from lmres.autoresume.variables.nodes import IMMUTABLE, Graph, GraphNode, Kind, is_node
from lmres.autoresume.variables.withheld import (
    BYTES_ENCODING,
    is_withheld,
    map_texts,
    placeholder_of,
    sealed_placeholder_of,
)
from lmres.system import credentials
from lmres.system.credentials import MIN_CHARS, PathRecognizer, suggests_credential

_MAX_LOOP_CREDENTIALS = 32
"""The limit on the loop's current credentials, and on its earlier ones, which a log or a header may still hold."""


class SetupStrings:
    """The strings to withhold from the graphs that have one baseline.

    Args:
        baseline: The graph at the end of the setup.
        only_credentials: Whether to apply only rule 3, because ``baseline`` may contain loop state.
    """

    def __init__(self, baseline: Graph, *, only_credentials: bool = False) -> None:
        paths = PathRecognizer()
        self._paths = paths
        named = {text for text in _named_credentials(baseline) if text and not paths.is_path(text)}
        self._credentials = {text: placeholder_of(text) for text in sorted(named) if len(text) >= MIN_CHARS}
        credentials.remember(self._credentials)
        self._loop_credentials: dict[str, str] = {}

        self._by_owner: dict[int, dict[str, str]] = {}
        """The placeholders of the strings that each node of the baseline holds, also in its tuples and scopes."""
        for index, node in enumerate(baseline):
            if index and node.kind in IMMUTABLE:
                continue
            texts = (text for member in _with_immutables(baseline, index) for text in _setup_texts(baseline[member]))
            withheld = {
                text: placeholder_of(text)
                for text in texts
                if text in named or not (only_credentials or len(text) < MIN_CHARS or paths.is_path(text))
            }
            if withheld:
                self._by_owner[index] = withheld

        # A generator may have begun in the first iteration. Only the strings that it was given are from the setup.
        generators = {index for index in self._by_owner if baseline[index].kind is Kind.GENERATOR}
        given = named.union(*(texts for index, texts in self._by_owner.items() if index not in generators))
        for index in generators:
            self._by_owner[index] = {text: each for text, each in self._by_owner[index].items() if text in given}

    def encode(self, graph: Graph, *, is_baseline: bool = False) -> bytes:
        """Serialize a graph, or the baseline itself, with placeholders."""
        concealed = self._conceal_by_owner(graph, is_baseline=is_baseline)
        self._find_loop_credentials(concealed)
        encoded = nodes.encode(concealed)
        if self._conceal_credentials(concealed, encoded):
            return nodes.encode(concealed)
        return encoded

    def conceal(self, graph: Graph, *, is_baseline: bool = False) -> Graph:
        """Return a copy of a graph, or of the baseline itself, with placeholders."""
        concealed = self._conceal_by_owner(graph, is_baseline=is_baseline)
        self._find_loop_credentials(concealed)
        if self._credentials or self._loop_credentials:
            self._conceal_credentials(concealed, nodes.encode(concealed))
        return concealed

    def _find_loop_credentials(self, concealed: Graph) -> None:
        """Record the strings of rule 4, given a graph from which the setup's strings are already withheld."""
        found = dict.fromkeys(itertools.islice(loop_credentials.find(concealed), _MAX_LOOP_CREDENTIALS))
        for text in found:
            is_known = text in self._credentials or text in self._loop_credentials
            if not (is_known or is_withheld(text) or self._paths.is_path(text)):
                self._loop_credentials[text] = sealed_placeholder_of(text)
                credentials.remember([text])
        for text in [text for text in self._loop_credentials if text not in found][:-_MAX_LOOP_CREDENTIALS]:
            del self._loop_credentials[text]

    def _conceal_by_owner(self, graph: Graph, *, is_baseline: bool) -> Graph:
        concealed = list(graph)
        for index, node in enumerate(graph):
            owner = index if is_baseline or not index else node.first
            if owner in self._by_owner:
                self._conceal_in_owner(concealed, index, self._by_owner[owner])
        return concealed

    def _conceal_credentials(self, graph: Graph, encoded: bytes) -> bool:
        """Apply rules 3 and 4 in place, and return whether the graph had a credential. ``encoded`` is its bytes."""
        # A search of the bytes is much faster than one of each string, and normally finds nothing.
        placeholders = self._loop_credentials | self._credentials
        present = [text for text in placeholders if text.encode(errors="surrogatepass") in encoded]
        if not present:
            return False
        pattern = re.compile("|".join(map(re.escape, sorted(present, key=len, reverse=True))))
        for index, node in enumerate(graph):
            graph[index] = copy.copy(node)
            map_texts(graph[index], lambda text: pattern.sub(lambda match: placeholders[match[0]], text))
        return True

    @staticmethod
    def _conceal_in_owner(graph: Graph, owner: int, placeholders: dict[str, str]) -> None:
        for index in _with_immutables(graph, owner):
            node = copy.copy(graph[index])
            keys = node.keys
            map_texts(node, lambda text: placeholders.get(text, text))
            node.keys = keys
            graph[index] = node


def _with_immutables(graph: Graph, owner: int) -> list[int]:
    """Return a node's index, and those of the tuples, values and scopes that are reachable through no other kind."""
    found = [owner]
    seen = {owner}
    for index in found:  # the list grows during the iteration
        node = graph[index]
        for part in (*node.values, *node.items):
            if is_node(part) and graph[part[0]].kind in IMMUTABLE and part[0] not in seen:
                seen.add(part[0])
                found.append(part[0])
    return found


def _setup_texts(node: GraphNode) -> Iterator[str]:
    """Yield the strings and bytes of a baseline's node, except those that a running loop has assigned."""
    if node.kind is Kind.VALUE and node.label == "bytes":
        yield node.data.decode(BYTES_ENCODING)
    loop_variables = node.data if node.kind is Kind.SCOPE and node.data else ()
    from_setup = (value for name, value in zip(node.names, node.values, strict=True) if name not in loop_variables)
    yield from (part for part in (*from_setup, *node.items) if type(part) is str)


def _named_credentials(baseline: Graph) -> Iterator[str]:
    """Yield the strings under a name that suggests a credential, in the environment and in a baseline."""
    yield from credentials.environment_credentials()
    for node in baseline:
        loop_variables = node.data if node.kind is Kind.SCOPE and node.data else ()
        for name, part in (*zip(node.names, node.values, strict=True), *zip(node.keys or (), node.items, strict=False)):
            if type(name) is not str or name in loop_variables or not suggests_credential(name):
                continue
            if type(part) is str:
                yield part
            elif is_node(part) and (baseline[part[0]].is_plain or baseline[part[0]].kind in (Kind.TUPLE, Kind.VALUE)):
                yield from _setup_texts(baseline[part[0]])

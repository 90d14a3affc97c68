"""Keep the strings of the program's setup out of stored graphs, because any of them may be a credential.

1. A string is withheld from its *owner*: the object or the variables that held it at the end of the setup. The loop's
   own strings, and its copies elsewhere, are loop state, which no setup would create again.
2. Paths are stored, because a resume must find the earlier outputs. So are strings shorter than ``MIN_CHARS``.
3. If the name of a location, an environment variable or an argument suggests a credential, its value is withheld even
   if it is short. From ``MIN_CHARS`` on, it is also withheld from loop state, and from within longer strings.
4. A credential that the loop has assigned to such a name is treated in the same way, but its placeholder holds the
   encrypted value (``loop_credentials``).

So names only add protection. They never decide whether a difference is found.
"""

import copy
import itertools
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TypeAlias

from lmres.adapters.variables import loop_credentials, nodes
from lmres.adapters.variables.nodes import IMMUTABLE, Graph, GraphNode, Kind, Part, is_node
from lmres.adapters.variables.withheld import (
    BYTES_ENCODING,
    is_withheld,
    map_texts,
    placeholder_of,
    sealed_placeholder_of,
)
from lmres.system import credentials
from lmres.system.credential_names import MIN_CHARS, is_credential
from lmres.system.credentials import PathRecognizer, suggests_credential

_Placeholders: TypeAlias = dict[str, str]
"""Maps strings to their placeholders (see ``withheld``)."""
_ROOT = 0
_MAX_LOOP_CREDENTIALS = 32
"""The limit on the loop's current credentials, and on its earlier ones, which a log or a header may still hold."""


class SetupStrings:
    """The strings to withhold from the graphs that have one baseline.

    Args:
        baseline: The graph at the end of the setup.
        only_credentials: Whether to withhold only credentials, because ``baseline`` may contain loop state.
    """

    def __init__(self, baseline: Graph, *, only_credentials: bool = False) -> None:
        paths = PathRecognizer()
        named = {text for text in _named_credentials(baseline) if text and not paths.is_path(text)}

        def must_withhold(text: str) -> bool:
            if text in named:
                return True
            return not only_credentials and len(text) >= MIN_CHARS and not paths.is_path(text)

        self._credentials = _Credentials(named, paths)
        self._by_owner = _placeholders_by_owner(baseline, must_withhold)
        _exclude_generators_own_strings(baseline, self._by_owner, named)

    def withholds_any(self, texts: Collection[str], owner: int | None) -> bool:
        """Return whether one of these strings gets a placeholder, given the baseline's node of their holder, if any."""
        if owner in self._by_owner and not self._by_owner[owner].keys().isdisjoint(texts):
            return True
        has_credentials = self._credentials.has_any
        return has_credentials and bool(self._credentials.found_in("\0".join(texts).encode(errors="surrogatepass")))

    def encode(self, graph: Graph, *, is_baseline: bool = False) -> bytes:
        """Serialize a graph, or the baseline itself, with placeholders."""
        concealed = self._conceal_by_owner(graph, {}, is_baseline=is_baseline)
        self._credentials.add_from_loop(concealed)
        encoded = nodes.encode(concealed)
        if placeholders := self._credentials.found_in(encoded):
            _conceal_everywhere(concealed, placeholders)
            return nodes.encode(concealed)
        return encoded

    def conceal(self, graph: Graph, predecessors: Mapping[int, int], *, is_baseline: bool = False) -> Graph:
        """Return a copy of a graph with placeholders.

        Args:
            graph: The graph to store.
            predecessors: The baseline's node at the location of each node. An object that has replaced an owner
                counts as that owner.
            is_baseline: Whether ``graph`` is the baseline itself.
        """
        concealed = self._conceal_by_owner(graph, predecessors, is_baseline=is_baseline)
        self._credentials.add_from_loop(concealed)
        if self._credentials.has_any and (placeholders := self._credentials.found_in(nodes.encode(concealed))):
            _conceal_everywhere(concealed, placeholders)
        return concealed

    def _conceal_by_owner(self, graph: Graph, predecessors: Mapping[int, int], *, is_baseline: bool) -> Graph:
        concealed = list(graph)
        for index, node in enumerate(graph):
            owner = index if is_baseline or index == _ROOT else node.first
            if owner is None:
                owner = predecessors.get(index)
            if owner in self._by_owner:
                _conceal_in_owner(concealed, index, self._by_owner[owner])
        return concealed


# -- strings that are withheld from their owners (rules 1 and 2) -------------------------------------------------------


def _placeholders_by_owner(baseline: Graph, must_withhold: Callable[[str], bool]) -> dict[int, _Placeholders]:
    """Return the placeholders of the strings that each node of the baseline holds, also in its tuples and scopes."""
    by_owner = {}
    for index, node in enumerate(baseline):
        if index != _ROOT and node.kind in IMMUTABLE:  # its strings belong to the node that holds it
            continue
        texts = (text for member in _with_immutables(baseline, index) for text in _setup_texts(baseline[member]))
        if placeholders := {text: placeholder_of(text) for text in texts if must_withhold(text)}:
            by_owner[index] = placeholders
    return by_owner


def _exclude_generators_own_strings(baseline: Graph, by_owner: dict[int, _Placeholders], named: set[str]) -> None:
    """Withhold from a generator only the strings that it was given. It may have made others in the first iteration."""
    generators = {index for index in by_owner if baseline[index].kind is Kind.GENERATOR}
    given = named.union(*(texts for index, texts in by_owner.items() if index not in generators))
    for index in generators:
        by_owner[index] = {text: placeholder for text, placeholder in by_owner[index].items() if text in given}


def _conceal_in_owner(graph: Graph, owner: int, placeholders: _Placeholders) -> None:
    """Replace whole strings in one node and its immutable parts. Keys stay, because they identify locations."""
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
    loop_variables = _loop_variables(node)
    from_setup = (value for name, value in zip(node.names, node.values, strict=True) if name not in loop_variables)
    yield from (part for part in (*from_setup, *node.items) if type(part) is str)


def _loop_variables(node: GraphNode) -> Collection[str]:
    """Return the variables that the running loops of a scope assign. Other nodes have none."""
    return node.data if node.kind is Kind.SCOPE and node.data else ()


# -- credentials, which are withheld everywhere (rules 3 and 4) --------------------------------------------------------


class _Credentials:
    """The known credentials and their placeholders. The filter for messages learns of each one too.

    Args:
        named: The strings that the setup holds under a name that suggests a credential.
        paths: Recognizes the strings that must be stored.
    """

    def __init__(self, named: Collection[str], paths: PathRecognizer) -> None:
        self._paths = paths
        self._from_setup = {text: placeholder_of(text) for text in sorted(named) if len(text) >= MIN_CHARS}
        self._from_loop: _Placeholders = {}
        """Oldest first."""
        credentials.remember(self._from_setup)

    @property
    def has_any(self) -> bool:
        return bool(self._from_setup or self._from_loop)

    def add_from_loop(self, graph: Graph) -> None:
        """Add the credentials that the loop has assigned, given a graph without the strings of the setup."""
        current = dict.fromkeys(itertools.islice(loop_credentials.find(graph), _MAX_LOOP_CREDENTIALS))
        for text in current:
            is_known = text in self._from_setup or text in self._from_loop
            if not (is_known or is_withheld(text) or self._paths.is_path(text)):
                self._from_loop[text] = sealed_placeholder_of(text)
                credentials.remember([text])

        earlier = [text for text in self._from_loop if text not in current]
        for text in earlier[:-_MAX_LOOP_CREDENTIALS]:
            del self._from_loop[text]

    def found_in(self, encoded: bytes) -> _Placeholders:
        """Return the placeholders of the credentials that a serialized graph contains.

        A search of the bytes is much faster than one of each string, and normally finds nothing.
        """
        known = self._from_loop | self._from_setup
        return {text: known[text] for text in known if text.encode(errors="surrogatepass") in encoded}


def _named_credentials(baseline: Graph) -> Iterator[str]:
    """Yield the strings under a name that suggests a credential, in the job's settings and in a baseline."""
    yield from credentials.job_credentials()
    for node in baseline:
        loop_variables = _loop_variables(node)
        attributes = zip(node.names, node.values, strict=True)
        entries = zip(node.keys or (), node.items, strict=False)
        for name, part in (*attributes, *entries):
            if type(name) is str and name not in loop_variables and suggests_credential(name):
                yield from (text for text in _texts_of_part(baseline, part) if is_credential(name, text))


def _texts_of_part(baseline: Graph, part: Part) -> Iterator[str]:
    """Yield a part if it is a string, or else the strings that it holds as a value, a tuple or a plain container."""
    if type(part) is str:
        yield part
    elif is_node(part):
        node = baseline[part[0]]
        if node.is_plain or node.kind in (Kind.TUPLE, Kind.VALUE):
            yield from _setup_texts(node)


def _conceal_everywhere(graph: Graph, placeholders: _Placeholders) -> None:
    """Replace strings in all nodes, also in keys and within longer strings."""
    longest_first = sorted(placeholders, key=len, reverse=True)
    pattern = re.compile("|".join(map(re.escape, longest_first)))
    for index, node in enumerate(graph):
        graph[index] = copy.copy(node)
        map_texts(graph[index], lambda text: pattern.sub(lambda match: placeholders[match[0]], text))

"""Define the placeholders that stand for strings in a stored graph, and put the strings back.

A *withheld* string is stored as a placeholder with its digest. The next process's setup creates the string again, and
``reveal`` puts it back. A placeholder that remains stands for a changed value, and is never written into the program.

``setup_strings`` decides which strings are withheld.
"""

from __future__ import annotations

import functools
import itertools
import os
import re
from _blake2 import blake2b  # in FIPS mode, hashlib may have OpenSSL's version, which takes no parameters
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from lmres.adapters.variables import loop_credentials, nodes
from lmres.adapters.variables.nodes import MEMBER_PREFIXES, STREAM_FIELD, Graph, GraphNode, Kind, RecordList
from lmres.system.credentials import job_credentials

MAX_KEY_WORDS = 6
_MARK = "\0withheld "
_SEALED_MARK = f"{_MARK}sealed "
_PLACEHOLDER = re.compile(f"{_MARK}[0-9a-f]{{32}}\0|{_SEALED_MARK}([A-Za-z0-9+/=.]*)\0")
BYTES_ENCODING = "latin-1"


def is_withheld(value: object) -> bool:
    """Return whether a value is a string or bytes with a placeholder."""
    if type(value) is bytes:
        return _MARK.encode() in value
    return type(value) is str and _MARK in value


def placeholder_of(text: str) -> str:
    digest = blake2b(text.encode(errors="surrogatepass"), digest_size=16, person=b"lmres", usedforsecurity=False)
    return f"{_MARK}{digest.hexdigest()}\0"


def sealed_placeholder_of(text: str) -> str:
    """Return a placeholder that holds the string in encrypted form, for a string that no setup creates again."""
    return f"{_SEALED_MARK}{loop_credentials.seal(text)}\0"


def map_texts(node: GraphNode, convert: Callable[[str], str]) -> None:
    """Replace each string in a node with the result of ``convert``. The node's lists are replaced, not modified."""

    def converted(parts: Sequence[Any]) -> Sequence[Any]:
        if str not in map(type, parts):
            return parts
        return [convert(part) if type(part) is str else part for part in parts]

    def converted_record(record: Any) -> object:
        if type(record) is tuple:
            return converted(record)
        return dict(zip(record, converted([*record.values()]), strict=True))

    node.values = converted(node.values)
    node.items = converted(node.items)
    if node.keys:
        node.keys = converted(node.keys)
    if node.kind is Kind.PICKLED and node.data[STREAM_FIELD] is not None:
        numbers, stream, *rest = node.data
        node.data = [numbers, convert(stream.decode(BYTES_ENCODING)).encode(BYTES_ENCODING, errors="replace"), *rest]
    if node.kind is not Kind.VALUE:
        return
    if node.label == "str":
        node.data = convert(node.data)
    elif node.label == "bytes":
        node.data = convert(node.data.decode(BYTES_ENCODING)).encode(BYTES_ENCODING, errors="replace")
    elif node.label == "Records":
        node.data = nodes.encode(list(map(converted_record, nodes.decode(node.data, RecordList))))


def has_placeholders(graph: Graph) -> bool:
    return _MARK.encode() in nodes.encode(graph)


def strings_in(graph: Graph) -> set[str]:
    """Return the strings and bytes of a live graph, the values of the environment, and the job's credentials."""
    found = {*os.environ.values(), *job_credentials()}
    for node in graph:
        found.update(part for part in (*node.values, *node.items, *(node.keys or ())) if type(part) is str)
        if node.kind is Kind.VALUE and node.label == "bytes":
            found.add(node.data.decode(BYTES_ENCODING))
    return found


def names_in(stored: Graph, known: Collection[str]) -> set[str]:
    """Return the attribute names of a stored graph, and the dotted parts of its keys that are not ``known``.

    A setup that takes another path, as after loading a user checkpoint, lacks some objects of the earlier setup, and
    thus their strings. Such an object often holds the names under which it is filed, and these are stored as they are.
    """
    found = {name.lstrip("".join(MEMBER_PREFIXES)) for name in {name for node in stored for name in node.names}}
    for key in {key for node in stored for key in node.keys or () if type(key) is str and key not in known}:
        words = key.split(".", MAX_KEY_WORDS - 1)
        found.update(".".join(words[start:end]) for start, end in itertools.combinations(range(len(words) + 1), 2))
    return found


def reveal(graphs: Iterable[Graph], find_strings: Callable[[], Iterable[str]]) -> bool:
    """Replace placeholders in place with the strings that this process has. Return whether there were any.

    Args:
        graphs: The stored graphs.
        find_strings: Returns the candidates. It is called only if there is a placeholder.
    """
    pending = list(filter(has_placeholders, graphs))
    if not pending:
        return False
    known = {placeholder_of(text): text for text in find_strings()}

    unseal = functools.cache(loop_credentials.unseal)

    def original(match: re.Match[str]) -> str:
        return (unseal(match[1]) if match[1] else known.get(match[0])) or match[0]

    def revealed(text: str) -> str:
        return _PLACEHOLDER.sub(original, text) if _MARK in text else text

    for graph in pending:
        for node in graph:
            map_texts(node, revealed)
    return True

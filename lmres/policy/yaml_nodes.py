"""Turn a YAML document into nodes with line numbers, and data into YAML. ruamel.yaml does both.

The reader refuses what makes a policy hard to read, expensive to parse, or different from what its author sees:

* anchors, aliases and explicit tags,
* an unquoted value that continues on the next line, which is usually a mistyped setting,
* a document that is too large or too deeply nested, and
* the curly quotes and Unicode spaces that editors and web pages insert, which YAML would take for parts of a value.
"""

import io
import re
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.composer import Composer
from ruamel.yaml.error import MarkedYAMLError
from ruamel.yaml.events import AliasEvent
from ruamel.yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode
from ruamel.yaml.reader import Reader, ReaderError
from ruamel.yaml.representer import SafeRepresenter
from ruamel.yaml.resolver import VersionedResolver

from lmres.policy.messages import format_value
from lmres.policy.unicode_spaces import UNICODE_SPACE, find_unicode_space

MAX_CHARS = 256 * 1024
MAX_NODES = 20_000
MAX_DEPTH = 16
MAX_KEYS = 500
"""The limit for one mapping. The largest section has about 20 fields."""

_TAG = "tag:yaml.org,2002:"
_VERSION_DEPENDENT_NUMBER = re.compile(r"^[-+]?0[0-9box]|[_:]")
_CURLY_QUOTES = tuple("\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb")


class InvalidYaml(Exception):
    """A document that cannot be turned into nodes. The message names the cause, and ``line`` counts from 1."""

    def __init__(self, line: int, problem: str) -> None:
        super().__init__(problem)
        self.line = line


def compose(document: str | bytes) -> Node | None:
    """Return the root node of a single document, or None if it is empty. Raises ``InvalidYaml``."""
    text = decode(document)
    if len(text) > MAX_CHARS:
        raise InvalidYaml(1, f"found {len(text)} characters; allowed: at most {MAX_CHARS}")
    if space := find_unicode_space(text):
        raise InvalidYaml(*space)

    yaml = YAML(typ="safe", pure=True)
    yaml.Composer = _PlainComposer
    try:
        roots: list[Node] = [root for root in yaml.compose_all(text) if not _is_empty(root)]
    except MarkedYAMLError as error:
        problem = ", ".join(filter(None, (error.context, error.problem)))
        mark = error.problem_mark or error.context_mark
        raise InvalidYaml(mark.line + 1, f"not YAML: {problem}{_syntax_advice(problem)}") from error
    except (ValueError, OverflowError, AssertionError) as error:
        # The library lets these escape, for example for "\UFFFFFFFF" and for "%YAML 1.3".
        raise InvalidYaml(1, f"not YAML: {error}") from error
    if len(roots) > 1:
        raise InvalidYaml(roots[1].start_mark.line + 1, "found a second document; allowed: one, remove the --- above")
    return roots[0] if roots else None


def _is_empty(node: Node) -> bool:
    """Return whether a document has no content, as after a final ``---``."""
    return isinstance(node, ScalarNode) and node.style is None and not node.value


def decode(document: str | bytes) -> str:
    """Return the text of a document in UTF-8, or in UTF-16 with a byte order mark. Raises ``InvalidYaml``."""
    reader = Reader(None)
    try:
        reader.stream = document
    except ReaderError as error:
        if isinstance(document, bytes) and error.encoding != "unicode":  # the position counts bytes
            line = document.count(b"\n", 0, error.position) + 1
            raise InvalidYaml(line, "not UTF-8; save the file as plain text in UTF-8") from error
        text = document if isinstance(document, str) else document.decode(str(reader.encoding))
        problem = f"not YAML: found the character U+{error.character:04X}; remove it, or save the file in UTF-8"
        raise InvalidYaml(text.count("\n", 0, error.position) + 1, problem) from error
    return str(reader.buffer).removeprefix("\ufeff").removesuffix("\0")


def to_value(node: Node) -> object:
    """Return the null, boolean, number, text or list that a node stands for.

    A number that the versions of YAML read differently, such as ``010`` or ``1_000``, stays text, as does a date.

    Raises:
        ValueError: If the node contains a mapping, or an integer with thousands of digits.
    """
    if isinstance(node, MappingNode):
        raise ValueError("a mapping is not a value")
    if isinstance(node, SequenceNode):
        return [to_value(item) for item in node.value]
    is_typed = str(node.tag).removeprefix(_TAG) in ("null", "bool", "int", "float")
    if is_typed and not _VERSION_DEPENDENT_NUMBER.search(node.value):
        return YAML(typ="safe", pure=True).constructor.construct_object(node)
    return node.value


def dump(data: object) -> str:
    """Serialize JSON-compatible data in block style, so that readers of YAML 1.1 and 1.2 get the same values."""
    yaml = YAML(typ="safe", pure=True)
    yaml.Representer = _PortableRepresenter
    yaml.default_flow_style = False
    yaml.width = MAX_CHARS
    yaml.representer.sort_base_mapping_type_on_output = False
    text = io.StringIO()
    yaml.dump(data, text)
    return UNICODE_SPACE.sub(lambda space: f"\\u{ord(space[0]):04x}", text.getvalue())


def _syntax_advice(problem: str) -> str:
    """Return advice to append to a syntax error, or an empty string."""
    if re.search(r"expected ',' or '.', but got '[{\[?]'", problem):
        return "; put the value in quotes, or add the missing comma"
    if "'`'" in problem:
        return "; remove the Markdown code fences (```)"
    if "'\\t'" in problem:
        return "; write spaces instead of tabs"
    return ""


class _PlainComposer(Composer):
    """Checks each node before the library descends into it, so that a limit ends the parsing at once."""

    _num_nodes = 0
    _num_ancestors = 0

    def compose_node(self, parent: Node | None, index: object) -> Node:
        event = self.parser.peek_event()
        line = event.start_mark.line + 1
        self._num_nodes += 1
        if problem := self._find_problem(event, parent):
            raise InvalidYaml(line, problem)

        self._num_ancestors += 1
        node: Node = super().compose_node(parent, index)
        self._num_ancestors -= 1
        if isinstance(node, ScalarNode):
            if node.style is None and node.value.startswith(_CURLY_QUOTES):
                raise InvalidYaml(line, f'found {format_value(node.value)} in curly quotes; write straight ones: "')
            if node.style is None and node.value and node.end_mark.line > node.start_mark.line:
                raise InvalidYaml(
                    line,
                    f"found the value {format_value(node.value)}, which continues to line {node.end_mark.line + 1};"
                    " write a setting as 'name: value' with a space, indented like its neighbors, or put a long value"
                    " in quotes",
                )
            try:  # JSON escapes some characters as surrogate pairs
                node.value = node.value.encode("utf-16", "surrogatepass").decode("utf-16")
            except UnicodeDecodeError as error:
                problem = f"{format_value(node.value)} has a lone surrogate; write the character itself, or remove it"
                raise InvalidYaml(line, problem) from error
        return node

    def _find_problem(self, event: Any, parent: Node | None) -> str:
        """Return why the node that begins with ``event`` is refused, or an empty string."""
        if isinstance(event, AliasEvent):
            return f"found the alias *{event.anchor}; allowed: plain values only, write the value out"
        if event.anchor is not None:
            return f"found the anchor &{event.anchor}; allowed: plain values only, remove it"
        if event.tag is not None:
            return f"found the tag {format_value(event.tag)}; allowed: plain values only, remove it"
        if self._num_ancestors > MAX_DEPTH:
            return f"found nesting deeper than {MAX_DEPTH} levels; remove the extra levels"
        if self._num_nodes > MAX_NODES:
            return f"found more than {MAX_NODES} items; remove everything that is not a setting"
        if isinstance(parent, MappingNode) and len(parent.value) >= MAX_KEYS:
            problem = f"found more than {MAX_KEYS} keys in one mapping, so most of them are unknown fields"
            return f"{problem}; remove everything that is not a setting"
        return ""


class _PortableRepresenter(SafeRepresenter):
    """Avoids the forms of YAML 1.2 that YAML 1.1 reads differently, such as a plain ``no`` or ``1e-05``."""

    def represent_str(self, data: str) -> Any:
        if UNICODE_SPACE.search(data):  # ``dump`` escapes it, which needs double quotes
            return self.represent_scalar(f"{_TAG}str", data, style='"')
        old_tag = VersionedResolver(version=(1, 1)).resolve(ScalarNode, data, (True, False))
        return self.represent_scalar(f"{_TAG}str", data, style=None if old_tag == f"{_TAG}str" else "'")

    def represent_float(self, data: float) -> Any:
        return self.represent_scalar(f"{_TAG}float", re.sub(r"^(-?\d)e", r"\1.0e", repr(data)))


_PortableRepresenter.add_representer(str, _PortableRepresenter.represent_str)
_PortableRepresenter.add_representer(float, _PortableRepresenter.represent_float)

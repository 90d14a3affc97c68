"""Strictly parse YAML into ``Section`` dataclasses, and report every error with its line number.

Standard YAML loaders hide mistakes: the last of two duplicate keys silently wins, ``1:30`` is ninety, ``010`` is eight,
``no`` is false, a merge key or an alias changes a distant field, and a few lines of aliases can exhaust memory. This
parser applies stricter rules:

* Size, item count and nesting depth are limited, and checked on the flat event stream before any recursive code runs.
* Anchors, aliases, explicit tags and merge keys are rejected, because they make a policy hard to read.
* Unquoted values follow YAML 1.2: JSON numbers, ``true``, ``false`` and ``null``. Everything else is a string. A string
  that does not match its field's type is coerced by ``values``, so ``no`` is false only for a boolean field. ``None``,
  ``none`` and the empty string mean ``null`` for a nullable field.
* Keys may be dotted: ``a.b: 1`` equals ``a: {b: 1}``. A section may mix both forms, but may set each field only once.
* Editors and web pages insert Unicode spaces and curly quotes. The spaces are replaced, and the quotes are reported.
* A single error lists all problems in line order, each with the line, field, value and remedy.

msgspec validates each value against the type of its field.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import MISSING, dataclass, field, fields
from typing import Any, Protocol, TypeVar, get_args, get_type_hints

import msgspec
import yaml

from lmres.errors import ConfigError
from lmres.policy.messages import describe_allowed, format_value, suggest_name
from lmres.policy.section import Section, dotted_fields, is_section, types_of_fields
from lmres.policy.values import JsonSchema, is_null_text, parse_for_field
from lmres.system.formatting import pluralize

MAX_CHARS = 256 * 1024
MAX_EVENTS = 20_000
MAX_DEPTH = 16
MAX_KEYS = 500
"""The limit for one mapping. The largest section has about 20 fields."""
MAX_REPORTED = 20
MAX_SUGGESTIONS = 100

_CURLY_QUOTES = tuple("\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb")
_UNICODE_SPACE = "[\u00a0\u2002-\u200a\u202f\u3000]"
_UNICODE_SPACE_IN_LAYOUT = re.compile(rf"(?:^[ -]*|[:,] *){_UNICODE_SPACE}|{_UNICODE_SPACE} *(?:#|\r?$)", re.MULTILINE)
"""Matches a non-ASCII space in a position where it cannot be part of a value, such as the indentation."""
_URL = re.compile(r"\b(https?://)\S+", re.IGNORECASE)
_TAG = "tag:yaml.org,2002:"
_FLOAT = re.compile(
    r"^(?:[-+]?(?:(?:0|[1-9][0-9]*)(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][-+]?[0-9]+)?|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN))$"
)


class _Loader(yaml.SafeLoader):
    """A YAML loader that resolves unquoted values as in YAML 1.2. The first matching resolver wins."""

    def scan_flow_scalar(self, style: str) -> yaml.ScalarToken:
        """Join the surrogate pairs with which JSON escapes some characters, and reject a lone surrogate."""
        token: yaml.ScalarToken = super().scan_flow_scalar(style)
        try:
            token.value = token.value.encode("utf-16", "surrogatepass").decode("utf-16")
        except UnicodeDecodeError as error:
            problem = f"{format_value(token.value)} has a lone surrogate; write the character itself, or remove it"
            raise yaml.scanner.ScannerError(problem=problem, problem_mark=token.start_mark) from error
        return token


_Loader.yaml_implicit_resolvers = {}
_Loader.add_implicit_resolver(f"{_TAG}null", re.compile(r"^(?:~|null|Null|NULL|)$"), ["~", "n", "N", ""])
_Loader.add_implicit_resolver(f"{_TAG}bool", re.compile(r"^(?:true|True|TRUE|false|False|FALSE)$"), list("tTfF"))
_Loader.add_implicit_resolver(f"{_TAG}int", re.compile(r"^[-+]?(?:0|[1-9][0-9]*)$"), list("-+0123456789"))
_Loader.add_implicit_resolver(f"{_TAG}float", _FLOAT, list("-+.0123456789"))


class StrictDumper(yaml.SafeDumper):
    """A YAML dumper whose output means the same to this module's parser and to YAML 1.1 parsers."""


# PyYAML only recognizes floats that contain a dot, so it would write the string "1e3" without quotes.
StrictDumper.add_implicit_resolver(f"{_TAG}float", _FLOAT, list("-+.0123456789"))


AnySection = TypeVar("AnySection", bound=Section)


def _suggest_field(name: str, section: type[Section]) -> str:
    """Return a "did you mean" hint for an unknown field, with the dotted path if it belongs in a subsection."""
    valid_paths = [path for path, _ in dotted_fields(section)]
    nested_matches = [f"'{path}'" for path in valid_paths if path.endswith(f".{name}")]
    if nested_matches:
        return f"did you mean {' or '.join(nested_matches)}?"

    if "." not in name:
        valid_paths = [path for path in valid_paths if "." not in path]
    return suggest_name(name, valid_paths)


def _syntax_advice(problem: str) -> str:
    """Return advice to append to a syntax error of PyYAML, or an empty string."""
    if re.search(r"expected ',' or '.', but got '[{\[?]'", problem):
        return "; put the value in quotes, or add the missing comma"
    if "'`'" in problem:
        return "; remove the Markdown code fences (```)"
    if "'\\t'" in problem:
        return "; write spaces instead of tabs"
    return ""


def read_section(text: str, section: type[AnySection], *, source: str, version: str) -> AnySection:
    """Parse and validate a YAML document as an instance of ``section``.

    Args:
        text: The text of a single YAML document.
        section: The dataclass that declares the top-level fields.
        source: The name of the document in error messages.
        version: The name of the required version field. If it is missing or wrong, no other field is checked, because
            another version has different fields.

    Raises:
        ConfigError: If the document is invalid. The message lists up to ``MAX_REPORTED`` problems.
    """
    reader = _SectionReader()
    parsed: AnySection | None = None
    if _UNICODE_SPACE_IN_LAYOUT.search(text[:MAX_CHARS]):
        text = re.sub(_UNICODE_SPACE, " ", text)

    try:
        root = reader.compose(text)
        if root is not None and reader.check_version(root, section, version):
            parsed = reader.build_section([root], section, "")
    except yaml.MarkedYAMLError as error:
        problem = str(error.problem or error.context)
        reader.add_problem(error.problem_mark or error.context_mark, f"not YAML: {problem}{_syntax_advice(problem)}")
    except yaml.reader.ReaderError as error:
        preceding_text = text[: max(error.position, 0)]
        line = len(f"{preceding_text}.".splitlines())  # the dot stands for the invalid character
        reader.problems.append((line, f"not YAML: {error.reason} (character U+{int(error.character):04X})"))
    except (ValueError, OverflowError, IndexError) as error:
        # PyYAML lets these built-in errors escape, for example for "\UFFFFFFFF".
        reader.add_problem(None, f"not YAML: {error}")

    if parsed is None or reader.problems:
        problems = sorted(reader.problems, key=lambda problem: problem[0])
        lines = [f"line {line}: {text}" for line, text in problems[:MAX_REPORTED]]
        if len(problems) > MAX_REPORTED:
            lines.append(f"and {len(problems) - MAX_REPORTED} more; correct these first")
        raise ConfigError("\n  ".join([f"{source}: {pluralize(len(problems), 'problem')}", *lines]))
    return parsed


class _YamlMark(Protocol):
    """A source position from either the Python or the C implementation of PyYAML's parser."""

    line: int


@dataclass(slots=True)
class _OpenCollection:
    """A mapping or a list whose end the parser has not reached, with its number of keys and values so far."""

    is_mapping: bool
    num_nodes: int = 0


@dataclass(slots=True)
class _SectionReader:
    """Builds ``Section`` instances from YAML nodes, and collects validation errors instead of raising them.

    Attributes:
        problems: The errors so far, as (line number, message).
        marks: The source position of each field's first occurrence, by dotted path.
    """

    problems: list[tuple[int, str]] = field(default_factory=list)
    marks: dict[str, yaml.Mark] = field(default_factory=dict)

    def add_problem(self, mark: _YamlMark | None, text: str) -> None:
        """Record a validation error at ``mark``, or on line 1 if the position is unknown."""
        text = _URL.sub(r"\1...", text)  # an error about a misspelled key could leak the secret webhook URL
        line = 1 if mark is None else mark.line + 1
        self.problems.append((line, text))

    def compose(self, text: str) -> yaml.MappingNode | None:
        """Parse the text into YAML nodes and return the root mapping. On error, record a problem and return None."""
        if len(text) > MAX_CHARS:
            self.add_problem(None, f"found {len(text)} characters; allowed: at most {MAX_CHARS}")
            return None
        self._check_events(text)
        if self.problems:
            return None

        root = yaml.compose(text, Loader=_Loader)
        if isinstance(root, yaml.MappingNode):
            return root
        if root is None or root.tag == f"{_TAG}null":
            self.add_problem(None, "the document is empty; write at least 'schema_version: 1'")
        else:
            allowed_here = "a mapping of fields such as 'schema_version: 1'"
            self.add_problem(root.start_mark, f"found {_format_node(root)}; allowed: {allowed_here}")
        return None

    def _check_events(self, text: str) -> None:
        """Check the size limits, and reject unsupported YAML features, on the parser's flat event stream."""
        collections: list[_OpenCollection] = []
        for index, event in enumerate(yaml.parse(text, Loader=_Loader)):
            if collections and isinstance(event, yaml.NodeEvent):
                parent = collections[-1]
                parent.num_nodes += 1
                if parent.is_mapping and parent.num_nodes > 2 * MAX_KEYS:
                    problem = f"found more than {MAX_KEYS} keys in one mapping, so most of them are unknown fields"
                    self.add_problem(event.start_mark, f"{problem}; remove everything that is not a setting")
                    return
            if isinstance(event, yaml.CollectionStartEvent):
                collections.append(_OpenCollection(is_mapping=isinstance(event, yaml.MappingStartEvent)))
            elif isinstance(event, yaml.CollectionEndEvent):
                collections.pop()

            if len(collections) > MAX_DEPTH:
                self.add_problem(
                    event.start_mark, f"found nesting deeper than {MAX_DEPTH} levels; remove the extra levels"
                )
                return
            if index > MAX_EVENTS:
                self.add_problem(
                    event.start_mark, f"found more than {MAX_EVENTS} items; remove everything that is not a setting"
                )
                return

            if isinstance(event, yaml.AliasEvent):
                self._report_unsupported(event, f"the alias *{event.anchor}", "write the value out")
            elif isinstance(event, (yaml.ScalarEvent, yaml.CollectionStartEvent)):
                if event.anchor is not None:
                    self._report_unsupported(event, f"the anchor &{event.anchor}", "remove it")
                if event.tag is not None:
                    self._report_unsupported(event, f"the tag {format_value(event.tag)}", "remove it")
            if isinstance(event, yaml.ScalarEvent) and event.style is None and event.value.startswith(_CURLY_QUOTES):
                self.add_problem(
                    event.start_mark, f'found {format_value(event.value)} in curly quotes; write straight ones: "'
                )

    def _report_unsupported(self, event: yaml.Event, found: str, remedy: str) -> None:
        self.add_problem(event.start_mark, f"found {found}; allowed: plain values only, {remedy}")

    def check_version(self, root: yaml.MappingNode, section: type[Section], name: str) -> bool:
        """Return whether the version field ``name`` is present and supported. If not, record a problem."""
        field_type = get_type_hints(section, include_extras=True)[name]
        node = next((value for key, value in root.value if key.value == name), None)
        if node is None:
            self.add_problem(
                root.start_mark, f"{name}: missing; add '{name}: {describe_allowed(msgspec.json.schema(field_type))}'"
            )
        else:
            self._read_value(node, field_type, name)
        return not self.problems

    def build_section(
        self, nodes: Sequence[yaml.MappingNode], section: type[AnySection], prefix: str
    ) -> AnySection | None:
        """Build a section from YAML mappings, and record any validation errors.

        Args:
            nodes: All mappings that set fields of the section. Dotted keys can produce several.
            section: The dataclass to instantiate.
            prefix: The section's dotted path with a trailing dot, or an empty string for the root.

        Returns:
            The section, or None if a field is invalid or missing.
        """
        field_types = get_type_hints(section, include_extras=True)
        values: dict[str, object] = {}
        subsections: dict[str, list[yaml.MappingNode]] = {}
        num_earlier_problems = len(self.problems)

        for node in nodes:
            for key, name, value in self._entries(node, section, prefix):
                path = f"{prefix}{name}"
                if is_section(field_types[name]) and isinstance(value, yaml.MappingNode):
                    subsections.setdefault(name, []).append(value)
                elif name in values:
                    self._report_duplicate(path, self.marks[path], key.start_mark)
                else:
                    values[name] = self._read_field(value, field_types[name], path)
                self.marks.setdefault(path, key.start_mark)

        for name, mappings in subsections.items():
            values[name] = self.build_section(mappings, field_types[name], f"{prefix}{name}.")
        for declared in fields(section):
            if declared.default is MISSING and declared.name not in values:
                expected = describe_allowed(msgspec.json.schema(field_types[declared.name]))
                self.add_problem(nodes[0].start_mark, f"{prefix}{declared.name}: missing; allowed: {expected}")
        if len(self.problems) > num_earlier_problems:
            return None

        parsed = section(**{**section.implied(values), **values})
        for name, problem in parsed.problems():
            parent_mark = self.marks.get(f"{prefix}{name.partition('.')[0]}", nodes[0].start_mark)
            self.add_problem(self.marks.get(f"{prefix}{name}", parent_mark), f"{prefix}{name}: {problem}")
        return parsed

    def _entries(
        self, node: yaml.MappingNode, section: type[Section], prefix: str
    ) -> Iterator[tuple[yaml.Node, str, yaml.Node]]:
        """Yield (key node, field name, value node) for each valid key, and record unknown and duplicate keys.

        A dotted key is unfolded by one level: ``a.b: 1`` yields the field ``a`` with the value ``{b: 1}``.
        """
        field_types = types_of_fields(section)
        seen: dict[str, yaml.Mark] = {}
        for key, value in node.value:
            if not isinstance(key, yaml.ScalarNode):
                problem = f"found {_format_node(key)} as a field name; allowed: {', '.join(field_types)}"
                self.add_problem(key.start_mark, f"{prefix or 'the document'}: {problem}")
                continue

            text: str = key.value
            if text.replace(".", "_").isidentifier() and len(text) <= 64:
                path = f"{prefix}{text}"
            else:
                path = f"{prefix}{format_value(text)}"

            name, _, rest = text.partition(".")
            if text in seen:
                self._report_duplicate(path, seen[text], key.start_mark)
            elif text in field_types:
                yield key, text, value
            elif rest and is_section(field_types.get(name)):
                nested_key = yaml.ScalarNode(key.tag, rest, key.start_mark)
                yield key, name, yaml.MappingNode(node.tag, [(nested_key, value)], key.start_mark)
            else:
                problem = f"unknown field with value {_format_node(value)}"
                if len(self.problems) < MAX_SUGGESTIONS:
                    problem += f"; {_suggest_field(text, section)}"
                self.add_problem(key.start_mark, f"{path}: {problem}")
            seen.setdefault(text, key.start_mark)

    def _report_duplicate(self, path: str, first: yaml.Mark, second: yaml.Mark) -> None:
        self.add_problem(second, f"{path}: given twice, first in line {first.line + 1}; remove one")

    def _read_field(self, node: yaml.Node, kind: type, path: str) -> object:
        """Convert a node to a value, a section or a tuple of sections. On error, record a problem and return None."""
        item_type = next(iter(get_args(kind)), None)
        if is_section(item_type):  # tuple[item, ...]
            if isinstance(node, yaml.SequenceNode):
                return tuple(
                    self._read_field(item_node, item_type, f"{path}[{position}]")
                    for position, item_node in enumerate(node.value, 1)
                )
            expected = f"a list of mappings of {', '.join(get_type_hints(item_type))}"
        elif not is_section(kind):
            return self._read_value(node, kind, path)
        elif isinstance(node, yaml.MappingNode):
            return self.build_section([node], kind, f"{path}.")
        else:
            expected = f"a mapping of {', '.join(get_type_hints(kind))}; remove the line for the defaults"
        self.add_problem(node.start_mark, f"{path}: found {_format_node(node)}; allowed: {expected}")
        return None

    def _read_value(self, node: yaml.Node, kind: type, path: str) -> object:
        """Convert a scalar or list node to the type ``kind``. On error, record a problem and return None."""
        value_text = _format_node(node)
        schema = msgspec.json.schema(kind)
        if (
            isinstance(node, yaml.ScalarNode)
            and is_null_text(node.value)
            and {"type": "null"} in schema.get("anyOf", ())
        ):
            return None
        try:
            if not isinstance(node, yaml.MappingNode):
                value = _Loader("").construct_object(node, deep=True)
                value_text = format_value(value)
                try:
                    return msgspec.convert(value, kind)
                except msgspec.ValidationError:
                    return msgspec.convert(_coerce(node, value, path, schema), kind)
        except (msgspec.ValidationError, yaml.constructor.ConstructorError, ValueError):
            pass  # ValueError comes from an integer with thousands of digits
        self.add_problem(node.start_mark, f"{path}: found {value_text}; allowed: {describe_allowed(schema, path)}")
        return None


def _coerce(node: yaml.Node, value: Any, name: str, schema: JsonSchema) -> object:
    """Reinterpret a node's text according to its field's type, for example ``2m`` as 120 seconds.

    Args:
        node: A scalar or sequence node.
        value: The node's standard YAML value, which is returned if no coercion applies.
        name: The field's name, whose suffix may give a time unit.
        schema: The field's JSON Schema.
    """
    if isinstance(node, yaml.SequenceNode) and "items" in schema:
        items = zip(node.value, value, strict=True)
        return [_coerce(item_node, item_value, name, schema["items"]) for item_node, item_value in items]
    if isinstance(node, yaml.ScalarNode):
        parsed = parse_for_field(node.value, name, schema)
        if parsed is not None:
            return parsed
    return value


def _format_node(node: yaml.Node) -> str:
    if isinstance(node, yaml.MappingNode):
        return "a mapping"
    if isinstance(node, yaml.SequenceNode):
        return "a list"
    text = format_value(node.value)
    is_plain = isinstance(node, yaml.ScalarNode) and node.style is None
    unquoted = text[1:-1]
    if is_plain and node.value and unquoted == node.value:
        return unquoted
    return text

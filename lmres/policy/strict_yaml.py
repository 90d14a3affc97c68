"""Strictly parse YAML into ``Section`` dataclasses, and report every error with its line number.

Standard YAML loaders hide mistakes: an unknown key is ignored, the last of two duplicate keys may silently win, and
``010`` is eight or ten, depending on the version. This reader applies stricter rules to the nodes of ``yaml_nodes``:

* Unquoted values follow YAML 1.2: numbers, ``true``, ``false`` and ``null``. Everything else is a string. A string
  that does not match its field's type is coerced by ``values``, so ``no`` is false only for a boolean field. ``None``,
  ``none`` and the empty string mean ``null`` for a nullable field.
* Keys may be dotted: ``a.b: 1`` equals ``a: {b: 1}``. A section may mix both forms, but may set each field only once.
* A single error lists all problems of the fields in line order, each with the line, field, value and remedy.

msgspec validates each value against the type of its field.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Sequence
from dataclasses import MISSING, dataclass, field, fields
from typing import Any, TypeVar, get_args, get_type_hints

import msgspec
from ruamel.yaml.error import StreamMark
from ruamel.yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode

from lmres.errors import ConfigError
from lmres.policy.messages import MAX_REPORTED, describe_allowed, format_value, suggest_name
from lmres.policy.section import Section, dotted_fields, is_section, types_of_fields
from lmres.policy.values import JsonSchema, is_null_text, parse_for_field
from lmres.policy.yaml_nodes import InvalidYaml, compose, to_value
from lmres.system.formatting import pluralize

MAX_SUGGESTIONS = 100

_URL = re.compile(r"\b(https?://)\S+", re.IGNORECASE)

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


def read_section(document: str | bytes, section: type[AnySection], *, source: str, version: str) -> AnySection:
    """Parse and validate a YAML document as an instance of ``section``.

    Args:
        document: A single YAML document, as text or as the bytes of a file.
        section: The dataclass that declares the top-level fields.
        source: The name of the document in error messages.
        version: The name of the required version field. If it is missing or wrong, no other field is checked, because
            another version has different fields.

    Raises:
        ConfigError: If the document is invalid. The message lists up to ``MAX_REPORTED`` problems.
    """
    reader = _SectionReader()
    parsed: AnySection | None = None
    try:
        root = reader.check_root(compose(document))
    except InvalidYaml as error:
        reader.problems.append((error.line, str(error)))
    else:
        if root is not None and reader.check_version(root, section, version):
            parsed = reader.build_section([root], section, "")

    if parsed is None or reader.problems:
        problems = sorted(reader.problems, key=lambda problem: problem[0])
        # An error about a misspelled key could leak the secret webhook URL.
        lines = [_URL.sub(r"\1...", f"line {line}: {text}") for line, text in problems[:MAX_REPORTED]]
        if len(problems) > MAX_REPORTED:
            lines.append(f"and {len(problems) - MAX_REPORTED} more; correct these first")
        raise ConfigError("\n  ".join([f"{source}: {pluralize(len(problems), 'problem')}", *lines]))
    return parsed


@dataclass(slots=True)
class _SectionReader:
    """Builds ``Section`` instances from YAML nodes, and collects validation errors instead of raising them.

    Attributes:
        problems: The errors so far, as (line number, message).
        marks: The source position of each field's first occurrence, by dotted path.
    """

    problems: list[tuple[int, str]] = field(default_factory=list)
    marks: dict[str, StreamMark] = field(default_factory=dict)

    def add_problem(self, mark: StreamMark, text: str) -> None:
        """Record a validation error at ``mark``."""
        self.problems.append((mark.line + 1, text))

    def check_root(self, root: Node | None) -> MappingNode | None:
        """Return the root node if it is a mapping. Otherwise record a problem and return None."""
        if isinstance(root, MappingNode):
            return root
        if root is None or root.value == "":
            self.problems.append((1, "the document is empty; write at least 'schema_version: 1'"))
        else:
            allowed_here = "a mapping of fields such as 'schema_version: 1'"
            self.add_problem(root.start_mark, f"found {_format_node(root)}; allowed: {allowed_here}")
        return None

    def check_version(self, root: MappingNode, section: type[Section], name: str) -> bool:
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

    def build_section(self, nodes: Sequence[MappingNode], section: type[AnySection], prefix: str) -> AnySection | None:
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
        subsections: dict[str, list[MappingNode]] = {}
        num_earlier_problems = len(self.problems)

        for node in nodes:
            for key, name, value in self._entries(node, section, prefix):
                path = f"{prefix}{name}"
                if is_section(field_types[name]) and isinstance(value, MappingNode):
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

    def _entries(self, node: MappingNode, section: type[Section], prefix: str) -> Iterator[tuple[Node, str, Node]]:
        """Yield (key node, field name, value node) for each valid key, and record unknown and duplicate keys.

        A dotted key is unfolded by one level: ``a.b: 1`` yields the field ``a`` with the value ``{b: 1}``.
        """
        field_types = types_of_fields(section)
        seen: dict[str, StreamMark] = {}
        for key, value in node.value:
            if not isinstance(key, ScalarNode):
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
                nested_key = ScalarNode(key.tag, rest, key.start_mark)
                yield key, name, MappingNode(node.tag, [(nested_key, value)], key.start_mark)
            else:
                problem = f"unknown field with value {_format_node(value)}"
                if len(self.problems) < MAX_SUGGESTIONS:
                    problem += f"; {_suggest_field(text, section)}"
                self.add_problem(key.start_mark, f"{path}: {problem}")
            seen.setdefault(text, key.start_mark)

    def _report_duplicate(self, path: str, first: StreamMark, second: StreamMark) -> None:
        self.add_problem(second, f"{path}: given twice, first in line {first.line + 1}; remove one")

    def _read_field(self, node: Node, kind: type, path: str) -> object:
        """Convert a node to a value, a section or a tuple of sections. On error, record a problem and return None."""
        item_type = next(iter(get_args(kind)), None)
        if is_section(item_type):  # tuple[item, ...]
            if isinstance(node, SequenceNode):
                return tuple(
                    self._read_field(item_node, item_type, f"{path}[{position}]")
                    for position, item_node in enumerate(node.value, 1)
                )
            expected = f"a list of mappings of {', '.join(get_type_hints(item_type))}"
        elif not is_section(kind):
            return self._read_value(node, kind, path)
        elif isinstance(node, MappingNode):
            return self.build_section([node], kind, f"{path}.")
        else:
            expected = f"a mapping of {', '.join(get_type_hints(kind))}; remove the line for the defaults"
        self.add_problem(node.start_mark, f"{path}: found {_format_node(node)}; allowed: {expected}")
        return None

    def _read_value(self, node: Node, kind: type, path: str) -> object:
        """Convert a scalar or list node to the type ``kind``. On error, record a problem and return None."""
        value_text = _format_node(node)
        schema = msgspec.json.schema(kind)
        if isinstance(node, ScalarNode) and is_null_text(node.value) and {"type": "null"} in schema.get("anyOf", ()):
            return None
        with contextlib.suppress(msgspec.ValidationError, ValueError):  # reported below
            value = to_value(node)
            value_text = format_value(value)
            try:
                return msgspec.convert(value, kind)
            except msgspec.ValidationError:
                return msgspec.convert(_coerce(node, value, path, schema), kind)
        self.add_problem(node.start_mark, f"{path}: found {value_text}; allowed: {describe_allowed(schema, path)}")
        return None


def _coerce(node: Node, value: Any, name: str, schema: JsonSchema) -> object:
    """Reinterpret a node's text according to its field's type, for example ``2m`` as 120 seconds.

    Args:
        node: A scalar or sequence node.
        value: The node's standard YAML value, which is returned if no coercion applies.
        name: The field's name, whose suffix may give a time unit.
        schema: The field's JSON Schema.
    """
    if isinstance(node, SequenceNode) and "items" in schema:
        items = zip(node.value, value, strict=True)
        return [_coerce(item_node, item_value, name, schema["items"]) for item_node, item_value in items]
    if isinstance(node, ScalarNode):
        parsed = parse_for_field(node.value, name, schema)
        if parsed is not None:
            return parsed
    return value


def _format_node(node: Node) -> str:
    if isinstance(node, MappingNode):
        return "a mapping"
    if isinstance(node, SequenceNode):
        return "a list"
    text = format_value(node.value)
    is_plain = isinstance(node, ScalarNode) and node.style is None
    unquoted = text[1:-1]
    if is_plain and node.value and unquoted == node.value:
        return unquoted
    return text

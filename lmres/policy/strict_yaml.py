"""Read declared settings from YAML strictly, and report every mistake with its line.

Usual YAML loaders hide mistakes: the last of two equal keys wins silently, ``1:30`` is ninety, ``010`` is eight, ``no``
is false, a merge key or an alias changes a distant field, and a few lines of aliases can fill the memory. The rules
here:

* Size, number of items and depth are limited. This is checked on the flat event stream, before any recursive code runs.
* Anchors, aliases, explicit tags and merge keys are refused, because they make a policy hard to read.
* Unquoted values mean what they mean in YAML 1.2: JSON's numbers, ``true``, ``false``, ``null``. All others are text.
  A text that does not fit its field is read by the field's type (``values``): ``no`` is false only for a switch.
  ``None``, ``none`` and an empty text are ``null`` for a field that may be null.
* A key may have dots: ``a.b: 1`` is ``a: {b: 1}``. Both forms may give fields of one section, but each field only once.
* Editors and web pages put in spaces and quotes that YAML does not know. The spaces are mended, the quotes are named.
* One message lists all mistakes in the order of their lines, each with line, field, value and remedy.

msgspec checks each value against the type of its field.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import MISSING, dataclass, field, fields
from typing import Any, Protocol, TypeGuard, TypeVar, get_args, get_type_hints

import msgspec
import yaml

from lmres.errors import ConfigError
from lmres.policy.messages import describe_allowed, format_value, suggest_name
from lmres.policy.values import JsonSchema, is_null_text, parse_for_field
from lmres.system.formatting import pluralize

MAX_CHARS = 256 * 1024
MAX_EVENTS = 20_000
MAX_DEPTH = 16
MAX_REPORTED = 20

_CURLY_QUOTES = tuple("\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb")
_UNICODE_SPACE = "[\u00a0\u2002-\u200a\u202f\u3000]"
_UNICODE_SPACE_IN_LAYOUT = re.compile(rf"(?:^[ -]*|[:,] *){_UNICODE_SPACE}|{_UNICODE_SPACE} *(?:#|\r?$)", re.MULTILINE)
"""Such a space where it can not be part of a value."""
_URL = re.compile(r"\b(https?://)\S+", re.IGNORECASE)
_TAG = "tag:yaml.org,2002:"
_FLOAT = re.compile(
    r"^(?:[-+]?(?:(?:0|[1-9][0-9]*)(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][-+]?[0-9]+)?|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN))$"
)


class _Loader(yaml.SafeLoader):
    """A loader that gives unquoted values the meaning of YAML 1.2. The first pattern that matches decides."""


_Loader.yaml_implicit_resolvers = {}
_Loader.add_implicit_resolver(f"{_TAG}null", re.compile(r"^(?:~|null|Null|NULL|)$"), ["~", "n", "N", ""])
_Loader.add_implicit_resolver(f"{_TAG}bool", re.compile(r"^(?:true|True|TRUE|false|False|FALSE)$"), list("tTfF"))
_Loader.add_implicit_resolver(f"{_TAG}int", re.compile(r"^[-+]?(?:0|[1-9][0-9]*)$"), list("-+0123456789"))
_Loader.add_implicit_resolver(f"{_TAG}float", _FLOAT, list("-+.0123456789"))


class StrictDumper(yaml.SafeDumper):
    """A writer whose output has the same meaning for this reader and for YAML 1.1 readers."""


# PyYAML recognises a float by its dot, so it would write the text "1e3" without quotes.
StrictDumper.add_implicit_resolver(f"{_TAG}float", _FLOAT, list("-+.0123456789"))


@dataclass(frozen=True, slots=True)
class Section:
    """Base class of a group of settings, whose fields are values, other sections or lists of sections."""

    @classmethod
    def implied(cls, given: Mapping[str, object]) -> Mapping[str, object]:
        """Return the defaults that the given fields change."""
        return {}

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (field, problem) for each broken rule that no type expresses. Each field is valid by itself."""
        return iter(())


AnySection = TypeVar("AnySection", bound=Section)


def _is_section(kind: object) -> TypeGuard[type[Section]]:
    return isinstance(kind, type) and issubclass(kind, Section)


def dotted_fields(section: type[Section]) -> Iterator[tuple[str, type[Section]]]:
    """Yield the dotted name of each field at any depth, and the section that declares it."""
    for name, field_type in get_type_hints(section).items():
        yield name, section
        if _is_section(field_type):
            yield from ((f"{name}.{inner}", owner) for inner, owner in dotted_fields(field_type))


def _suggest_field(name: str, section: type[Section]) -> str:
    """Return the nearest valid name. A field that stands too high is named with its sections."""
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
    """Read the section from a text with one YAML document. Raises ConfigError with every problem found.

    ``version`` names the field that must be there. If its value is wrong, nothing else is reported: a file of another
    version has other fields.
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
        # PyYAML raises these itself, for example for "\UFFFFFFFF".
        reader.add_problem(None, f"not YAML: {error}")

    if parsed is None or reader.problems:
        problems = sorted(reader.problems, key=lambda problem: problem[0])
        lines = [f"line {line}: {text}" for line, text in problems[:MAX_REPORTED]]
        if len(problems) > MAX_REPORTED:
            lines.append(f"and {len(problems) - MAX_REPORTED} more; correct these first")
        raise ConfigError("\n  ".join([f"{source}: {pluralize(len(problems), 'problem')}", *lines]))
    return parsed


class _YamlMark(Protocol):
    """A mark of YAML's parser, of that in Python or in C."""

    line: int


@dataclass(slots=True)
class _SectionReader:
    """Builds sections from nodes, and collects the problems with their lines. ``marks``: where each field is first."""

    problems: list[tuple[int, str]] = field(default_factory=list)
    marks: dict[str, yaml.Mark] = field(default_factory=dict)

    def add_problem(self, mark: _YamlMark | None, text: str) -> None:
        text = _URL.sub(r"\1...", text)  # the secret URL of the webhook may stand under a mistyped name
        line = 1 if mark is None else mark.line + 1
        self.problems.append((line, text))

    def compose(self, text: str) -> yaml.MappingNode | None:
        """Return the root node of the only document, or None after adding a problem."""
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
        depth = 0
        for index, event in enumerate(yaml.parse(text, Loader=_Loader)):
            if isinstance(event, yaml.CollectionStartEvent):
                depth += 1
            elif isinstance(event, yaml.CollectionEndEvent):
                depth -= 1

            if depth > MAX_DEPTH:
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
        """Return whether the document has the right version. If not, this is the only problem."""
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
        """Build the section from all mappings that give fields of it, or return None after adding problems."""
        field_types = get_type_hints(section, include_extras=True)
        values: dict[str, object] = {}
        subsections: dict[str, list[yaml.MappingNode]] = {}
        num_earlier_problems = len(self.problems)

        for node in nodes:
            for key, name, value in self._entries(node, section, prefix):
                path = f"{prefix}{name}"
                if _is_section(field_types[name]) and isinstance(value, yaml.MappingNode):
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
        """Yield key, field and value for each valid key. ``a.b: 1`` gives the field ``a`` the value ``{b: 1}``."""
        field_types = get_type_hints(section)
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
            elif rest and _is_section(field_types.get(name)):
                nested_key = yaml.ScalarNode(key.tag, rest, key.start_mark)
                yield key, name, yaml.MappingNode(node.tag, [(nested_key, value)], key.start_mark)
            else:
                problem = f"unknown field with value {_format_node(value)}"
                self.add_problem(key.start_mark, f"{path}: {problem}; {_suggest_field(text, section)}")
            seen.setdefault(text, key.start_mark)

    def _report_duplicate(self, path: str, first: yaml.Mark, second: yaml.Mark) -> None:
        self.add_problem(second, f"{path}: given twice, first in line {first.line + 1}; remove one")

    def _read_field(self, node: yaml.Node, kind: type, path: str) -> object:
        """Return the value of one field, or None after adding a problem."""
        item_type = next(iter(get_args(kind)), None)
        if _is_section(item_type):  # tuple[item, ...]
            if isinstance(node, yaml.SequenceNode):
                return tuple(
                    self._read_field(item_node, item_type, f"{path}[{position}]")
                    for position, item_node in enumerate(node.value, 1)
                )
            expected = f"a list of mappings of {', '.join(get_type_hints(item_type))}"
        elif not _is_section(kind):
            return self._read_value(node, kind, path)
        elif isinstance(node, yaml.MappingNode):
            return self.build_section([node], kind, f"{path}.")
        else:
            expected = f"a mapping of {', '.join(get_type_hints(kind))}; remove the line for the defaults"
        self.add_problem(node.start_mark, f"{path}: found {_format_node(node)}; allowed: {expected}")
        return None

    def _read_value(self, node: yaml.Node, kind: type, path: str) -> object:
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
            pass  # ValueError: thousands of digits
        self.add_problem(node.start_mark, f"{path}: found {value_text}; allowed: {describe_allowed(schema, path)}")
        return None


def _coerce(node: yaml.Node, value: Any, name: str, schema: JsonSchema) -> object:
    """Return what the node means for a field with this schema, or else its ``value`` in YAML."""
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

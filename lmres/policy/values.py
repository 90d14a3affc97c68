"""Read numbers, durations, switches and names as people write them: ``1e3``, ``1_000``, ``2m``, ``1%``, ``yes``.

The type of a setting decides what a text may mean: ``2m`` is 120 for seconds, and nothing for steps. What could mean
two things (``1,000``, ``1.000`` steps, ``1:30``, ``2M``) is not read. The functions return None then, and the caller
says what is allowed. The patterns are valid in Python and in JSON Schema, so the schema accepts what is read.
"""

import re
from collections.abc import Iterable, Mapping
from fractions import Fraction
from typing import Any, Final, TypeAlias

JsonSchema: TypeAlias = Mapping[str, Any]
"""The schema of one field, as msgspec makes it."""

MAX_CHARS: Final = 100
_SECONDS: Final = {
    name: Fraction(seconds)
    for seconds, names in {
        "0.001": "ms msec millisecond milliseconds",
        "1": "s sec secs second seconds",
        "60": "m min mins minute minutes",
        "3600": "h hr hrs hour hours",
        "86400": "d day days",
    }.items()
    for name in names.split()
}
_BOOLEANS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_NULL_TEXTS: Final = ("none", "")

_DIGITS = "[0-9]+(?:_[0-9]+)*"
_AMOUNT = rf"(?:{_DIGITS}(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][-+]?[0-9]{{1,2}})?"
_NUMBER = f"[-+]?{_AMOUNT}"
_PERCENT = rf"({_AMOUNT})\s*%"
_TERM = rf"({_AMOUNT})\s*({'|'.join(sorted(_SECONDS, key=len, reverse=True))})\s*"
_DURATION = f"(?:{_TERM})+"


def _parse_fraction(text: str) -> Fraction:
    return Fraction(text.replace("_", ""))


def _matches(pattern: str, text: str) -> bool:
    return len(text) <= MAX_CHARS and re.fullmatch(pattern, text.strip()) is not None


def parse_number(text: str, unit: str | None = None) -> float | None:
    """Return the number. With a ``unit`` of time, such as "s" or "minutes", the text may be a duration such as
    ``1h30m``. With "%" it may be a percentage, and the result is a fraction."""
    if _matches(_NUMBER, text):
        return float(text)
    if unit == "%" and _matches(_PERCENT, text):
        return float(_parse_fraction(text.partition("%")[0]) / 100)
    if unit in _SECONDS and _matches(_DURATION, text):
        terms = [(_parse_fraction(amount), _SECONDS[name]) for amount, name in re.findall(_TERM, text)]
        return float(sum(amount * seconds for amount, seconds in terms) / _SECONDS[unit])
    return None


def parse_int(text: str, unit: str | None = None) -> int | None:
    """Like ``number``, for a whole one. In many countries ``1.000`` is a thousand, so it is not read."""
    if _matches(_DURATION, text):
        duration = parse_number(text, unit)
        if duration is not None:
            return int(duration) if duration.is_integer() else None

    if not _matches(_NUMBER, text) or _matches(r"[1-9][0-9]{0,2}\.000", text):
        return None
    exact = _parse_fraction(text)
    return exact.numerator if exact.denominator == 1 else None


def parse_bool(text: str) -> bool | None:
    return _BOOLEANS.get(text.strip().lower())


def is_null_text(text: str) -> bool:
    """Return whether the text stands for no value, as Python and templates print that."""
    return text.strip().lower() in _NULL_TEXTS


def field_unit(name: str, schema: JsonSchema) -> str | None:
    """Return the unit of a field with this JSON Schema. A unit of time stands last in its name."""
    if schema.get("type") != "number":
        return None
    suffix = re.split(r"[._]", name)[-1]
    if suffix in _SECONDS:
        return suffix
    return "%" if schema.get("exclusiveMaximum") == 1 else None


def parse_for_field(text: str, name: str, schema: JsonSchema) -> object:
    """Return what the text means for the field with this name and JSON Schema, or None. Limits are not checked."""
    if "anyOf" in schema:
        for option in schema["anyOf"]:
            value = parse_for_field(text, name, option)
            if value is not None:
                return value
        return None
    if "enum" in schema:
        return _enum_spellings(schema).get(text.strip().lower())
    if re.match(r"\s*[-+]?0[0-9]", text):  # 010 is eight in YAML 1.1
        return None
    match schema["type"]:
        case "boolean":
            return parse_bool(text)
        case "integer":
            return parse_int(text)
        case "number":
            return parse_number(text, field_unit(name, schema))
    return None


def _enum_spellings(schema: JsonSchema) -> dict[str, object]:
    """Return the values of an enum by the words for them."""
    names = {str(value): value for value in schema["enum"]}
    if "warning" in names:
        return {**names, "warn": "warning"}
    return names


def with_text_forms(name: str, schema: JsonSchema) -> JsonSchema:
    """Return the JSON Schema of a field that also accepts the texts that ``meant`` and ``is_null_text`` read."""
    choices = []
    for option in schema.get("anyOf", [schema]):
        if "items" in option:
            choices.append({**option, "items": with_text_forms(name, option["items"])})
        else:
            choices.append(option)
        if pattern := _pattern(name, option):
            choices.append({"type": "string", "pattern": rf"^\s*(?:{pattern})\s*$"})
    if len(choices) > 1:
        return {"anyOf": choices}
    return dict(choices[0])


def _pattern(name: str, schema: JsonSchema) -> str:
    if "enum" in schema:
        return _any_case(_enum_spellings(schema))
    if schema.get("type") == "boolean":
        return _any_case(_BOOLEANS)
    if schema.get("type") == "null":
        return _any_case(_NULL_TEXTS)

    unit = field_unit(name, schema)
    if unit == "%":
        return f"{_NUMBER}|{_PERCENT}"
    if unit:
        return f"{_NUMBER}|{_DURATION}"
    if schema.get("type") in ("integer", "number"):
        return _NUMBER
    return ""


def _any_case(words: Iterable[str]) -> str:
    return "|".join(re.sub("[a-z]", lambda letter: f"[{letter[0]}{letter[0].upper()}]", word) for word in words)

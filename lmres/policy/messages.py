"""What messages say about a value: the value itself, what is allowed instead, and the nearest valid name."""

import difflib
from collections.abc import Iterable

from lmres.policy.values import JsonSchema, field_unit

MAX_SHOWN_CHARS = 80


def format_value(value: object) -> str:
    """Return the value as an error message shows it: one printable line of limited length."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int) and value.bit_length() > 256:
        # Python refuses to print an integer of many thousand digits.
        return "a whole number of more than 70 digits"
    text = repr(value)
    if len(text) <= MAX_SHOWN_CHARS:
        return text
    return f"{text[: MAX_SHOWN_CHARS - 3]}..."


def suggest_name(name: str, valid: Iterable[str]) -> str:
    """Return the end of a message about an unknown name: the nearest valid name, or all valid names."""
    names = sorted(valid)
    # The name is cut because the comparison takes quadratic time.
    matches = difflib.get_close_matches(name[:MAX_SHOWN_CHARS].lower(), names, n=1, cutoff=0.5)
    if matches:
        return f"did you mean '{matches[0]}'?"
    return f"valid here: {', '.join(names)}"


def describe_allowed(schema: JsonSchema, name: str = "") -> str:
    """Say in words which values this JSON Schema of a single value or a list allows. ``name``: that of its field."""
    if "anyOf" in schema:
        return " or ".join(describe_allowed(option, name) for option in schema["anyOf"])
    if "enum" in schema:
        return ", ".join(map(str, schema["enum"]))
    match schema["type"]:
        case "boolean":
            return "true or false"
        case "array":
            return f"a list of: {describe_allowed(schema['items'])}"
        case "string" if "examples" in schema:
            return f"text such as {schema['examples'][0]}"
        case "string":
            return "one line of text (in quotes if it looks like a number)"
        case "null":
            return "null"
    return _describe_number_range(schema, name)


def _describe_number_range(schema: JsonSchema, name: str) -> str:
    if "exclusiveMinimum" in schema:
        lower = f"more than {schema['exclusiveMinimum']}"
    else:
        lower = f"from {schema['minimum']}"
    if "exclusiveMaximum" in schema:
        upper = f"less than {schema['exclusiveMaximum']:.10g}"
    else:
        upper = f"at most {schema['maximum']:.10g}"

    unit = field_unit(name, schema)
    if unit is None:
        alternative = ""
    elif unit == "%":
        alternative = " (or a percentage such as 1%)"
    else:
        alternative = " (or a time such as 30s, 2m, 1h)"

    noun = "whole number" if schema["type"] == "integer" else "number"
    return f"a {noun} {lower}, {upper}{alternative}"

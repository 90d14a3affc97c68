"""Build the parts of validation errors: the offending value, the allowed values, and spelling suggestions."""

import difflib
from collections.abc import Iterable

from lmres.policy.values import JsonSchema, field_unit

MAX_SHOWN_CHARS = 80
MAX_REPORTED = 20
"""The number of problems that one error lists."""


def format_value(value: object) -> str:
    """Format a value for an error message, as one printable line of limited length."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int) and value.bit_length() > 256:
        # Python refuses to convert an integer with thousands of digits to a string.
        return "a whole number of more than 70 digits"
    try:
        text = repr(value)
    except (RecursionError, ValueError):
        return "a value that is too deeply nested or too large"
    if len(text) <= MAX_SHOWN_CHARS:
        return text
    return f"{text[: MAX_SHOWN_CHARS - 3]}..."


def suggest_name(name: str, valid: Iterable[str]) -> str:
    """Return a "did you mean" hint for an unknown name, or list all valid names if none is similar."""
    names = sorted(valid)
    # Truncate the name, because the comparison takes quadratic time.
    matches = difflib.get_close_matches(name[:MAX_SHOWN_CHARS].lower(), names, n=1, cutoff=0.5)
    if matches:
        return f"did you mean '{matches[0]}'?"
    return f"valid here: {', '.join(names)}"


def describe_allowed(schema: JsonSchema, name: str = "") -> str:
    """Describe the values that a field accepts, for an error message.

    Args:
        schema: The JSON Schema of a scalar or list field.
        name: The field's name, whose suffix may give a time unit.
    """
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

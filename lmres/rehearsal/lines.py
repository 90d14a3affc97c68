"""Compare the lines of a file with those of runs without faults.

A line has a *form*, which is its text without the words that contain a digit, and these words are its *fields*. A field
is *noisy* if it differs between the reference runs in any line of that form, as a time does. Noisy fields are ignored.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

_FIELD = re.compile(r"(?<![\w.+-])((?=[\w.+-]*\d)[\w.+-]+(?::[\d.][\w.+-]*)*)")
_Key = tuple[str, tuple[str, ...]]
"""A line's form, and its fields that are not noisy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LineComparison:
    """How the lines of a run differ from those of the references.

    Attributes:
        missing: The lines that all references have, and the run lacks.
        wrong: The run's lines that continue a series of the references with other values.
        unknown: Its other new lines, such as the message of a setup that loads a checkpoint.
        repeated: The lines that it has more often than the references, as after repeated steps.
        is_reordered: Whether it has all lines, but in another order.
        is_noisy: Whether the references differ from each other.
    """

    missing: list[str]
    wrong: list[str]
    unknown: list[str]
    repeated: list[str]
    is_reordered: bool
    is_noisy: bool


def _split(line: str) -> tuple[str, list[str]]:
    parts = _FIELD.split(line)
    return "#".join(part.strip() for part in parts[::2]), parts[1::2]  # the padding of a number depends on its value


def form_of(line: str) -> str:
    form, _ = _split(line)
    return form


def _noisy_fields(references: Sequence[Sequence[str]]) -> set[tuple[str, int]]:
    columns: list[dict[tuple[str, int], Counter[str]]] = []
    for lines in references:
        values: dict[tuple[str, int], Counter[str]] = defaultdict(Counter)
        for form, fields in map(_split, lines):
            for index, field in enumerate(fields):
                values[form, index][field] += 1
        columns.append(values)
    every_column = {column for values in columns for column in values}
    return {column for column in every_column if any(values[column] != columns[0][column] for values in columns)}


def compare_lines(references: Sequence[Sequence[str]], found: Sequence[str]) -> LineComparison:
    noisy = _noisy_fields(references)

    def key_of(line: str) -> _Key:
        form, fields = _split(line)
        return form, tuple(field for index, field in enumerate(fields) if (form, index) not in noisy)

    orders = [list(map(key_of, lines)) for lines in references]
    counts = list(map(Counter, orders))
    required = Counter({key: n for key, n in counts[0].items() if all(each[key] == n for each in counts)})
    found_keys = list(map(key_of, found))
    lacking = required - Counter(found_keys)
    surplus = Counter(found_keys) - counts[0]
    examples = dict(zip(orders[0], references[0], strict=True)) | dict(zip(found_keys, found, strict=True))

    is_repeatable = all(each == counts[0] for each in counts)
    series = Counter(form for form, _ in counts[0])
    new = [key for key in surplus if key not in counts[0] and is_repeatable]
    remaining = iter(found_keys)
    has_one_order = all(order == orders[0] for order in orders)
    return LineComparison(
        missing=[examples[key] for key in lacking.elements()],
        wrong=[examples[key] for key in new if series[key[0]] > 1],
        unknown=[examples[key] for key in new if series[key[0]] <= 1],
        repeated=[examples[key] for key in surplus.elements() if key in required],
        is_reordered=has_one_order and not lacking and not all(key in remaining for key in orders[0]),
        is_noisy=any(list(lines) != list(references[0]) for lines in references),
    )

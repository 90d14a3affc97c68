"""Parses a CSV trace of real faults, which lists the server, the kind, the start and the end of each fault.

``data/README.md`` says where the shipped trace comes from. A custom trace has the same columns, in any order.
``end_days`` may be empty if the fault outlasted the trace.

Spreadsheet exports are accepted. The header row determines the start of the table and the separator. Empty rows,
repeated headers and totals are skipped. The decimal mark, a point or a comma, is inferred from all numbers in the file.
"""

import csv
import io
import math
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from lmres.drill.outages import TracedFault
from lmres.errors import ConfigError
from lmres.policy.load import read_text
from lmres.policy.messages import format_value
from lmres.system.formatting import join_truncated, pluralize

BUILTIN_TRACE = Path(__file__).parent / "data" / "fault_trace.csv"
COLUMNS = ("node", "start_days", "end_days", "level", "kind", "description")
MAX_BYTES = 16 * 1024 * 1024
MAX_TITLE_LINES = 50
_REQUIRED_COLUMNS = ("node", "start_days", "end_days", "kind")
_SEPARATORS = ",;\t|"
_TOTAL_LABEL = re.compile(r"(grand |sub)?totals?\b|sum(me)?\b|gesamt|ergebnis", re.IGNORECASE)
_AMBIGUOUS_NUMBER = re.compile(r"[1-9]\d{0,2}[.,]\d{3}")
"""Matches numbers such as ``1,500``, whose mark could be a decimal mark or a thousands separator."""

_Row = tuple[int, dict[str, str]]
"""A line number, and the line's cells by column name."""


class _BadLine(Exception):
    def __init__(self, line: int, problem: str) -> None:
        super().__init__(f"line {line}: {problem}")


def read_trace(path: str | Path | None = None) -> tuple[TracedFault, ...]:
    """Read a trace file, by default the built-in trace, and return its faults sorted by start time.

    Raises:
        ConfigError: If the file is unreadable or invalid.
    """
    source = BUILTIN_TRACE if path is None else path
    # Names are only compared with each other, so guessing the wrong code page is harmless.
    text = read_text(source, what="trace", max_bytes=MAX_BYTES, fallback_encoding="cp1252")
    return parse_trace(text, source=str(source))


def parse_trace(text: str, *, source: str) -> tuple[TracedFault, ...]:
    """Parse CSV text, and return its faults sorted by start time.

    Raises:
        ConfigError: If the text has no faults or an invalid line. The message names ``source`` and that line.
    """
    lines = io.StringIO(text.lstrip("\ufeff"), newline=None).readlines()
    faults: list[TracedFault] = []
    try:
        if text.strip():
            header_index, separator = _find_header(lines)
            rows = list(_read_rows(lines, header_index, separator))
            decimal_mark = _detect_decimal_mark(rows, separator)
            faults = [_parse_fault(line, cells, decimal_mark) for line, cells in rows]
    except _BadLine as error:
        raise ConfigError(f"trace {source}, {error}") from error
    if not faults:
        expected = f"a line with {','.join(COLUMNS)}, then one for each fault"
        raise ConfigError(f"trace {source}: no faults; expected: {expected}")
    return tuple(sorted(faults, key=lambda fault: fault.start_days))


def _column_names(cells: Iterable[str]) -> list[str]:
    """Normalize header cells to column names. For example, "Start (days)" becomes ``start_days``."""
    return ["_".join(re.findall(r"[^\W_]+", cell.lower())) for cell in cells]


def _find_header(lines: list[str]) -> tuple[int, str]:
    """Return the index of the header line, and the separator that it uses."""
    candidates = [
        (index, separator, [cell.strip(' "\n') for cell in line.split(separator)])
        for index, line in enumerate(lines[: MAX_TITLE_LINES + 1])
        for separator in _SEPARATORS
    ]

    def count_required_columns(candidate: tuple[int, str, list[str]]) -> int:
        _, _, cells = candidate
        return len(set(_REQUIRED_COLUMNS) & set(_column_names(cells)))

    index, separator, cells = max(candidates, key=count_required_columns)
    names = _column_names(cells)
    bad_columns = [name for name in _REQUIRED_COLUMNS if names.count(name) != 1]
    if bad_columns:
        problem = f"found the columns {join_truncated(map(format_value, cells), 20)}; expected: {','.join(COLUMNS)}"
        raise _BadLine(index + 1, f"{problem}; missing or given twice: {', '.join(bad_columns)}")
    return index, separator


def _read_rows(lines: list[str], header_index: int, separator: str) -> Iterator[_Row]:
    """Yield the data rows, skipping empty rows, totals and repeated headers."""
    reader = csv.reader(lines[header_index:], delimiter=separator, skipinitialspace=True, strict=True)
    try:
        names = _column_names(next(reader))
        width = max(index for index, name in enumerate(names, 1) if name)
        for row in reader:
            line = header_index + reader.line_num
            values = [cell.strip() for cell in row]
            cells = dict(zip(names, values, strict=False))
            first_value = next(filter(None, values), "")
            if not first_value or _is_total_row(first_value, cells) or _column_names(values) == names:
                continue
            if len(values) < width or any(values[width:]):
                value_count = pluralize(len(values), "value")
                raise _BadLine(line, f"found {value_count}; expected {width}: {separator.join(names[:width])}")
            yield line, cells
    except csv.Error as error:
        raise _BadLine(header_index + reader.line_num, str(error)) from error


def _is_total_row(first_value: str, cells: dict[str, str]) -> bool:
    """Return whether a row is a spreadsheet's total: it has a label such as "Total", and names no kind of fault."""
    if not _TOTAL_LABEL.match(first_value):
        return False
    kind = _TOTAL_LABEL.sub("", cells.get("kind", ""))
    return not any(map(str.isalpha, kind))


def _detect_decimal_mark(rows: list[_Row], separator: str) -> str:
    """Infer the decimal mark from the first unambiguous number, falling back on the cell separator."""
    numbers = [(line, cells[column]) for line, cells in rows for column in ("start_days", "end_days")]
    for _, text in numbers:
        last_mark = re.search(r"([.,])\d+$", text)
        if last_mark and not _AMBIGUOUS_NUMBER.fullmatch(text):
            return last_mark.group(1)

    ambiguous = [(line, text) for line, text in numbers if "," in text and _AMBIGUOUS_NUMBER.fullmatch(text)]
    if not ambiguous:
        return "."
    if separator == ";" and not any("." in text for _, text in numbers):
        return ","
    line, text = ambiguous[0]
    raise _BadLine(
        line, f"found {format_value(text)}, whose comma may separate decimals or thousands; write 1.5 or 1500"
    )


def _parse_fault(line: int, cells: dict[str, str], decimal_mark: str) -> TracedFault:
    def parse_days(column: str) -> float:
        text = cells[column]
        thousands_mark = "," if decimal_mark == "." else "."
        if re.fullmatch(rf"[1-9]\d{{0,2}}([{thousands_mark}'\u2019\s]\d{{3}})+([{decimal_mark}]\d*)?", text):
            text = re.sub(rf"[^\d{decimal_mark}]", "", text)
        try:
            value = math.nan if thousands_mark in text else float(text.replace(decimal_mark, "."))
        except ValueError:
            value = math.nan
        if not 0 <= value < math.inf:
            expected = f"days since the beginning, such as 3{decimal_mark}25"
            raise _BadLine(line, f"{column}: found {format_value(cells[column])}; expected: {expected}")
        return value

    if not cells["node"]:
        raise _BadLine(line, "node: found nothing; expected: the name of a server in each row, also if it is repeated")
    start_text = cells["start_days"]
    end_text = cells["end_days"]
    start_days = parse_days("start_days")
    end_days = parse_days("end_days") if end_text else math.inf
    if end_days < start_days:
        raise _BadLine(line, f"end_days: found {end_text}; expected: at least start_days, {start_text}")
    return TracedFault(node=cells["node"], start_days=start_days, end_days=end_days, kind=cells["kind"])

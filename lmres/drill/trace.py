"""Parses a CSV trace of real faults, which lists the server, the kind, the start and the end of each fault.

``data/README.md`` says where the shipped trace comes from. A custom trace has the same columns, in any order.
``end_days`` may be empty if the fault outlasted the trace.

The first line names the columns, and determines the separator. Numbers have a decimal point. With semicolons, they have
a decimal comma as in the exports of spreadsheets, unless one such as ``3.25`` shows otherwise. The other mark is an
error, because it may separate thousands.
"""

import csv
import io
import math
import re
from pathlib import Path

from lmres.drill.outages import TracedFault
from lmres.errors import ConfigError
from lmres.policy.load import decode_utf8, read_bytes
from lmres.policy.messages import format_value
from lmres.system.formatting import join_truncated, pluralize

BUILTIN_TRACE = Path(__file__).parent / "data" / "fault_trace.csv"
COLUMNS = ("node", "start_days", "end_days", "level", "kind", "description")
MAX_BYTES = 16 * 1024 * 1024
_REQUIRED_COLUMNS = ("node", "start_days", "end_days", "kind")
_SEPARATORS = ",;\t|"
_MAX_HEADER_CHARS = 1024
_HAS_DECIMAL_POINT = re.compile(r"\d*\.(\d{1,2}|\d{4,})")
"""Matches a number whose point cannot separate thousands."""


def read_trace(path: str | Path | None = None) -> tuple[TracedFault, ...]:
    """Read a trace file, by default the built-in trace, and return its faults sorted by start time.

    Raises:
        ConfigError: If the file is unreadable or invalid.
    """
    source = BUILTIN_TRACE if path is None else path
    data = read_bytes(source, what="trace", max_bytes=MAX_BYTES)
    return parse_trace(decode_utf8(data, source=f"trace {source}"), source=str(source))


def parse_trace(text: str, *, source: str) -> tuple[TracedFault, ...]:
    """Parse CSV text, and return its faults sorted by start time.

    Raises:
        ConfigError: If the text has no faults or an invalid line. The message names ``source`` and that line.
    """
    faults = _parse_table(text, source) if text.strip() else []
    if not faults:
        expected = f"a line with {','.join(COLUMNS)}, then one for each fault"
        raise ConfigError(f"trace {source}: no faults; expected: {expected}")
    return tuple(sorted(faults, key=lambda fault: fault.start_days))


def _parse_table(text: str, source: str) -> list[TracedFault]:
    separator = _find_separator(text[:_MAX_HEADER_CHARS].splitlines()[0], source)
    reader = csv.reader(io.StringIO(text, newline=None), delimiter=separator, skipinitialspace=True, strict=True)
    names: list[str] = []
    rows = []
    line = 1  # where the current row begins; a quoted value may span lines
    try:
        for row in ([cell.strip() for cell in row] for row in reader):
            if not names:
                names = _column_names(row)
            elif any(row):
                rows.append((line, _name_cells(names, row)))
            line = reader.line_num + 1
    except csv.Error as error:
        problem = f'found a quote that does not enclose a whole value ({error}); close it, or write "" for a quote'
        raise ConfigError(f"trace {source}, line {line}: {problem}") from error
    except ValueError as error:
        raise ConfigError(f"trace {source}, line {line}: {error}") from error

    numbers = (cells[column] for _, cells in rows for column in ("start_days", "end_days"))
    decimal_mark = "." if separator != ";" or any(map(_HAS_DECIMAL_POINT.fullmatch, numbers)) else ","
    return [_parse_fault(cells, decimal_mark, f"trace {source}, line {line}") for line, cells in rows]


def _find_separator(header: str, source: str) -> str:
    """Return the separator that yields the most required columns. The name of a column may contain another one."""
    separators = [separator for separator in _SEPARATORS if separator in header]
    if not separators:
        expected = f"{','.join(COLUMNS)}; remove any lines above these names"
        raise ConfigError(f"trace {source}, line 1: found {format_value(header)}; expected: {expected}")

    def count_columns(separator: str) -> int:
        return len(set(map(_column_name, header.split(separator))).intersection(_REQUIRED_COLUMNS))

    return max(separators, key=count_columns)


def _column_name(cell: str) -> str:
    """Normalize a cell of the header, so that "Start (days)" becomes ``start_days``."""
    return "_".join(re.findall(r"[^\W_]+", cell.lower()))


def _column_names(header: list[str]) -> list[str]:
    """Return the normalized names in the header. Raises ValueError if a column is missing."""
    names = list(map(_column_name, header))
    bad_columns = [name for name in _REQUIRED_COLUMNS if names.count(name) != 1]
    if bad_columns:
        raise ValueError(
            f"found the columns {join_truncated(map(format_value, header), 20)}; expected: {','.join(COLUMNS)} in the"
            f" first line; missing or given twice: {', '.join(bad_columns)}"
        )
    while not names[-1]:
        names.pop()
    return names


def _name_cells(names: list[str], row: list[str]) -> dict[str, str]:
    """Return the cells by column name. Raises ValueError if the row does not describe a fault."""
    if len(row) < len(names) or any(row[len(names) :]):
        raise ValueError(f"found {pluralize(len(row), 'value')}; expected {len(names)}: {', '.join(names)}")
    cells = dict(zip(names, row, strict=False))
    for column in ("node", "kind"):
        if not cells[column]:
            raise ValueError(f"{column}: found nothing; expected: a value in each row. Remove any totals and notes")
    return cells


def _parse_fault(cells: dict[str, str], decimal_mark: str, place: str) -> TracedFault:
    def parse_days(column: str) -> float:
        text = cells[column]
        if not re.fullmatch(rf"\+?(?=[{decimal_mark}]?\d)\d{{0,20}}([{decimal_mark}]\d*)?([eE][-+]?\d\d?)?", text):
            raise ConfigError(
                f"{place}: {column}: found {format_value(text)}; expected: days since the beginning, such as"
                f" 1234{decimal_mark}5, without a mark for thousands. Decimal commas need semicolons between the values"
            )
        return float(text.replace(decimal_mark, "."))

    start_days = parse_days("start_days")
    end_days = parse_days("end_days") if cells["end_days"] else math.inf
    if end_days < start_days:
        expected = f"at least start_days, {cells['start_days']}"
        raise ConfigError(f"{place}: end_days: found {cells['end_days']}; expected: {expected}")
    return TracedFault(node=cells["node"], start_days=start_days, end_days=end_days, kind=cells["kind"])

"""Read a trace of real faults: which server failed when, with what, and until when.

``data/README.md`` says where the shipped trace comes from. A file of your own has the same columns, in any order.
``end_days`` may be empty if the fault had not ended.

The file may be as a spreadsheet saves it. The row of the column names says where the table begins, and what separates
its cells. Empty rows, repeated column names and totals are left out. The numbers of the whole file say whether its
decimal mark is a point or a comma.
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
from lmres.policy.messages import shown
from lmres.system.words import counted, first_few

SHIPPED = Path(__file__).parent / "data" / "fault_trace.csv"
COLUMNS = ("node", "start_days", "end_days", "level", "kind", "description")
MAX_BYTES = 16 * 1024 * 1024
MAX_TITLE_LINES = 50
_USED = ("node", "start_days", "end_days", "kind")
_SEPARATORS = ",;\t|"
_TOTAL = re.compile(r"(grand |sub)?totals?\b|sum(me)?\b|gesamt|ergebnis", re.IGNORECASE)
_EITHER = re.compile(r"[1-9]\d{0,2}[.,]\d{3}")
"""A number whose mark may also separate thousands."""

_Row = tuple[int, dict[str, str]]
"""The number of a line, and its cells by column."""


class _BadLine(Exception):
    def __init__(self, line: int, problem: str) -> None:
        super().__init__(f"line {line}: {problem}")


def read_trace(path: str | Path | None = None) -> tuple[TracedFault, ...]:
    """Return the faults of a trace in order of their start; None: the shipped trace. Raises ConfigError."""
    source = SHIPPED if path is None else path
    # Names are only compared with each other, so another code page than the right one does no harm.
    text = read_text(source, what="trace", most_bytes=MAX_BYTES, else_encoding="cp1252")
    return parse_trace(text, source=str(source))


def parse_trace(text: str, *, source: str) -> tuple[TracedFault, ...]:
    """Return the faults of a CSV text in order of their start. Raises ConfigError, which names the line."""
    lines = io.StringIO(text.lstrip("\ufeff"), newline=None).readlines()
    found: list[TracedFault] = []
    try:
        if text.strip():
            first, separator = _table(lines)
            rows = list(_rows(lines, first, separator))
            mark = _decimal_mark(rows, separator)
            found = [_outage(line, cells, mark) for line, cells in rows]
    except _BadLine as error:
        raise ConfigError(f"trace {source}, {error}") from error
    if not found:
        expected = f"a line with {','.join(COLUMNS)}, then one for each fault"
        raise ConfigError(f"trace {source}: no faults; expected: {expected}")
    return tuple(sorted(found, key=lambda outage: outage.start_days))


def _names(cells: Iterable[str]) -> list[str]:
    """Return cells as names of columns: "Start (days)" is start_days."""
    return ["_".join(re.findall(r"[^\W_]+", cell.lower())) for cell in cells]


def _table(lines: list[str]) -> tuple[int, str]:
    """Return the index of the line with the names of the columns, and the separator."""
    tried = [
        (index, separator, [cell.strip(' "\n') for cell in line.split(separator)])
        for index, line in enumerate(lines[: MAX_TITLE_LINES + 1])
        for separator in _SEPARATORS
    ]
    index, separator, cells = max(tried, key=lambda each: len(set(_USED) & set(_names(each[2]))))
    names = _names(cells)
    if wrong := [name for name in _USED if names.count(name) != 1]:
        found = f"found the columns {first_few(map(shown, cells), 20)}; expected: {','.join(COLUMNS)}"
        raise _BadLine(index + 1, f"{found}; missing or given twice: {', '.join(wrong)}")
    return index, separator


def _rows(lines: list[str], first: int, separator: str) -> Iterator[_Row]:
    """Yield the rows that are faults."""
    reader = csv.reader(lines[first:], delimiter=separator, skipinitialspace=True, strict=True)
    try:
        names = _names(next(reader))
        width = max(index for index, name in enumerate(names, 1) if name)
        for row in reader:
            line, values = first + reader.line_num, [cell.strip() for cell in row]
            cells, label = dict(zip(names, values, strict=False)), next(filter(None, values), "")
            is_total = _TOTAL.match(label) and not any(map(str.isalpha, _TOTAL.sub("", cells.get("kind", ""))))
            if not label or is_total or _names(values) == names:
                continue
            if len(values) < width or any(values[width:]):
                found = counted(len(values), "value")
                raise _BadLine(line, f"found {found}; expected {width}: {separator.join(names[:width])}")
            yield line, cells
    except csv.Error as error:
        raise _BadLine(first + reader.line_num, str(error)) from error


def _decimal_mark(rows: list[_Row], separator: str) -> str:
    """Return the last mark of the first number that leaves no doubt."""
    numbers = [(line, cells[column]) for line, cells in rows for column in ("start_days", "end_days")]
    for _, text in numbers:
        if (found := re.search(r"([.,])\d+$", text)) and not _EITHER.fullmatch(text):
            return found[1]
    line, text = next(((line, text) for line, text in numbers if "," in text and _EITHER.fullmatch(text)), (0, ""))
    if text and (separator != ";" or any("." in other for _, other in numbers)):
        raise _BadLine(line, f"found {shown(text)}, whose comma may separate decimals or thousands; write 1.5 or 1500")
    return "," if text else "."


def _outage(line: int, cells: dict[str, str], mark: str) -> TracedFault:
    def days(column: str) -> float:
        text = cells[column]
        other = "," if mark == "." else "."
        if re.fullmatch(rf"[1-9]\d{{0,2}}([{other}'\u2019\s]\d{{3}})+([{mark}]\d*)?", text):
            text = re.sub(rf"[^\d{mark}]", "", text)
        try:
            found = math.nan if other in text else float(text.replace(mark, "."))
        except ValueError:
            found = math.nan
        if not 0 <= found < math.inf:
            wanted = f"days since the beginning, such as 3{mark}25"
            raise _BadLine(line, f"{column}: found {shown(cells[column])}; expected: {wanted}")
        return found

    if not cells["node"]:
        raise _BadLine(line, "node: found nothing; expected: the name of a server in each row, also if it is repeated")
    start = cells["start_days"]
    end = cells["end_days"]
    start_days = days("start_days")
    end_days = days("end_days") if end else math.inf
    if end_days < start_days:
        raise _BadLine(line, f"end_days: found {end}; expected: at least start_days, {start}")
    return TracedFault(node=cells["node"], start_days=start_days, end_days=end_days, kind=cells["kind"])

"""Read a trace of real faults: which server failed when, with what, and until when.

``data/README.md`` says where the shipped trace comes from. A file of your own has the same columns.
``end_days`` may be empty if the fault had not ended.
"""

from __future__ import annotations

import csv
import io
import math
from pathlib import Path

from lmres.drill.outages import Outage
from lmres.errors import ConfigError
from lmres.policy.messages import listed, shown

SHIPPED = Path(__file__).parent / "data" / "fault_trace.csv"
COLUMNS = ("node", "start_days", "end_days", "level", "kind", "description")
MAX_BYTES = 16 * 1024 * 1024


def read_trace(path: str | Path | None = None) -> tuple[Outage, ...]:
    """Return the faults of a trace in order of their start; None: the shipped trace. Raises ConfigError."""
    source = SHIPPED if path is None else Path(path)
    try:
        with source.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
        if len(data) > MAX_BYTES:
            raise ConfigError(f"trace {source}: more than {MAX_BYTES} bytes; give a shorter trace")
        return parse_trace(data.decode("utf-8"), source=str(source))
    except OSError as error:
        raise ConfigError(f"trace {source}: can not be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise ConfigError(f"trace {source}: not UTF-8 text (byte {error.start}); expected: a CSV file") from error


def parse_trace(text: str, *, source: str) -> tuple[Outage, ...]:
    """Return the faults of a CSV text in order of their start. Raises ConfigError, which names the line."""
    rows = csv.reader(io.StringIO(text), strict=True)
    found: list[Outage] = []
    try:
        for number, row in enumerate(rows):
            if number == 0 and tuple(row) != COLUMNS:
                raise ValueError(f"found the columns {listed(list(map(shown, row)))}; expected: {','.join(COLUMNS)}")
            if number > 0 and row:
                found.append(_outage(row))
    except (ValueError, csv.Error) as error:
        raise ConfigError(f"trace {source}, line {rows.line_num}: {error}") from error
    if not found:
        raise ConfigError(
            f"trace {source}: no faults; expected: a line with {','.join(COLUMNS)}, then one for each fault"
        )
    return tuple(sorted(found, key=lambda outage: outage.start_days))


def _outage(row: list[str]) -> Outage:
    """Return the fault in this line. Raises ValueError."""
    if len(row) != len(COLUMNS):
        raise ValueError(f"found {len(row)} values; expected {len(COLUMNS)}: {','.join(COLUMNS)}")
    node, start, end, _level, kind, _description = row
    start_days, end_days = _days("start_days", start), _days("end_days", end) if end else math.inf
    if end_days < start_days:
        raise ValueError(f"end_days: found {end}; expected: at least start_days, {start}")
    return Outage(node=node, start_days=start_days, end_days=end_days, kind=kind)


def _days(column: str, text: str) -> float:
    try:
        days = float(text)
    except ValueError:
        days = math.nan
    if not 0 <= days < math.inf:
        raise ValueError(f"{column}: found {shown(text)}; expected: days since the beginning, such as 3.25")
    return days

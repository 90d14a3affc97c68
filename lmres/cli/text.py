"""Format text for a terminal: escaping, truncation, wrapping and tables.

Text from the store or from a file may contain control characters, so it must pass through ``sanitize`` before it is
printed. ``truncate``, ``wrap`` and ``format_table`` do this themselves. JSON output is exempt, because it is escaped to
ASCII.
"""

import shutil
import sys
import textwrap
import time
from collections.abc import Sequence

DEFAULT_WIDTH = 100
MAX_CHARS = 2000
DIGEST_CHARS = 12
_MIN_CELL_WIDTH = 8
_MAX_CELL_WIDTH = 160
_COLUMN_GAP = "  "


def output_width() -> int:
    """Return the terminal's width clamped to 72-200 columns, or ``DEFAULT_WIDTH`` if stdout is not a terminal."""
    if not sys.stdout.isatty():
        return DEFAULT_WIDTH
    terminal_width = shutil.get_terminal_size(fallback=(DEFAULT_WIDTH, 24)).columns
    return max(72, min(200, terminal_width))


def sanitize(value: object) -> str:
    """Return the first ``MAX_CHARS`` characters of the value as one line, with unprintable ones escaped."""
    text = str(value)
    escaped = "".join(
        char if char.isprintable() else char.encode("unicode_escape").decode() for char in text[:MAX_CHARS]
    )
    if len(text) > MAX_CHARS:
        return f"{escaped}.."
    return escaped


def truncate(text: str, width: int) -> str:
    """Sanitize the text and shorten it to ``width`` characters, ending with ".." if it was too long."""
    text = sanitize(text)
    if len(text) <= width:
        return text
    return f"{text[: max(0, width - 2)]}.."


def wrap(text: str, *, width: int, indent: str = "", hanging: str | None = None) -> list[str]:
    """Sanitize the text and wrap it into one or more lines.

    Args:
        text: The text to wrap.
        width: The maximum line length, including the indentation. Longer words are broken.
        indent: The prefix of the first line.
        hanging: The prefix of the remaining lines. Defaults to ``indent``.
    """
    if hanging is None:
        hanging = indent
    lines = textwrap.wrap(sanitize(text), width, initial_indent=indent, subsequent_indent=hanging)
    return lines or [indent.rstrip()]


def wrap_item(text: str, width: int, depth: int) -> list[str]:
    """Wrap a list item, indenting its first line by ``depth`` spaces and the remaining lines by two more."""
    return wrap(text, width=width, indent=" " * depth, hanging=" " * (depth + 2))


def bullet_section(title: str, entries: Sequence[str], width: int) -> list[str]:
    """Format a bulleted list below a title, or nothing if there are no entries."""
    if not entries:
        return []
    lines = ["", title]
    for entry in entries:
        lines += wrap(entry, width=width, indent="- ", hanging="  ")
    return lines


def format_optional(value: object) -> str:
    """Format a value for a table cell, showing None as "-"."""
    return "-" if value is None else str(value)


def format_table(
    rows: Sequence[Sequence[str]], *, width: int, shrink: Sequence[int] = (), indent: str = ""
) -> list[str]:
    """Sanitize the cells and align them in columns, returning one line per row.

    Args:
        rows: The rows, including the header. All must have the same number of cells.
        width: The target width. The table exceeds it if the columns cannot shrink enough.
        shrink: The indices of the columns that may be truncated to fit. The widest is truncated first.
        indent: The prefix of every line.
    """
    rows = [[truncate(cell, _MAX_CELL_WIDTH) for cell in row] for row in rows]
    num_columns = len(rows[0])
    widths = [max(len(row[column]) for row in rows) for column in range(num_columns)]

    available_width = width - len(indent) - len(_COLUMN_GAP) * (num_columns - 1)
    while sum(widths) > available_width:
        widest = max(shrink, key=lambda column: widths[column], default=None)
        if widest is None or widths[widest] <= _MIN_CELL_WIDTH:
            break
        widths[widest] -= 1

    lines = []
    for row in rows:
        cells = [truncate(cell, cell_width).ljust(cell_width) for cell, cell_width in zip(row, widths, strict=True)]
        lines.append((indent + _COLUMN_GAP.join(cells)).rstrip())
    return lines


def format_seconds(value: float | None) -> str:
    """Format seconds with two decimals, or "-" if not known."""
    return "-" if value is None else f"{value:.2f}"


def format_timestamp(unix_s: float, now_s: float | None = None) -> str:
    """Format a Unix time in the local time zone.

    If the current time ``now_s`` is given, use a short form that omits the zone, and also the date if it is today.
    """
    local_time = time.localtime(unix_s)
    if now_s is None:
        return time.strftime("%Y-%m-%d %H:%M:%S %Z", local_time)

    today = time.localtime(now_s)
    if (local_time.tm_year, local_time.tm_yday) == (today.tm_year, today.tm_yday):
        return time.strftime("%H:%M:%S", local_time)
    return time.strftime("%b %d %H:%M", local_time)

"""Read the event files of agents."""

from collections.abc import Iterable, Iterator
from pathlib import Path

from lmres.errors import ConfigError, RecordError
from lmres.observer.events import AgentEvent, parse_event
from lmres.observer.run import Unreadable
from lmres.policy.messages import format_value

FILE_NAME = "events.jsonl"
MAX_LINE_BYTES = 1 << 20
MAX_PROBLEMS = 100


def read_events(paths: Iterable[str | Path]) -> tuple[list[AgentEvent], tuple[Unreadable, ...]]:
    """Read event files, given directly or by their folder. Raises ConfigError for any other path.

    Returns the events about incidents in order of time, and the unreadable lines, for example the last line of an agent
    that was killed while it wrote.
    """
    events: list[AgentEvent] = []
    problems: list[Unreadable] = []
    unique_files = dict.fromkeys(file for path in paths for file in _find_event_files(path))
    for path in unique_files:
        try:
            for line_number, line in enumerate(_read_lines(path), 1):
                try:
                    event = parse_event(line)
                except RecordError as error:
                    if len(problems) < MAX_PROBLEMS:
                        problems.append(Unreadable(key=f"{path} line {line_number}", problem=str(error)))
                    continue
                if event.is_relevant:
                    events.append(event)
        except OSError as error:
            raise ConfigError(f"--events {path}: cannot be read ({error.strerror})") from error

    return sorted(events, key=lambda event: event.time), tuple(problems)


def _find_event_files(location: str | Path) -> list[Path]:
    """Return the file, or that in the folder. Before it comes its older part, if the agent has rotated it."""
    path = Path(location)
    if path.is_dir():
        current = path / FILE_NAME
        problem = f"no {FILE_NAME} in the directory"
    else:
        current = path
        problem = "no such file"

    rotated = Path(f"{current}.1")
    existing = [file for file in (rotated, current) if file.is_file()]
    if not existing:
        raise ConfigError(
            f"--events {format_value(str(path))}: {problem}; pass an agent's state_dir or its {FILE_NAME}"
        )
    return existing


def _read_lines(path: Path) -> Iterator[bytes]:
    """Yield the lines. One that is too long for an event is cut, because the path may be a checkpoint by mistake."""
    with path.open("rb") as file:
        while line := file.readline(MAX_LINE_BYTES):
            yield line
            while line and not line.endswith(b"\n"):
                line = file.readline(MAX_LINE_BYTES)

"""Read the ``events.jsonl`` files that agents write, so that a run can be analyzed without its store."""

from collections.abc import Iterable, Iterator
from pathlib import Path

from lmres.errors import ConfigError, RecordError
from lmres.observer.agent_event import AgentEvent
from lmres.observer.events import parse_event
from lmres.observer.run import Unreadable
from lmres.policy.messages import format_value

FILE_NAME = "events.jsonl"
MAX_LINE_BYTES = 1 << 20
MAX_PROBLEMS = 100


def read_events(paths: Iterable[str | Path]) -> tuple[list[AgentEvent], tuple[Unreadable, ...]]:
    """Read the incident-related events from agents' event files.

    Args:
        paths: Event files, or the state directories that contain them.

    Returns:
        The events in chronological order, and up to ``MAX_PROBLEMS`` lines that could not be parsed, such as the last
        line of an agent that was killed in the middle of a write.

    Raises:
        ConfigError: If a path does not lead to a readable file.
    """
    events: list[AgentEvent] = []
    problems: list[Unreadable] = []
    unique_files = dict.fromkeys(file for path in paths for file in _require_event_files(path))
    for path in unique_files:
        try:
            for line_number, line in enumerate(read_lines(path), 1):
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


def find_event_files(path: Path) -> list[Path]:
    """Resolve a file or state directory to its event file, preceded by the rotated file if there is one."""
    current = path / FILE_NAME if path.is_dir() else path
    return [file for file in (Path(f"{current}.1"), current) if file.is_file()]


def _require_event_files(location: str | Path) -> list[Path]:
    path = Path(location)
    existing = find_event_files(path)
    if not existing:
        problem = f"no {FILE_NAME} in the directory" if path.is_dir() else "no such file"
        raise ConfigError(
            f"--events {format_value(str(path))}: {problem}; pass an agent's state_dir or its {FILE_NAME}"
        )
    return existing


def read_lines(path: Path) -> Iterator[bytes]:
    """Yield the file's lines, truncated to ``MAX_LINE_BYTES`` in case the user passed a checkpoint by mistake."""
    with path.open("rb") as file:
        while line := file.readline(MAX_LINE_BYTES):
            yield line
            while line and not line.endswith(b"\n"):
                line = file.readline(MAX_LINE_BYTES)

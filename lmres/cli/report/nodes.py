"""Find the state directories that the agents of a run have on this host."""

import os
import socket
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from lmres.errors import RecordError
from lmres.observer.event_files import find_event_files, read_lines
from lmres.observer.events import parse_event
from lmres.rendezvous.launch_record import LaunchRecord, read_launch_record


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeFiles:
    """What one agent has left.

    Attributes:
        state_dir: The directory with its events. It may have been copied from another host.
        event_files: The files with its events, the oldest first.
        launch: The description of its launch, unless that is missing.
        changed_s: When it last wrote an event, in Unix seconds.
    """

    run_id: str
    node_id: str
    state_dir: Path
    event_files: tuple[Path, ...]
    launch: LaunchRecord | None
    changed_s: float

    @property
    def is_local(self) -> bool:
        """Whether this user's agent wrote the directory on this host, so that the paths in ``launch`` are its files."""
        return self.launch is not None and self.launch.host == socket.gethostname() and is_private(self.state_dir)


def is_private(folder: Path) -> bool:
    """Return whether a folder exists, and only this user can have written its files."""
    try:
        status = folder.lstat()
    except (OSError, ValueError):
        return False
    return status.st_uid == os.geteuid() and not status.st_mode & 0o022


def default_state_dirs() -> list[Path]:
    """Return this user's state directories in the place that an agent with this environment would choose."""
    runtime_dir = os.environ.get("XDG_RUNTIME_DIR", "")
    pattern = f"lmres-{os.geteuid()}-*"
    places = dict.fromkeys(Path(place) for place in (runtime_dir, tempfile.gettempdir()) if place)
    return [folder for place in places for folder in sorted(place.glob(pattern)) if is_private(folder)]


def read_node(location: Path) -> NodeFiles | None:
    """Describe a state directory or an event file. Return None if it has neither an event nor a launch record."""
    state_dir = location if location.is_dir() else location.parent
    launch = read_launch_record(state_dir)
    files = tuple(find_event_files(location))
    ids = (launch.run_id, launch.node_id) if launch is not None else _first_ids(files)
    if ids is None:
        return None
    changed_s = max([launch.time if launch is not None else 0.0, *(file.stat().st_mtime for file in files)])
    run_id, node_id = ids
    return NodeFiles(
        run_id=run_id, node_id=node_id, state_dir=state_dir, event_files=files, launch=launch, changed_s=changed_s
    )


def _first_ids(files: Iterable[Path]) -> tuple[str, str] | None:
    for line in (line for file in files for line in read_lines(file)):
        try:
            event = parse_event(line)
        except RecordError:  # an agent was killed while it wrote
            continue
        return event.run_id, event.node_id
    return None


def newest_run_id(nodes: Iterable[NodeFiles]) -> str | None:
    """Return the id of the run that was active last, preferring those that were started in the working directory."""
    working_dir = os.path.realpath("/proc/self/cwd")

    def order(node: NodeFiles) -> tuple[bool, float]:
        return node.launch is not None and node.launch.working_dir == working_dir, node.changed_s

    newest = max(nodes, key=order, default=None)
    return None if newest is None else newest.run_id

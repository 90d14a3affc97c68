"""The file in which an agent describes its launch, so that ``lmres report`` can do so after the run has ended."""

from pathlib import Path
from typing import Any, Final

import msgspec

from lmres.rendezvous.protocol.codec import parse_json

FILE_NAME: Final = "launch.json"


class LaunchRecord(msgspec.Struct, frozen=True, kw_only=True):
    """How the newest agent of a state directory was launched. Its texts have passed the filter for credentials.

    Attributes:
        time: When the agent started, in Unix seconds.
        environment: The variables that configure torch, its backends and lmres, each as ``NAME=value``.
        policy: The effective policy, or None if the run has none.
        output_files: The regular files to which the agent's standard output and error go.
        worker_log_dir: The directory for torchrun's files with the workers' output, once workers have started.
    """

    time: float
    run_id: str
    node_id: str
    host: str
    pid: int
    command: str
    working_dir: str
    environment: list[str]
    versions: dict[str, str | None]
    endpoint: str
    store_type: str
    min_nodes: int
    max_nodes: int
    workers_per_node: int
    failure_domain: str
    policy: dict[str, Any] | None
    checkpoint_dir: str | None
    output_files: list[str]
    worker_log_dir: str | None = None


def read_launch_record(state_dir: Path) -> LaunchRecord | None:
    """Return the record in a state directory, or None if it has no readable one."""
    try:
        return msgspec.convert(parse_json((state_dir / FILE_NAME).read_text()), LaunchRecord)
    except (OSError, ValueError, msgspec.ValidationError):
        return None

"""Simulates a multi-node run on one host, by giving each agent its own node id and state folder.

    FOLDER/NAME/log.txt    the output of an agent and its workers
    FOLDER/NAME/state/     its state folder, with events.jsonl

An environment variable marks every process of the run. ``Cluster.close`` kills only the marked processes.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Generic, Protocol, TypeVar

import psutil

from lmres.errors import ExitCode, LmresError
from lmres.observer.events import EventFields
from lmres.system.addresses import free_port

PROGRAM = Path(__file__).with_name("program.py")
TORCHRUN = ("-m", "torch.distributed.run")
C10D = {"--rdzv-backend": "c10d", "--rdzv-conf": ""}
"""Options that start plain torchrun instead of ``lmres``."""
MARK = "LMRES_CLUSTER"
"""The environment variable that identifies the processes of a cluster."""
BOUND_S = 180.0
"""The default timeout of the wait functions."""
POLL_S = 0.02
_LOG_TAIL_CHARS = 4000

T = TypeVar("T")


class ClusterError(LmresError):
    """The run did not behave as expected in time."""

    exit_code = ExitCode.TRAINING_FAILED


class AgentProcess(Protocol):
    """The part of ``subprocess.Popen`` that is used here."""

    pid: int

    def poll(self) -> int | None: ...

    def wait(self, timeout: float) -> int: ...

    def kill(self) -> None: ...


def wait_until(what: str, condition: Callable[[], T | None], timeout_s: float = BOUND_S) -> T:
    """Poll a condition until it returns a truthy value, and return that value.

    Args:
        what: A description of the condition, for the error message.
        condition: The function to poll.
        timeout_s: How long to wait.

    Raises:
        ClusterError: If the timeout expires.
    """
    deadline_s = time.monotonic() + timeout_s
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > deadline_s:
            raise ClusterError(f"timed out: waited {timeout_s:.0f} s for: {what}")
        time.sleep(POLL_S)


def exit_on_signals() -> None:
    """Convert SIGTERM, SIGHUP and SIGINT into SystemExit, so that ``Cluster.close`` runs.

    Call this from the main thread of a command.
    """
    signals = (signal.SIGTERM, signal.SIGHUP, signal.SIGINT)

    def raise_exit(number: int, _frame: object) -> None:
        for signum in signals:  # a second signal must not interrupt the cleanup
            signal.signal(signum, signal.SIG_IGN)
        raise SystemExit(128 + number)

    for signum in signals:
        signal.signal(signum, raise_exit)


class GrowingFile(Generic[T]):
    """Follows a file that is being appended to, reading and parsing each complete line once.

    It supports the rotation of ``events.jsonl``, in which the old file gets the suffix ``.1``.
    """

    def __init__(self, path: Path, parse: Callable[[str], T]) -> None:
        self._path = path
        self._parse = parse
        self._offset = 0
        self._lines: list[T] = []

    def lines(self) -> list[T]:
        """Return all parsed lines so far, except those consumed through ``new``."""
        self._lines += self.new()
        return self._lines

    def new(self) -> list[T]:
        """Return the lines that were appended since the last read, without retaining them."""
        lines: list[T] = []
        with contextlib.suppress(FileNotFoundError):
            if self._path.stat().st_size < self._offset:
                lines += self._read_remaining(Path(f"{self._path}.1"))
                self._offset = 0
            lines += self._read_remaining(self._path)
        return lines

    def _read_remaining(self, path: Path) -> list[T]:
        """Parse the complete lines after the current offset, and advance the offset."""
        with path.open("rb") as file:
            file.seek(self._offset)
            data = file.read()
        complete_lines = data[: data.rfind(b"\n") + 1]
        self._offset += len(complete_lines)
        return list(map(self._parse, complete_lines.decode(errors="replace").splitlines()))


@dataclass
class Node:
    """A handle to one agent and its workers, for reading their output and killing them."""

    name: str
    folder: Path
    process: AgentProcess

    def __post_init__(self) -> None:
        self._log = GrowingFile(self.log_path, str)
        self._events: GrowingFile[EventFields] = GrowingFile(self.state_dir / "events.jsonl", json.loads)

    @property
    def state_dir(self) -> Path:
        return self.folder / "state"

    @property
    def log_path(self) -> Path:
        return self.folder / "log.txt"

    @property
    def log(self) -> str:
        return self.log_path.read_text(errors="replace")

    def log_lines(self) -> list[str]:
        return self._log.lines()

    @property
    def is_alive(self) -> bool:
        return self.process.poll() is None

    def events(self, name: str | None = None, **match: object) -> list[EventFields]:
        """Return this agent's events in order, filtered by name and by the field values in ``match``."""
        events = self._events.lines()
        if name is not None:
            events = [event for event in events if event["event"] == name]
        return [event for event in events if all(event.get(key) == value for key, value in match.items())]

    def wait_event(self, name: str, timeout_s: float = BOUND_S, **match: object) -> EventFields:
        """Wait for the first event with the given name and field values, and return it.

        Raises:
            ClusterError: If the timeout expires or the agent exits first. The message includes the tail of every log.
        """

        def first_match() -> EventFields | None:
            exit_code = self.process.poll()  # poll first: the agent may exit right after it writes the event
            events = self.events(name, **match)
            if events:
                return events[0]
            if exit_code is not None:
                raise ClusterError(f"{self.name} exited with code {exit_code}, without the event {name} {match or ''}")
            return None

        try:
            return wait_until(f"event {name} {match or ''} of {self.name}", first_match, timeout_s)
        except ClusterError as error:
            # Include the logs of all nodes, because the cause may be on another node.
            raise ClusterError(f"{error}\n{ends_of_logs(self.folder.parent)}") from None

    def wait_step(self, step: int, timeout_s: float = BOUND_S) -> None:
        """Wait until a worker of this node prints a line that starts with ``step N`` for the given step."""
        prefix = f"step {step}"
        wait_until(
            f"{prefix} of {self.name}",
            lambda: any(line == prefix or line.startswith(f"{prefix} ") for line in self.log_lines()),
            timeout_s,
        )

    def worker_pids(self, generation: int) -> list[int]:
        """Wait until this node starts a generation, and return the process ids of its workers."""
        return list(self.wait_event("generation_started", generation=generation)["pids"])

    def wait_exit(self, timeout_s: float = BOUND_S) -> int:
        """Wait for the agent to exit, and return its exit code."""
        try:
            return self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise ClusterError(f"{self.name} did not exit within {timeout_s} s\n{ends_of_logs(self.folder)}") from None

    def store_pid(self) -> int | None:
        """Return the store's process id from this agent's log, or None if the agent did not start the store."""
        for line in self.log_lines():
            if "hosts the store at" in line:
                after_marker = line.rsplit("(pid ", 1)[1]
                return int(after_marker.partition(")")[0])
        return None

    def kill(self) -> None:
        """Kill only the agent process, not its descendants."""
        self.process.kill()

    def kill_node(self) -> float:
        """Simulate a power loss by killing the agent and all its descendants.

        The store is spared, as if it ran on another host.

        Returns:
            The Unix time of the kill.
        """
        descendants = psutil.Process(self.process.pid).children(recursive=True)
        victims = [self.process.pid, *(process.pid for process in descendants)]
        store_pid = self.store_pid()
        killed_at_s = time.time()
        for pid in victims:
            if pid != store_pid:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        return killed_at_s

    def signal(self, number: int) -> None:
        os.kill(self.process.pid, number)


def ends_of_logs(folder: Path) -> str:
    """Return the tail of each log in the folder of a node or a cluster.

    The search is not recursive, because deeper folders can disappear during a run.
    """
    logs = sorted([*folder.glob("log.txt"), *folder.glob("*/log.txt")])
    return "\n".join(f"--- {path.parent.name}:\n{path.read_text(errors='replace')[-_LOG_TAIL_CHARS:]}" for path in logs)


@dataclass
class Cluster:
    """Starts and controls the agents of one run on this host. As a context manager, it kills them on exit.

    Attributes:
        folder: The folder for the nodes' logs and state.
        nnodes: The value of torchrun's ``--nnodes``.
        nproc: The number of workers per node.
        max_restarts: The value of torchrun's ``--max-restarts``.
        endpoint: The rendezvous endpoint. Defaults to a free loopback port.
        policy: The policy as YAML text or as a ``Path``, or None to run without a policy.
        env: Additional environment variables for all nodes.
        run_id: The rendezvous id. Defaults to a random id.
        program: The training script and its arguments. Defaults to a copy of ``PROGRAM``.
        python: The interpreter that runs torchrun.
        own_tmp: Whether to point ``TMPDIR`` at a folder that ``close`` removes, because torch leaves temporary files
            behind.
        nodes: All nodes started so far, by name. A restarted node has the key ``NAME#N``.
    """

    folder: Path
    nnodes: str = "2:3"
    nproc: int = 1
    max_restarts: int = 10
    endpoint: str = ""
    policy: str | Path | None = None
    env: dict[str, str] = field(default_factory=dict)
    run_id: str = field(default_factory=lambda: uuid.uuid4().hex[:8])
    program: Sequence[str] = ()
    python: str = sys.executable
    own_tmp: bool = True
    nodes: dict[str, Node] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        self.endpoint = self.endpoint or f"127.0.0.1:{free_port()}"
        self.mark = uuid.uuid4().hex
        if not self.program:
            # Run a copy, because variables in the files of lmres are not captured.
            self.program = (str(shutil.copy(PROGRAM, self.folder)),)
        if isinstance(self.policy, str):
            path = self.folder / "policy.yaml"
            path.write_text(self.policy)
            self.policy = path

    def __enter__(self: T) -> T:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    # -- starting -----------------------------------------------------------------------------------------------------

    def arguments(
        self, name: str, conf: Mapping[str, str | None] | None = None, args: Mapping[str, str] | None = None
    ) -> list[str]:
        """Return torchrun's command-line arguments for a node.

        Args:
            name: The node id.
            conf: ``--rdzv-conf`` options to add or override. A value of None removes the option.
            args: torchrun flags to add or override.
        """
        options = {
            "node_id": name,
            "state_dir": str(self.folder / name / "state"),
            "lm_resiliency_worker_config": None if self.policy is None else str(self.policy),
            **(conf or {}),
        }
        flags = {
            "--nnodes": self.nnodes,
            "--nproc-per-node": str(self.nproc),
            "--max-restarts": str(self.max_restarts),
            "--rdzv-backend": "lm_resiliency",
            "--rdzv-endpoint": self.endpoint,
            "--rdzv-id": self.run_id,
            "--rdzv-conf": ",".join(f"{key}={value}" for key, value in options.items() if value is not None),
            **(args or {}),
        }
        return [*(f"{key}={value}" for key, value in flags.items()), *self.program]

    def start(
        self,
        name: str,
        *,
        conf: Mapping[str, str | None] | None = None,
        args: Mapping[str, str] | None = None,
        env: Mapping[str, str] | None = None,
        prefix: Sequence[str] = (),
    ) -> Node:
        """Start an agent, without waiting for it to join.

        Args:
            name: The node id. Reuse a name to simulate a node that comes back.
            conf: ``--rdzv-conf`` options to add or override. A value of None removes the option.
            args: torchrun flags to add or override.
            env: Additional environment variables for this node.
            prefix: A wrapper command to prepend to the command line.
        """
        earlier_starts = [key for key in self.nodes if key == name or key.startswith(f"{name}#")]
        key = name
        if earlier_starts:
            key = f"{name}#{len(earlier_starts)}"
        conf = {"state_dir": str(self.folder / key / "state"), **(conf or {})}
        command = [*prefix, self.python, *TORCHRUN, *self.arguments(name, conf, args)]
        return self.run(key, command, env, name=name)

    def run(self, key: str, command: list[str], env: Mapping[str, str] | None = None, *, name: str = "") -> Node:
        """Start an arbitrary command as a node of this cluster.

        Args:
            key: The node's key in ``nodes``, and the name of its folder.
            command: The command line.
            env: Additional environment variables for this node.
            name: The name of the node. Defaults to ``key``.
        """
        folder = self.folder / key
        folder.mkdir(exist_ok=True)

        # The caller may itself run under torchrun, or have its variables set.
        inherited_env = {k: v for k, v in os.environ.items() if not k.startswith(("PET_", "TORCHELASTIC_"))}
        default_env = {"OMP_NUM_THREADS": "1", "LMRES_SET_ASIDE_IN": str(self.folder)}
        node_env = {**inherited_env, **default_env, **self.env, **(env or {}), MARK: self.mark}
        if self.own_tmp:
            tmp_dir = self.folder / "tmp"
            tmp_dir.mkdir(exist_ok=True)
            node_env["TMPDIR"] = str(tmp_dir)

        with (folder / "log.txt").open("wb") as log:
            process = self.spawn(command, node_env, log.fileno())
        self.nodes[key] = Node(name=name or key, folder=folder, process=process)
        return self.nodes[key]

    def spawn(self, command: list[str], env: dict[str, str], output: int) -> AgentProcess:
        """Start a process in a new session, sending its stdout and stderr to the file descriptor ``output``."""
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=env, start_new_session=True
        )

    def form(self, *names: str) -> list[Node]:
        """Start the named agents in order, and wait until the run has formed.

        The first agents, up to the minimum of ``nnodes``, run generation 1. The rest become standbys.
        """
        nodes = []
        num_active = int(self.nnodes.split(":")[0])
        for number, name in enumerate(names, 1):
            nodes.append(self.start(name))
            if number < len(names) or len(names) > num_active:
                nodes[-1].wait_event("agent_joined")
        for node in nodes[:num_active]:
            node.wait_event("generation_started", generation=1)
        for node in nodes[num_active:]:
            node.wait_event("agent_parked")
        return nodes

    # -- reading ------------------------------------------------------------------------------------------------------

    def all_events(self, name: str, **match: object) -> list[EventFields]:
        """Return the matching events of all nodes, sorted by time."""
        events = [event for node in self.nodes.values() for event in node.events(name, **match)]
        return sorted(events, key=lambda event: float(event["time"]))

    def living(self) -> list[Node]:
        """Return the nodes whose agent is still running."""
        return [node for node in self.nodes.values() if node.is_alive]

    def active(self, generation: int) -> dict[int, Node]:
        """Return the live nodes that have started workers in the given generation, by slot."""
        nodes_by_slot = {}
        for node in self.living():
            for event in node.events("generation_started", generation=generation):
                nodes_by_slot[event["slot"]] = node
        return dict(sorted(nodes_by_slot.items()))

    def is_warm(self, generation: int) -> bool:
        """Return whether all live agents have prepared warm workers for a restart, which takes a few seconds."""
        return all(node.events("warm_workers_ready", generation=generation) for node in self.living())

    # -- ending -------------------------------------------------------------------------------------------------------

    def processes(self) -> list[psutil.Process]:
        """Return all live processes whose environment marks them as part of this cluster."""
        processes = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.environ().get(MARK) == self.mark and process.status() != psutil.STATUS_ZOMBIE:
                    processes.append(process)
        return processes

    def close(self) -> None:
        """Kill all processes of this cluster, and remove its temporary files. Never blocks indefinitely."""
        for node in self.living():
            node.kill()
        for _ in range(5):  # a process may start another one before it is killed
            remaining = self.processes()
            for process in remaining:
                with contextlib.suppress(psutil.Error):
                    process.kill()
            for node in self.nodes.values():
                with contextlib.suppress(subprocess.TimeoutExpired):
                    node.process.wait(10)
            if not remaining:
                break
        shutil.rmtree(self.folder / "tmp", ignore_errors=True)

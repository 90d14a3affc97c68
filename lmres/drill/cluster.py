"""A run whose agents are all on this host, each with its own node id and state folder, as if it had a host for itself.

    FOLDER/NAME/log.txt    the output of an agent and its workers
    FOLDER/NAME/state/     its state folder, with events.jsonl

Every process of the run has a mark in its environment. ``close`` kills the processes with this mark, and no others.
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
BOUND_S = 180.0
"""How long to wait for an event, unless the caller says something else."""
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
    """Wait for the condition's first true value and return it. Raises ClusterError, which names ``what``."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > deadline_s:
            raise ClusterError(f"timed out: waited {timeout_s:.0f} s for: {what}")
        time.sleep(POLL_S)


def exit_on_signals() -> None:
    """Turn SIGTERM, SIGHUP and Ctrl-C into SystemExit, so that ``Cluster.close`` runs. For the main thread of a
    command."""
    signals = (signal.SIGTERM, signal.SIGHUP, signal.SIGINT)

    def raise_exit(number: int, _frame: object) -> None:
        for signum in signals:  # a second signal must not interrupt the cleanup
            signal.signal(signum, signal.SIG_IGN)
        raise SystemExit(128 + number)

    for signum in signals:
        signal.signal(signum, raise_exit)


class GrowingFile(Generic[T]):
    """The complete lines of a file that grows. Each is read and parsed once.

    Events continue in a new file when ``events.jsonl`` is too long. The old one then has the ending ``.1``.
    """

    def __init__(self, path: Path, parse: Callable[[str], T]) -> None:
        self._path = path
        self._parse = parse
        self._offset = 0
        self._lines: list[T] = []

    def lines(self) -> list[T]:
        self._lines += self.new()
        return self._lines

    def new(self) -> list[T]:
        """Return the lines that came since the last call. They are not kept."""
        lines: list[T] = []
        with contextlib.suppress(FileNotFoundError):
            if self._path.stat().st_size < self._offset:
                lines += self._read_remaining(Path(f"{self._path}.1"))
                self._offset = 0
            lines += self._read_remaining(self._path)
        return lines

    def _read_remaining(self, path: Path) -> list[T]:
        """Return the lines of the file after those that were read."""
        with path.open("rb") as file:
            file.seek(self._offset)
            data = file.read()
        complete_lines = data[: data.rfind(b"\n") + 1]
        self._offset += len(complete_lines)
        return list(map(self._parse, complete_lines.decode(errors="replace").splitlines()))


@dataclass
class Node:
    """One agent with its workers."""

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
        """Return the events of this agent with this name and these fields, in order."""
        events = self._events.lines()
        if name is not None:
            events = [event for event in events if event["event"] == name]
        return [event for event in events if all(event.get(key) == value for key, value in match.items())]

    def wait_event(self, name: str, timeout_s: float = BOUND_S, **match: object) -> EventFields:
        """Wait for the first such event. Raises ClusterError with the end of all logs if there is none in time, or if
        the agent has ended."""

        def first_match() -> EventFields | None:
            exit_code = self.process.poll()  # before the events are read: it may end just after the event
            events = self.events(name, **match)
            if events:
                return events[0]
            if exit_code is not None:
                raise ClusterError(f"{self.name} exited with code {exit_code}, without the event {name} {match or ''}")
            return None

        try:
            return wait_until(f"event {name} {match or ''} of {self.name}", first_match, timeout_s)
        except ClusterError as error:
            # What it waits for may have been prevented at another node.
            raise ClusterError(f"{error}\n{ends_of_logs(self.folder.parent)}") from None

    def wait_step(self, step: int, timeout_s: float = BOUND_S) -> None:
        """Wait until a worker of this node has printed a line that begins with this step."""
        prefix = f"step {step}"
        wait_until(
            f"{prefix} of {self.name}",
            lambda: any(line == prefix or line.startswith(f"{prefix} ") for line in self.log_lines()),
            timeout_s,
        )

    def worker_pids(self, generation: int) -> list[int]:
        return list(self.wait_event("generation_started", generation=generation)["pids"])

    def wait_exit(self, timeout_s: float = BOUND_S) -> int:
        """Wait for the end of the agent, and return its exit code."""
        try:
            return self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise ClusterError(f"{self.name} did not exit within {timeout_s} s\n{ends_of_logs(self.folder)}") from None

    def store_pid(self) -> int | None:
        """Return the store's process if this agent has started one. Its log names it."""
        for line in self.log_lines():
            if "hosts the store at" in line:
                after_marker = line.rsplit("(pid ", 1)[1]
                return int(after_marker.partition(")")[0])
        return None

    def kill(self) -> None:
        """Kill the agent alone."""
        self.process.kill()

    def kill_node(self) -> float:
        """Kill the agent and all its descendants at once, as if the host lost power. Returns the time (Unix seconds).

        The store lives on, as if it was on another host.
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
    """Return the end of each log in the folder of a node or of a run. Deeper folders come and go while it runs."""
    logs = sorted([*folder.glob("log.txt"), *folder.glob("*/log.txt")])
    return "\n".join(f"--- {path.parent.name}:\n{path.read_text(errors='replace')[-_LOG_TAIL_CHARS:]}" for path in logs)


@dataclass
class Cluster:
    """The agents of one run. As a context manager it ends them all on exit.

    ``program``: a script and its arguments (default: a copy of ``PROGRAM``).
    ``policy`` is the text of the policy, or the path of its file; None: no policy. ``own_tmp``: torch leaves temporary
    files behind; they go to a folder that ``close`` removes.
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
            # Only the user's own variables are captured, and files of this package are not the user's.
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
        """Return the arguments of torchrun for this node. ``conf`` and ``args`` add to its options, or replace them."""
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
        """Start an agent, after ``prefix``. A name may be used again, for an agent that comes back."""
        earlier_starts = [key for key in self.nodes if key == name or key.startswith(f"{name}#")]
        key = name
        if earlier_starts:
            key = f"{name}#{len(earlier_starts)}"
        conf = {"state_dir": str(self.folder / key / "state"), **(conf or {})}
        command = [*prefix, self.python, *TORCHRUN, *self.arguments(name, conf, args)]
        return self.run(key, command, env, name=name)

    def run(self, key: str, command: list[str], env: Mapping[str, str] | None = None, *, name: str = "") -> Node:
        """Start any command as a node of this run."""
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
        """Start the process in a session of its own. ``output``: the file descriptor for both of its streams."""
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=env, start_new_session=True
        )

    def form(self, *names: str) -> list[Node]:
        """Start these agents, and wait until the first MIN of them run generation 1 and the rest are parked."""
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
        """Return the events of all nodes, by time."""
        events = [event for node in self.nodes.values() for event in node.events(name, **match)]
        return sorted(events, key=lambda event: float(event["time"]))

    def living(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.is_alive]

    def active(self, generation: int) -> dict[int, Node]:
        """Return the living nodes that have started workers in this generation, by slot."""
        nodes_by_slot = {}
        for node in self.living():
            for event in node.events("generation_started", generation=generation):
                nodes_by_slot[event["slot"]] = node
        return dict(sorted(nodes_by_slot.items()))

    def is_warm(self, generation: int) -> bool:
        """Return whether all living agents have warm workers for the next start. They need some seconds for it."""
        return all(node.events("warm_workers_ready", generation=generation) for node in self.living())

    # -- ending -------------------------------------------------------------------------------------------------------

    def processes(self) -> list[psutil.Process]:
        """Return the living processes with this run's mark."""
        processes = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.environ().get(MARK) == self.mark and process.status() != psutil.STATUS_ZOMBIE:
                    processes.append(process)
        return processes

    def close(self) -> None:
        """Kill every process that this run started. Takes a limited time."""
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

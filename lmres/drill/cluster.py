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
_LAST_CHARS = 4000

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
    end = time.monotonic() + timeout_s
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > end:
            raise ClusterError(f"waited {timeout_s:.0f} s for: {what}")
        time.sleep(POLL_S)


def exit_on_signals() -> None:
    """Turn SIGTERM, SIGHUP and Ctrl-C into SystemExit, so that ``Cluster.close`` runs. For the main thread of a
    command."""
    signals = (signal.SIGTERM, signal.SIGHUP, signal.SIGINT)

    def leave(number: int, _frame: object) -> None:
        for each in signals:  # a second signal must not interrupt the cleanup
            signal.signal(each, signal.SIG_IGN)
        raise SystemExit(128 + number)

    for each in signals:
        signal.signal(each, leave)


class GrowingFile(Generic[T]):
    """The complete lines of a file that grows. Each is read and parsed once.

    Events continue in a new file when ``events.jsonl`` is too long. The old one then has the ending ``.1``.
    """

    def __init__(self, path: Path, parse: Callable[[str], T]) -> None:
        self._path = path
        self._parse = parse
        self._read_bytes = 0
        self._lines: list[T] = []

    def lines(self) -> list[T]:
        self._lines += self.new()
        return self._lines

    def new(self) -> list[T]:
        """Return the lines that came since the last call. They are not kept."""
        lines: list[T] = []
        with contextlib.suppress(FileNotFoundError):
            if self._path.stat().st_size < self._read_bytes:
                lines += self._rest(Path(f"{self._path}.1"))
                self._read_bytes = 0
            lines += self._rest(self._path)
        return lines

    def _rest(self, path: Path) -> list[T]:
        """Return the lines of the file after those that were read."""
        with path.open("rb") as file:
            file.seek(self._read_bytes)
            data = file.read()
        whole = data[: data.rfind(b"\n") + 1]
        self._read_bytes += len(whole)
        return list(map(self._parse, whole.decode(errors="replace").splitlines()))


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
        named = (e for e in self._events.lines() if name is None or e["event"] == name)
        return [e for e in named if all(e.get(k) == v for k, v in match.items())]

    def wait_event(self, name: str, timeout_s: float = BOUND_S, **match: object) -> EventFields:
        """Wait for the first such event. Raises ClusterError with the end of all logs if there is none in time, or if
        the agent has ended."""

        def found() -> EventFields | None:
            code = self.process.poll()  # before the events are read: it may end just after the event
            hits = self.events(name, **match)
            if code is not None and not hits:
                raise ClusterError(f"{self.name} ended with {code}, without the event {name} {match or ''}")
            return hits[0] if hits else None

        try:
            return wait_until(f"event {name} {match or ''} of {self.name}", found, timeout_s)
        except ClusterError as error:
            # What it waits for may have been prevented at another node.
            raise ClusterError(f"{error}\n{ends_of_logs(self.folder.parent)}") from None

    def wait_step(self, step: int, timeout_s: float = BOUND_S) -> None:
        """Wait until a worker of this node has printed a line that begins with this step."""
        words = f"step {step}"
        wait_until(
            f"{words} of {self.name}",
            lambda: any(line == words or line.startswith(f"{words} ") for line in self.log_lines()),
            timeout_s,
        )

    def worker_pids(self, generation: int) -> list[int]:
        return list(self.wait_event("generation_started", generation=generation)["pids"])

    def wait_exit(self, timeout_s: float = BOUND_S) -> int:
        """Wait for the end of the agent, and return its exit code."""
        try:
            return self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise ClusterError(f"{self.name} did not end in {timeout_s} s\n{ends_of_logs(self.folder)}") from None

    def store_pid(self) -> int | None:
        """Return the store's process if this agent has started one. Its log names it."""
        for line in self.log_lines():
            if "hosts the store at" in line:
                return int(line.rsplit("(pid ", 1)[1].partition(")")[0])
        return None

    def kill(self) -> None:
        """Kill the agent alone."""
        self.process.kill()

    def kill_node(self) -> float:
        """Kill the agent and all its descendants at once, as if the host lost power. Returns the time (Unix seconds).

        The store lives on, as if it was on another host.
        """
        victims = [self.process.pid, *(c.pid for c in psutil.Process(self.process.pid).children(recursive=True))]
        store = self.store_pid()
        when = time.time()
        for pid in victims:
            if pid != store:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        return when

    def signal(self, number: int) -> None:
        os.kill(self.process.pid, number)


def ends_of_logs(folder: Path) -> str:
    """Return the end of each log in the folder of a node or of a run. Deeper folders come and go while it runs."""
    logs = sorted([*folder.glob("log.txt"), *folder.glob("*/log.txt")])
    return "\n".join(f"--- {p.parent.name}:\n{p.read_text(errors='replace')[-_LAST_CHARS:]}" for p in logs)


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
            "--rdzv-conf": ",".join(f"{k}={v}" for k, v in options.items() if v is not None),
            **(args or {}),
        }
        return [*(f"{k}={v}" for k, v in flags.items()), *self.program]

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
        count = sum(n == name or n.startswith(f"{name}#") for n in self.nodes)
        key = name if count == 0 else f"{name}#{count}"
        conf = {"state_dir": str(self.folder / key / "state"), **(conf or {})}
        return self.run(key, [*prefix, self.python, *TORCHRUN, *self.arguments(name, conf, args)], env, name=name)

    def run(self, key: str, command: list[str], env: Mapping[str, str] | None = None, *, name: str = "") -> Node:
        """Start any command as a node of this run."""
        folder = self.folder / key
        folder.mkdir(exist_ok=True)
        # The caller may itself run under torchrun, or have its variables set.
        kept = {k: v for k, v in os.environ.items() if not k.startswith(("PET_", "TORCHELASTIC_"))}
        own = {"OMP_NUM_THREADS": "1", "LMRES_SET_ASIDE_IN": str(self.folder)}
        full = {**kept, **own, **self.env, **(env or {}), MARK: self.mark}
        if self.own_tmp:
            temporary = self.folder / "tmp"
            temporary.mkdir(exist_ok=True)
            full["TMPDIR"] = str(temporary)
        with (folder / "log.txt").open("wb") as log:
            process = self.spawn(command, full, log.fileno())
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
        active = int(self.nnodes.split(":")[0])
        for number, name in enumerate(names, 1):
            nodes.append(self.start(name))
            if number < len(names) or len(names) > active:
                nodes[-1].wait_event("agent_joined")
        for node in nodes[:active]:
            node.wait_event("generation_started", generation=1)
        for node in nodes[active:]:
            node.wait_event("agent_parked")
        return nodes

    # -- reading ------------------------------------------------------------------------------------------------------

    def all_events(self, name: str, **match: object) -> list[EventFields]:
        """Return the events of all nodes, by time."""
        found = [e for n in self.nodes.values() for e in n.events(name, **match)]
        return sorted(found, key=lambda e: float(e["time"]))

    def living(self) -> list[Node]:
        return [n for n in self.nodes.values() if n.is_alive]

    def active(self, generation: int) -> dict[int, Node]:
        """Return the living nodes that have started workers in this generation, by slot."""
        started = [(e["slot"], n) for n in self.living() for e in n.events("generation_started", generation=generation)]
        return dict(sorted(started, key=lambda pair: int(pair[0])))

    def is_warm(self, generation: int) -> bool:
        """Return whether all living agents have warm workers for the next start. They need some seconds for it."""
        return all(node.events("warm_workers_ready", generation=generation) for node in self.living())

    # -- ending -------------------------------------------------------------------------------------------------------

    def processes(self) -> list[psutil.Process]:
        """Return the living processes with this run's mark."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.environ().get(MARK) == self.mark and process.status() != psutil.STATUS_ZOMBIE:
                    found.append(process)
        return found

    def close(self) -> None:
        """Kill every process that this run started. Takes a limited time."""
        for node in self.living():
            node.kill()
        for _ in range(5):  # a process may start another one before it is killed
            left = self.processes()
            for process in left:
                with contextlib.suppress(psutil.Error):
                    process.kill()
            for node in self.nodes.values():
                with contextlib.suppress(subprocess.TimeoutExpired):
                    node.process.wait(10)
            if not left:
                break
        shutil.rmtree(self.folder / "tmp", ignore_errors=True)

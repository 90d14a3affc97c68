"""``lmres report``: write one archive for a bug report about a live or an ended run.

A report is needed when something is broken, so no part is essential. Other commands run in processes of their own, with
a time limit, and the archive's README lists each part that is missing, with the reason.
"""

import argparse
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from importlib import metadata
from pathlib import Path
from typing import BinaryIO

import msgspec

from lmres import __version__
from lmres.cli.command import input_path
from lmres.cli.incidents import render_list, render_timeline
from lmres.cli.output import CommandOutput
from lmres.cli.report.archive import Archive
from lmres.cli.report.nodes import NodeFiles, default_state_dirs, is_private, newest_run_id, read_node
from lmres.cli.report.pauses import describe_pauses
from lmres.cli.run_selection import add_history_option, add_run_options, resolve_rdzv_conf, resolve_run_id, select_run
from lmres.cli.status import render_status
from lmres.cli.text import sanitize
from lmres.errors import ConfigError, LmresError
from lmres.observer.archive import read_history
from lmres.observer.client import NoSuchRun, Observer, RunAddress
from lmres.observer.event_files import read_lines
from lmres.observer.incidents import Incident
from lmres.observer.jobs import JobRecord
from lmres.observer.status import RunStatus
from lmres.policy.messages import format_value
from lmres.policy.paths import local_path
from lmres.prefix.reports import local_runs
from lmres.system.atomic_files import replacing
from lmres.system.credential_marks import CredentialMarks
from lmres.system.formatting import format_bytes, join_truncated

COMMAND_TIMEOUT_S = 120
MAX_WORKER_LOGS = 64
MAX_TIMELINES = 20
TEXT_WIDTH = 160
_LMRES = (sys.executable, "-m", "lmres")
_SELECTION_OPTIONS = ("rdzv_endpoint", "rdzv_id", "store_type", "rdzv_conf")


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--to", metavar="FILE", help="the archive to write (default: lmres-report-TIME.tar.gz)")
    parser.add_argument(
        "--events",
        metavar="FILE_OR_DIR",
        type=input_path,
        nargs="+",
        default=[],
        help="agent state directories or events.jsonl files that are not in the default place, or are from other hosts",
    )
    parser.add_argument(
        "--log", metavar="FILE", type=input_path, nargs="+", default=[], help="further logs, such as a scheduler's"
    )
    add_history_option(parser)
    add_run_options(parser)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    for log in arguments.log:
        if not Path(log).is_file():
            raise ConfigError(f"--log {format_value(log)}: no such file")
    report = _Report(arguments)
    target = Path(local_path(arguments.to or time.strftime("lmres-report-%Y%m%d-%H%M%S.tar.gz"), what="--to"))
    try:
        with _open_private(target) as file:
            with closing(Archive(file, "lmres-report", report.marks)) as archive:
                report.write(archive)
            file.flush()
            size = os.fstat(file.fileno()).st_size
    except OSError as error:
        raise ConfigError(f"--to {format_value(str(target))}: cannot be written ({error.strerror})") from error

    missing = list(map(archive.redact, report.missing))
    lines = [
        f"wrote {target} ({format_bytes(size)}): {report.headline}",
        *(f"missing: {problem}" for problem in missing),
        "Recognized credentials are redacted. Host names, paths and the program's output remain, so read it before you"
        " share it.",
    ]
    result = {"file": str(target), "run_id": report.run_id, "contents": list(archive.contents), "missing": missing}
    output.emit(result, "\n".join(map(sanitize, lines)))
    return 0


@contextmanager
def _open_private(target: Path) -> Iterator[BinaryIO]:
    """Open a file that only this user can read, and that replaces ``target`` once it is complete.

    An existing file is not reused, because others may have it open, or may own it. A pipe or a device is written to.
    """
    is_stream = target.exists() and not target.is_file()
    with (
        nullcontext(target) if is_stream else replacing(Path(os.path.realpath(target))) as path,
        open(path, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file,
    ):
        yield file


class _IncidentList(msgspec.Struct):
    incidents: list[Incident]


class _Report:
    """The sources of one report. Raises ``NoSuchRun`` if there are none.

    Attributes:
        missing: The parts that could not be collected, each with the reason.
    """

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._arguments = arguments
        self.missing: list[str] = []
        named_nodes = list(map(_read_named_node, arguments.events))
        run_id = resolve_run_id(arguments, os.environ) or newest_run_id(named_nodes)
        self._last_job: JobRecord | None = None
        if arguments.checkpoints is not None:
            self._last_job = read_history(arguments.checkpoints, run_id).jobs[-1]
            run_id = self._last_job.run_id
        self._live = self._read_status(run_id)
        if self._live is not None:
            run_id = self._live[0].run_id

        found_nodes = self._find_nodes()
        endpoint = arguments.rdzv_endpoint
        at_endpoint = [node for node in found_nodes if node.launch and endpoint in (None, node.launch.endpoint)]
        self.run_id = run_id or newest_run_id(at_endpoint) or ""

        nodes = {node.state_dir.resolve(): node for node in (*found_nodes, *named_nodes)}
        self._nodes = [node for node in nodes.values() if node.run_id == self.run_id]
        if self._live is None and self._last_job is None and not self._nodes:
            known = join_truncated(sorted({node.run_id for node in nodes.values()})) if nodes else "none"
            raise NoSuchRun(
                f"found no matching run, neither live nor ended (runs with files on this host: {known}); run this on a "
                "host of the run, or pass its agents' state directories with --events, or its --checkpoints"
            )
        # A later run may have written to the same log file, so the credentials of all runs count.
        self.marks = CredentialMarks(nodes)

    @property
    def headline(self) -> str:
        state = "live" if self._live is not None else "ended or not reachable"
        nodes = join_truncated([node.node_id for node in self._nodes]) if self._nodes else "no node"
        return f"run {self.run_id} ({state}), with the files of {nodes}"

    def _read_status(self, run_id: str | None) -> tuple[RunAddress, RunStatus] | None:
        has_endpoint = self._arguments.rdzv_endpoint or os.environ.get("PET_RDZV_ENDPOINT")
        if not has_endpoint and not any(run_id in (None, run.run_id) for run in local_runs()):
            self.missing.append("the live status: the run has ended, or else needs --rdzv-endpoint")
            return None
        run = select_run(argparse.Namespace(**vars(self._arguments) | {"rdzv_id": run_id}))
        try:
            with Observer(run) as observer:
                return run, observer.status()
        except LmresError as error:
            self.missing.append(f"the live status: {error}")
            return None

    def _find_nodes(self) -> list[NodeFiles]:
        folders = default_state_dirs()
        if self._live is not None:
            folders += (Path(node.state_dir) for node in self._live[1].nodes if node.state_dir)
        if configured := resolve_rdzv_conf(self._arguments, os.environ).get("state_dir"):
            folders.append(Path(local_path(configured, what="state_dir", to_read=True)))

        nodes = []
        for folder in filter(is_private, dict.fromkeys(folders)):
            with suppress(OSError):  # the directory of some other run may be removed meanwhile
                if (node := read_node(folder)) is not None:
                    nodes.append(node)
        return nodes

    @contextmanager
    def _optional(self, part: str) -> Iterator[None]:
        """Record a failure to collect a part, and continue. A write error returns when the archive is closed."""
        try:
            yield
        except (OSError, ValueError, msgspec.MsgspecError, LmresError, subprocess.TimeoutExpired) as error:
            self.missing.append(f"{part}: {error}")

    def write(self, archive: Archive) -> None:
        observed = self._live
        if observed is None and (job := self._last_job) is not None:
            observed = RunAddress(job.endpoint, job.run_id, {"store_type": job.store_type}), job.recorded_status
        if observed is not None:
            run, status = observed
            archive.add_text("status.txt", "lmres status", render_status(run, status, TEXT_WIDTH) + "\n")
            archive.add_json("status.json", "all nodes, with their versions", msgspec.to_builtins(status))
        self._add_incidents(archive)
        if not self._nodes:
            self.missing.append("the agents' launches, events and logs: this host has none; see --events and --log")
        with self._optional("the pauses"):
            event_lines = (line for node in self._nodes for file in node.event_files for line in read_lines(file))
            archive.add_text("pauses.txt", "the longest pauses that ended by themselves", describe_pauses(event_lines))
        added_outputs: set[str] = set()
        for number, node in enumerate(self._nodes, 1):
            folder = f"nodes/{number}-{re.sub(r'[^A-Za-z0-9._-]', '_', node.node_id)}"
            self._add_state_dir(archive, folder, node)
            self._add_output(archive, folder, node, added_outputs)
        for number, log in enumerate(map(Path, self._arguments.log), 1):
            with self._optional(str(log)):
                archive.add_log(f"logs/{number}-{log.name}", f"the log {log}", log)
        self._add_host(archive)

        lines = [self.headline, f"Written at {time.strftime('%Y-%m-%d %H:%M:%S %z')} on {platform.node()}.", ""]
        lines += (f"{name}: {description}" for name, description in archive.contents.items())
        lines += ("", *(f"missing: {problem}" for problem in self.missing))
        archive.add_text("README.txt", "this list", "\n".join(lines) + "\n")

    def _selection(self) -> list[str]:
        """Return the options that select the live run for another command."""
        values = vars(self._arguments) | {"rdzv_id": self.run_id}
        return [f"--{name.replace('_', '-')}={values[name]}" for name in _SELECTION_OPTIONS if values[name]]

    def _add_incidents(self, archive: Archive) -> None:
        source = self._selection()
        if self._live is None and self._last_job is not None:
            source = [f"--rdzv-id={self.run_id}", f"--checkpoints={self._arguments.checkpoints}"]
        elif self._live is None:
            files = [str(node.event_files[-1].absolute()) for node in self._nodes if node.event_files]
            source = [f"--rdzv-id={self.run_id}", "--events", *files]
        with self._optional("the incidents"):
            # Filter first, because the text wraps its lines, which may split a credential.
            result = archive.redact_value(json.loads(_run([*_LMRES, "incidents", "--json", *source])))
            archive.add_json("incidents.json", "the evidence, the plan and the timing of each recovery", result)
            incidents = msgspec.convert(result, _IncidentList).incidents
            lines = render_list(incidents, TEXT_WIDTH)
            for incident in incidents[-MAX_TIMELINES:]:
                lines += ("", *render_timeline(incident, TEXT_WIDTH))
            archive.add_text("incidents.txt", "all recoveries, and the timelines of the last ones", "\n".join(lines))

    def _add_state_dir(self, archive: Archive, folder: str, node: NodeFiles) -> None:
        if node.launch is None:
            self.missing.append(f"the launch and the policy of {node.node_id}: {node.state_dir} has no record of them")
        else:
            description = "versions, command, environment, topology and effective policy"
            archive.add_json(f"{folder}/launch.json", description, msgspec.to_builtins(node.launch))
        with self._optional(f"the events of {node.node_id}"):
            lines = (line for file in node.event_files for line in read_lines(file))
            archive.add_events(f"{folder}/events.jsonl", "the agent's events", lines)
        if node.launch is not None:  # otherwise the directory may be any folder with an event file
            for log in sorted([*node.state_dir.glob("*.log"), *node.state_dir.glob("*.log.1")]):
                with self._optional(str(log)):
                    if log.stat().st_size and not log.is_symlink():
                        archive.add_log(f"{folder}/{log.name}", f"the log of the {log.name.partition('.')[0]}", log)

    def _add_output(self, archive: Archive, folder: str, node: NodeFiles, added: set[str]) -> None:
        """Add the files with the output of a node's torchrun and workers, except those in ``added``."""
        part = f"the workers' output on {node.node_id}"
        if node.launch is None or not node.is_local:
            self.missing.append(f"{part}: it is on that node's host; add it with --log")
            return
        if not self.marks.is_complete:
            self.missing.append(f"{part}: the job's credentials are unknown, so they could not be redacted")
            return

        files = {f"output-{number}.log": Path(path) for number, path in enumerate(node.launch.output_files, 1)}
        if node.launch.worker_log_dir is not None:
            with self._optional(part):
                files |= _newest_worker_logs(Path(node.launch.worker_log_dir))
        if not any(name.endswith(".log") for name in files):
            self.missing.append(f"{part}: it went to a terminal or a pipe; add a copy with --log")
        for name, path in files.items():
            if str(path) not in added:
                added.add(str(path))
                with self._optional(part):
                    archive.add_log(f"{folder}/{name}", f"the output in {path}", path)

    def _add_host(self, archive: Archive) -> None:
        packages = sorted({f"{each.name}=={each.version}" for each in metadata.distributions()}, key=str.lower)
        header = [
            f"lmres {__version__}",
            f"Python {platform.python_version()} at {sys.executable}",
            platform.platform(),
        ]
        archive.add_text("versions.txt", "the installation that wrote this", "\n".join([*header, "", *packages, ""]))

        selection = self._selection() if self._live is not None else []
        with self._optional("the doctor's results"):  # a trial would compete with a live run
            results = _run([*_LMRES, "doctor", "--trial-limit=0", *selection], exit_codes=(0, 1))
            archive.add_text("doctor.txt", "lmres doctor on this host, when the report was written", results)
        if shutil.which("nvidia-smi"):
            with self._optional("the GPUs"):
                tables = _run(["nvidia-smi"]) + _run(["nvidia-smi", "topo", "-m"])
                archive.add_text("gpus.txt", "the GPUs of this host, and their links", tables)


def _read_named_node(location: str) -> NodeFiles:
    try:
        node = read_node(Path(location))
    except OSError as error:
        raise ConfigError(f"--events {format_value(location)}: cannot be read ({error.strerror})") from error
    if node is None:
        raise ConfigError(
            f"--events {format_value(location)}: no events; pass an agent's state_dir or its events.jsonl"
        )
    return node


def _newest_worker_logs(log_dir: Path) -> dict[str, Path]:
    """Return the files that torchrun keeps for each attempt and local rank, by their names in the archive."""
    files = [path for path in log_dir.glob("attempt_*/*/*") if path.suffix in (".log", ".json") and path.stat().st_size]
    newest = sorted(files, key=lambda path: path.stat().st_mtime)[-MAX_WORKER_LOGS:]
    return {f"workers/{path.relative_to(log_dir)}": path for path in sorted(newest)}


def _run(command: Sequence[str], exit_codes: Sequence[int] = (0,)) -> str:
    """Return the output of a command. Raises ``OSError`` if it fails, and ``TimeoutExpired`` if it hangs."""
    done = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        errors="backslashreplace",
        timeout=COMMAND_TIMEOUT_S,
        check=False,
    )
    if done.returncode not in exit_codes or not done.stdout:
        raise OSError(f"exit code {done.returncode}: {(done.stderr or done.stdout).strip()}")
    return done.stdout

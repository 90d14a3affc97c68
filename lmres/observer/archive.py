"""Keep the history of a run in files beside its checkpoints, so that it outlives the store and the hosts.

    DIRECTORY/RUN/.history/START-TOKEN-VERSION.json    one ``JobRecord``; START is the job's Unix time in milliseconds

In quorum mode, RUN is the folder of replica 0. A bucket can neither append nor rename, so an update writes the next
VERSION and then deletes the older ones. A reader takes the newest version that is complete.
"""

import contextlib
import functools
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from lmres.errors import ConfigError, LmresError, RecordError
from lmres.gemini.files import mount
from lmres.gemini.files.layout import HISTORY_NAME, run_folder
from lmres.gemini.files.storage import Storage, open_storage
from lmres.gemini.files.storage_path import StoragePath, to_storage_path
from lmres.observer.jobs import FORMAT, JobRecord, continue_record
from lmres.observer.run import Unreadable, run_policy
from lmres.policy.messages import format_value
from lmres.policy.paths import resolve_directory
from lmres.rendezvous.protocol.records import RunConfig
from lmres.system.credentials import redact, redact_json
from lmres.system.daemon_threads import call_with_timeout
from lmres.system.formatting import join_truncated

MAX_JOBS = 100
"""The number of jobs that a reader loads. The files of older ones stay."""
MAX_RECORD_BYTES = 256 << 20
LIVE_READ_TIMEOUT_S = 5.0
"""How long a directory that hangs may delay a command about a live run."""
_FILE_NAME = re.compile(r"(\d{13}-\w{1,32})-(\d{8})\.json", re.ASCII)


@dataclass(frozen=True, slots=True)
class RunHistory:
    """The newest ``MAX_JOBS`` jobs of a run, oldest first, and the files that could not be read."""

    jobs: tuple[JobRecord, ...] = ()
    unreadable: tuple[Unreadable, ...] = ()


class _Versioned(msgspec.Struct):
    format: int


class JobFile:
    """Writes the record of one job. Another agent may have written it before, and may continue it later.

    Args:
        directory: The checkpoint directory.
        name: The name under which the job writes checkpoints.
        started: The Unix time of the job's first plan.
        token: The job's ``RunConfig.token``.
    """

    def __init__(self, directory: str, name: str, *, started: float, token: str) -> None:
        self._folder = run_folder(directory, name) / HISTORY_NAME
        self._stem = f"{round(started * 1000):013d}-{token[:32] or 'job'}"
        self._written: tuple[str, JobRecord] | None = None

    def write(self, record: JobRecord) -> None:
        """Replace the job's record, without credentials. Raises OSError or LmresError."""
        storage = open_storage(self._folder)
        versions = _versions_by_job(storage, self._folder).get(self._stem, [])
        if self._written is not None and versions and versions[-1].name == self._written[0]:
            previous: JobRecord | None = self._written[1]
        else:
            previous = _read_newest(storage, versions, [])
        record = continue_record(previous, record)

        number = 1 + max((int(path.name.removesuffix(".json").rpartition("-")[2]) for path in versions), default=0)
        path = self._folder / f"{self._stem}-{number:08d}.json"
        if isinstance(self._folder, Path):
            mount.make_folder(self._folder)
        fields = msgspec.to_builtins(record, str_keys=True)
        fields |= {name: redact_json(fields[name], _redact_text, with_keys=False) for name in ("status", "incidents")}
        storage.put(path, msgspec.json.encode(fields))
        self._written = path.name, record
        for older in versions:
            storage.remove(older)


@functools.lru_cache(maxsize=1 << 16)  # nearly all texts recur in the next version
def _redact_text(text: str) -> str:
    return redact(text).encode(errors="backslashreplace").decode()  # a file name may not be UTF-8


def read_history(directory: str, run_id: str | None) -> RunHistory:
    """Read the history of a run, which has at least one job.

    Args:
        directory: The value of ``--checkpoints``: a checkpoint directory, or the folder of a run in it.
        run_id: The run to select, or None if the directory has the history of only one.

    Raises:
        ConfigError: If the directory cannot be read, has no such history, or has several.
    """
    root = to_storage_path(resolve_directory(directory, what="--checkpoints", to_read=True))
    storage = open_storage(root)
    try:
        if run_id is not None and (history := _read_run(storage, root, run_id)).jobs:
            return history

        folders_by_run: dict[str, list[StoragePath]] = {}
        problems: list[Unreadable] = []
        for folder in (run / HISTORY_NAME for run in (root, *storage.list(root))):
            records = (_read_newest(storage, paths, problems) for paths in _versions_by_job(storage, folder).values())
            if (record := next(filter(None, records), None)) is not None:
                folders_by_run.setdefault(record.run_id, []).append(folder)
        selected = [run for run in folders_by_run if run_id in (None, run)]
        if len(selected) == 1:
            return _read_jobs(storage, folders_by_run[selected[0]])
    except OSError as error:
        raise ConfigError(f"--checkpoints {root}: cannot be read ({error.strerror or error})") from error

    runs = join_truncated(map(format_value, sorted(folders_by_run)), 20)
    if selected:
        raise ConfigError(f"--checkpoints {root}: has the history of several runs: {runs}; choose one with --rdzv-id")
    if folders_by_run:
        raise ConfigError(f"--checkpoints {root}: has no history of the run {format_value(run_id)}; its runs: {runs}")
    if problems:
        raise ConfigError(f"--checkpoints: cannot read {problems[0].key}: {problems[0].problem}")
    raise ConfigError(
        f"--checkpoints {root}: has no history of a run. A job records its history from its first step on, if its"
        " release of lmres can; for other jobs, use lmres incidents --events"
    )


def history_of_live_run(config: RunConfig | None, run_id: str) -> RunHistory:
    """Read the history in a live run's checkpoint directory, as far as this host can see it. Never raises."""
    policy = run_policy(config)
    directory = policy.checkpoint.durable.directory if policy is not None else None
    if directory is None:
        return RunHistory()

    def read() -> RunHistory:
        root = to_storage_path(resolve_directory(directory, what="the checkpoint directory"))
        return _read_run(open_storage(root), root, run_id)

    try:
        return call_with_timeout(LIVE_READ_TIMEOUT_S, read)
    except (OSError, LmresError) as error:
        return RunHistory(unreadable=(Unreadable(key=f"the earlier jobs in {directory}", problem=str(error)),))


def _read_run(storage: Storage[StoragePath], directory: StoragePath, run_id: str) -> RunHistory:
    history = _read_jobs(storage, [run_folder(str(directory), name) / HISTORY_NAME for name in (run_id, f"{run_id}.0")])
    # "lr1.0" may be another run, instead of a replica of the run "lr1".
    return replace(history, jobs=tuple(job for job in history.jobs if job.run_id == run_id))


def _read_jobs(storage: Storage[StoragePath], folders: Sequence[StoragePath]) -> RunHistory:
    versions = {stem: paths for folder in folders for stem, paths in _versions_by_job(storage, folder).items()}
    problems: list[Unreadable] = []
    jobs = []
    for number, stem in list(enumerate(sorted(versions), 1))[-MAX_JOBS:]:
        record = _read_newest(storage, versions[stem], problems)
        if record is not None:
            jobs.append(replace(record, number=number))
    return RunHistory(tuple(jobs), tuple(problems))


def _versions_by_job(storage: Storage[StoragePath], folder: StoragePath) -> dict[str, list[StoragePath]]:
    """Return the files of each job, oldest first, by the common beginning of their names."""
    versions: dict[str, list[StoragePath]] = {}
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        for path in storage.list(folder):
            if name := _FILE_NAME.fullmatch(path.name):
                versions.setdefault(name[1], []).append(path)
    return versions


def _read_newest(
    storage: Storage[StoragePath], versions: Sequence[StoragePath], problems: list[Unreadable]
) -> JobRecord | None:
    """Return the newest complete version of a record. If there is none, add the reason to ``problems``."""
    failures = []
    for path in reversed(versions):
        try:
            if storage.size(path) > MAX_RECORD_BYTES:
                raise RecordError(f"it is larger than {MAX_RECORD_BYTES >> 20} MiB")
            data = storage.read_small(path)
            if msgspec.json.decode(data, type=_Versioned).format > FORMAT:
                raise RecordError("a newer version of lmres has written it")
            return msgspec.json.decode(data, type=JobRecord)
        except (OSError, RecordError, msgspec.DecodeError, ValueError, RecursionError) as error:
            failures.append(Unreadable(key=str(path), problem=str(error)))
    problems += failures[:1]
    return None

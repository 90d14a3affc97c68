"""Keep the code versions that this node may have to run, and launch workers with the version of their plan.

A background thread exchanges the versions with the other nodes. The first slot publishes its files immediately. The
other active nodes wait for a random time, after which they rarely have anything to add. Only standbys poll the store.
A launch uses the store only if the node is new to the version, or if a file differs on its disk.

A node that cannot get the version reports itself as unhealthy, and starts no workers if it gets a slot anyway.
"""

import contextlib
import logging
import math
import queue
import random
import re
import shutil
import socket
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from lmres.errors import StoreError, StoreUnavailable
from lmres.link.code import ALL_FILES, CODE_DIR, CodeSettings
from lmres.link.environment import CODE_VARIABLE
from lmres.rendezvous.agent.code import command as commands
from lmres.rendezvous.agent.code.disk import DiskDigests, describe_files, looks_like_output
from lmres.rendezvous.agent.code.staging import StagedFiles, copy_from_disk
from lmres.rendezvous.agent.code.summary import AREA, SUMMARY_KEY, CodeSummary
from lmres.rendezvous.agent.code.version import NodeVersion
from lmres.rendezvous.agent.context import AgentContext, start_thread
from lmres.rendezvous.agent.shared_files import SharedFiles
from lmres.rendezvous.protocol.plan import CodeVersion, Plan, UpdateTrial
from lmres.rendezvous.protocol.records import HostHealth, Update
from lmres.store.api import StoreClient

log = logging.getLogger("lmres")

TICK_S = 0.5
SUMMARY_INTERVAL_S = 2.0
_DELAY_PER_NODE_S = 0.01
_CLOSE_TIMEOUT_S = 2.0
_RECENT_CHANGE_S = 3.0
_REPUBLISH_TIMEOUT_S = 15.0
"""How long a node that is new to a version waits for the other nodes to put it into a new store."""
_FAILURES = (StoreError, OSError, ValueError, zlib.error, msgspec.MsgspecError)


@dataclass(frozen=True, slots=True)
class _Role:
    """The newest plan, this node's run-wide slot in it, and the version to which an open trial may return."""

    plan: Plan
    slot: int | None
    previous: CodeVersion | None


def _name_of(code: CodeVersion) -> str:
    """Return a version's name. The number alone is ambiguous, because the number of a declined update is reused."""
    return f"{code.number}.{code.request}"


def _has_just_changed(path: str) -> bool:
    try:
        return abs(time.time() - Path(path).stat().st_mtime) < _RECENT_CHANGE_S
    except OSError:
        return False


class CodeKeeper:
    """Manages the code versions of one agent. Thread-safe. Failures are logged, and the workers then read the disk.

    Args:
        context: The agent's shared state.
        store: A dedicated store connection, which ``close`` closes.
        is_trusted: Returns whether the store may carry files and arguments. That can end during the run.
        has_other_nodes: Whether another node may join the run. Otherwise the contents of files stay on this node.
    """

    def __init__(
        self, context: AgentContext, store: StoreClient, *, is_trusted: Callable[[], bool], has_other_nodes: bool = True
    ) -> None:
        self._is_enabled = context.attaches_to_workers and context.policy.workers.code == "pinned"
        self._is_trusted = is_trusted
        self._shares_contents: Callable[[], bool] = lambda: is_trusted() and has_other_nodes
        self._directory = context.state_dir / CODE_DIR
        self._root = str(Path("/proc/self/cwd").resolve())
        self._shared = SharedFiles(store, context.agent.keys, AREA)
        self._wake = threading.Event()
        self._is_closing = False
        self._role: _Role | None = None
        self._launch_plan: Plan | None = None
        self._wake_agent = context.wake
        self._checked_generation = 0
        self._republished_by_s = 0.0
        self._new_stores: queue.SimpleQueue[bool] = queue.SimpleQueue()
        """One entry for each replacement of the store that is not yet handled: whether to publish the versions."""
        self._problem: str | None = None
        """Why this node cannot run the job's version. Empty once that is resolved, and None if it never happened."""

        self._lock = threading.Lock()
        """Guards the fields below. It is held during I/O, so the control thread never takes it."""
        self._disk = DiskDigests()
        self._versions: dict[str, NodeVersion] = {}
        self._staged = CodeVersion()
        self._launched: NodeVersion | None = None
        self._settings: CodeSettings | None = None
        self._prepared_generation = 0
        self._command: Sequence[str] = ()
        self._publish_at_s = math.inf
        self._summary: CodeSummary | None = None
        self._logged: dict[str, str] = {}

    def start(self) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)
        if self._is_enabled:
            with self._logging_failures(), contextlib.suppress(StoreUnavailable):
                self._check_before_joining()
            start_thread("lmres-code", self._run, self._disable)

    def _disable(self, error: BaseException) -> None:
        self._is_enabled = False
        self._log_failure(error)

    def close(self) -> None:
        self._is_closing = True
        self._wake.set()
        self._shared.close()
        is_locked = self._lock.acquire(timeout=_CLOSE_TIMEOUT_S)
        shutil.rmtree(self._directory, ignore_errors=True)
        if is_locked:
            self._lock.release()

    def follow(self, plan: Plan, slot: int | None, trial: UpdateTrial | None) -> None:
        """Record the newest plan, this node's slot in it, and the trial if it is still open. Never blocks."""
        is_new = self._role is None or self._role.plan.generation != plan.generation
        if slot is not None:
            slot += plan.first_slot
        self._role = _Role(plan, slot, trial.previous if trial is not None else None)
        if is_new:
            self._wake.set()

    def on_store_replaced(self, *, must_publish: bool) -> None:
        """Note that the versions are gone from the store. ``must_publish`` puts them back at once. Never blocks."""
        self._republished_by_s = time.monotonic() + _REPUBLISH_TIMEOUT_S
        self._new_stores.put(must_publish)
        self._wake.set()

    # -- eligibility ---------------------------------------------------------------------------------------------------

    def with_health(self, reports: tuple[object, ...]) -> tuple[object, ...]:
        """Add a lack of the job's files to the detectors' reports, unless the host is unhealthy anyway."""
        problem = self._problem
        unfit = [report for report in reports if isinstance(report, HostHealth) and not report.fit]
        if problem is None or (unfit and not (problem and unfit[0].is_report_only)):
            return reports
        others = (report for report in reports if not isinstance(report, HostHealth))
        return (HostHealth(node_id="", incarnation="", fit=not problem, reason=problem), *others)

    def launch_problem(self, plan: Plan) -> str | None:
        """Return why the plan's workers must not start here: empty if they may, and None while that is unknown."""
        if not self._is_enabled or plan.action == "start":
            return ""
        if self._checked_generation != plan.generation:
            return None
        return self._problem or ""

    def _check_before_joining(self) -> None:
        """Compare the disk with the running version, because a run that waits gives a slot to a new node at once.

        Nothing is kept, since the store may still hold the records of an earlier job.
        """
        if self._is_trusted():
            return
        lacking: set[str] = set()
        if (stored := self._shared.get(SUMMARY_KEY)) is not None:
            name = Path(msgspec.json.decode(stored.value, type=CodeSummary).directory).name
            if re.fullmatch(r"\d+\.\d+", name):
                version = NodeVersion(self._directory / name, self._root, self._shared, is_trusted=lambda: False)
                version.remove()
                lacking = version.lacking_on_disk(self._disk)
        self._set_missing(lacking)

    def _check_slot(self, plan: Plan) -> None:
        """Get the version of a plan that gives this node a slot, unless the node has it or takes it from its disk."""
        missing: set[str] = set()
        try:
            version = self._version(plan.code_version)
            if self._comes_from_others(version, plan):
                version.adopt(self._disk)
                if not version.is_in_store and time.monotonic() < self._republished_by_s:
                    return
                missing = version.missing
        except StoreUnavailable:
            return
        except _FAILURES as error:
            self._log_failure(error)
        self._set_missing(missing)
        self._checked_generation = plan.generation
        self._wake_agent()

    def _comes_from_others(self, version: NodeVersion, plan: Plan) -> bool:
        if version.is_own:
            return False
        if self._launched is None:
            return plan.action != "start"
        is_new_from_disk = not plan.code_version.request and self._launched.name != version.name
        return version.is_in_store or plan.rejected_code is not None or not is_new_from_disk

    def _set_missing(self, missing: set[str]) -> None:
        problem = ""
        if missing:
            problem = f"it lacks the job's version of {describe_files(missing, self._root)}"
        if problem == (self._problem or ""):
            return
        self._problem = problem
        self._wake_agent()
        if problem:
            log.error(
                "this node cannot train, because %s. Restore the files on this host, or switch the job to the edited "
                "files with lmres update. Only a private run sends files between hosts",
                problem,
            )
        else:
            log.info("this node now has the job's version of all files")

    # -- launching -----------------------------------------------------------------------------------------------------

    def begin_generation(self, plan: Plan) -> None:
        """Set the plan of the workers that are launched next. Never blocks."""
        self._launch_plan = plan

    def prepare_launch(self, command: Sequence[str], env: dict[str, str], local_rank: int) -> Sequence[str]:
        """Return a worker's command for the plan's version, and add the version to the worker's ``env``."""
        plan = self._launch_plan
        env.pop(CODE_VARIABLE, None)
        if plan is None:
            return command

        with self._lock, self._logging_failures():
            self._command = command
            if self._is_trusted():
                command = commands.with_arguments(command, plan.code_version.arguments, local_rank)
            elif plan.code_version.arguments is not None:
                self._log_once("arguments", "ignoring the new arguments in the plan, because this run is not private")

            if self._is_enabled and self._prepared_generation != plan.generation:
                self._prepared_generation = plan.generation
                self._settings = None
                self._settings = self._prepare_version(plan, command)
            if self._settings is not None and self._launched is not None:
                env[CODE_VARIABLE] = self._settings.encode()
                command = commands.with_kept_script(command, self._launched.files)
        return command

    def _prepare_version(self, plan: Plan, command: Sequence[str]) -> CodeSettings:
        version = self._version_to_launch(plan)
        version.is_own = True
        version.command = command
        self._launched = version
        if version.missing:
            names = describe_files(version.missing, self._root)
            self._log_once(
                "missing", f"if this node's workers begin to use {names}, they get other contents than the job"
            )

        differing = self._disk.differing(version.files)
        outputs = self._release_outputs(version, differing)
        edits = [path for path in differing if path not in outputs]
        if edits and plan.rejected_code is None:
            self._log_once(
                "edits",
                f"the workers keep code version {plan.code_version.number} and ignore the edits on disk to "
                f"{describe_files(edits, self._root)}; run lmres update to apply them",
            )

        previous = ""
        if plan.trial is not None:
            previous = self._version(plan.trial.previous).name
        return CodeSettings(
            version.files.directory,
            previous=previous,
            job_began_s=version.job_began_s,
            began_s=version.began_s,
            launched_s=time.time(),
            is_restart=version.files.has_completed_setup,
            has_copies=bool(version.files.kept()),
        )

    def _release_outputs(self, version: NodeVersion, differing: list[str]) -> list[str]:
        """Make the changed files live that the job seems to have written, and return them."""
        outputs = [path for path in differing if looks_like_output(version.files, path, version.command)]
        for path in outputs:
            version.files.mark_live(path)
        if outputs:
            names = describe_files(outputs, self._root)
            log.warning("restarts read %s from the disk, because the changes look like a program's output", names)
        return outputs

    def _version_to_launch(self, plan: Plan) -> NodeVersion:
        code = plan.code_version
        running = self._launched
        version = self._version(code)
        if running is not None and plan.trial is not None:  # the old workers have trained on since the staging
            for path in filter(running.files.is_live, self._version(plan.trial.previous).files.entries):
                version.files.mark_live(path)

        if version.is_own:
            differing = self._disk.differing(version.files)
            if version.missing or differing:
                if self._shares_contents() and any(map(_has_just_changed, differing)):
                    with self._logging_failures():
                        self._exchange(version)  # the other nodes wait just as long for what this one knows
                    time.sleep(TICK_S)  # the node that has written it may not have published that yet
                with self._logging_failures():
                    self._exchange(version)  # another node may know that the job has written the file
        elif not self._comes_from_others(version, plan):
            if running is None:
                version.began_s = time.time()
                version.job_began_s = version.began_s
            else:
                copy_from_disk(running, version)
        else:
            with self._logging_failures():
                version.adopt(self._disk)
            is_new_version = code.number > 1 and not code.request and code.from_step == plan.recovery_step
            if not version.is_in_store and plan.recovery_step and not is_new_version:
                log.error("no other node has shared code version %d, so this node's workers read the disk", code.number)
        return version

    # -- staging -------------------------------------------------------------------------------------------------------

    def stage(self, update: Update) -> StagedFiles:
        """Copy the files on this node's disk as the version that an update asks for. Blocks during the I/O."""
        role = self._role
        problem = self._refusal(update)
        if problem or role is None or role.slot is None:  # a standby gets the files of the active nodes
            return StagedFiles(problem=problem)

        with self._lock:
            try:
                running = self._version(role.plan.code_version)
                self._exchange(running)
                self._staged = CodeVersion(number=update.version, request=update.number)
                self._versions.pop(_name_of(self._staged), None)
                new = self._version(self._staged)
                new.per_host = set(running.per_host)
                staged = copy_from_disk(running, new)
                if update.dry_run or staged.problem:
                    self._versions.pop(new.name).remove()
                elif role.slot == 0:  # from now on, the version survives the loss of this host
                    new.publish()
            except _FAILURES as error:
                return StagedFiles(problem=f"failed to copy the program's files: {error}")
        return staged

    def _refusal(self, update: Update) -> str:
        if not self._is_enabled:
            return (
                "the job keeps no copy of its code to return to, which needs a policy with workers.code: pinned; "
                "until then, every restart reads the disk"
            )
        if update.arguments is None:
            return ""
        if not self._is_trusted():
            return "new arguments need a private run; set secret_file, or edit a file instead"
        if commands.arguments_start(self._command) is None:
            return "the arguments are part of a shell's -c text, where they cannot be replaced; edit a file instead"
        return ""

    # -- background thread ---------------------------------------------------------------------------------------------

    def _run(self) -> None:
        summary_at_s = 0.0
        while not self._is_closing:
            has_new_plan = self._wake.wait(TICK_S)
            self._wake.clear()
            # The control thread reports an unavailable store, and the next tick tries again.
            with self._lock, self._logging_failures(), contextlib.suppress(StoreUnavailable):
                self._follow_to_new_store()
                role = self._role
                if role is None and self._problem:
                    self._check_before_joining()
                if role is None or self._is_closing:
                    continue
                if role.slot is not None and self._checked_generation != role.plan.generation:
                    self._check_slot(role.plan)

                version = self._versions.get(_name_of(role.plan.code_version))
                if role.slot is None:
                    self._follow_as_standby(role)
                elif version is None or self._launched is None or version.name != self._launched.name:
                    continue  # the launch may still need the older version
                else:
                    version = self._version(role.plan.code_version)
                    self._publish_if_due(version, role, is_urgent=has_new_plan)
                    is_due = time.monotonic() >= summary_at_s
                    if role.slot == 0 and (is_due or not self._is_summarized(version)):
                        summary_at_s = time.monotonic() + SUMMARY_INTERVAL_S
                        self._publish_summary(version, role.plan.code_version.number)
                self._prune(role)

    def _follow_to_new_store(self) -> None:
        while not self._new_stores.empty():
            must_publish = self._new_stores.get()
            self._summary = None
            for version in self._versions.values():
                version.forget_store()
            try:
                for version in self._versions.values():
                    if must_publish and version.files.entries:
                        version.publish()
            except StoreUnavailable:
                self._new_stores.put(must_publish)
                raise

    def _follow_as_standby(self, role: _Role) -> None:
        self._summary = None
        self._launched = None
        if role.previous is not None:
            self._version(role.previous).adopt(self._disk)
        version = self._version(role.plan.code_version)
        version.adopt(self._disk)
        self._set_missing(version.missing)

    def _publish_if_due(self, version: NodeVersion, role: _Role, *, is_urgent: bool) -> None:
        if not version.has_unpublished_changes:
            return
        now_s = time.monotonic()
        if self._publish_at_s == math.inf and version.files.has_completed_setup:
            self._publish_at_s = now_s + TICK_S + random.uniform(0, _DELAY_PER_NODE_S * len(role.plan.active))
        if role.slot == 0 or is_urgent or now_s >= self._publish_at_s:
            self._publish_at_s = math.inf
            self._exchange(version)

    def _is_summarized(self, version: NodeVersion) -> bool:
        return self._summary is not None and self._summary.directory == version.files.directory

    def _publish_summary(self, version: NodeVersion, number: int) -> None:
        if version.files.has_completed_setup:
            version.adopt(self._disk)
        if not self._is_trusted():  # a new standby could never get the old content of such a file
            self._release_outputs(version, self._disk.differing(version.files))
        blank = CodeSummary(
            number=number, host=socket.gethostname(), root=self._root, directory=version.files.directory
        )
        summary = blank.compared(version.files, self._disk)
        if summary != self._summary and self._shared.put(SUMMARY_KEY, msgspec.json.encode(summary).decode()):
            self._summary = summary

    def _prune(self, role: _Role) -> None:
        needed = [role.plan.code_version, role.previous]
        if self._staged.number > (role.plan.rejected_code or role.plan.code_version).number:
            needed.append(self._staged)
        for name in self._versions.keys() - {_name_of(code) for code in needed if code is not None}:
            if role.slot == 0:
                self._shared.delete_folder(name)
            self._versions.pop(name).remove()

    # -- helpers; the caller holds the lock ----------------------------------------------------------------------------

    def _version(self, code: CodeVersion) -> NodeVersion:
        """Return a version with its current entries. Create it if it is new, and rebuild it if it was damaged."""
        name = _name_of(code)
        known = self._versions.get(name)
        if known is not None:
            try:
                known.files.refresh()
                return known
            except (OSError, ValueError) as error:
                self._log_once("damage", f"the job's copies of its files are damaged, and are fetched again: {error}")

        version = NodeVersion(self._directory / name, self._root, self._shared, is_trusted=self._shares_contents)
        self._versions[name] = version
        if known is not None:
            version.adopt(self._disk)
        return version

    def _exchange(self, version: NodeVersion) -> None:
        version.publish()
        if version.files.has_completed_setup:  # until then, the workers may still read this host's own files
            version.adopt(self._disk)

    @contextlib.contextmanager
    def _logging_failures(self) -> Iterator[None]:
        try:
            yield
        except _FAILURES as error:
            self._log_failure(error)

    def _log_failure(self, error: BaseException) -> None:
        if not self._is_closing:
            self._publish_failure()
            reason = getattr(error, "strerror", None) or error
            self._log_once(
                "failure",
                f"failed to keep or share the job's copies of its files in {self._directory}: {reason}; training "
                "continues, but a recovery may use edits on the disk",
            )

    def _publish_failure(self) -> None:
        """Tell observers that the workers read the disk, if they have been launched without a version."""
        plan = self._launch_plan
        if plan is None or self._settings is not None:
            return
        summary = CodeSummary(
            number=plan.code_version.number, host="", root=self._root, directory="", unpinned=(ALL_FILES,)
        )
        with contextlib.suppress(StoreError):  # the control thread reports an unavailable store
            self._shared.put(SUMMARY_KEY, msgspec.json.encode(summary).decode())

    def _log_once(self, topic: str, text: str, level: int = logging.WARNING) -> None:
        if self._logged.get(topic) != text:
            self._logged[topic] = text
            log.log(level, "%s", text)

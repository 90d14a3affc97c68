"""Manage the fork server, a process that preloads the program's imports so that workers can start quickly.

Imports dominate a worker's restart time. The agent therefore starts one extra process in advance, using the workers'
command. That process imports the modules and stops before the program begins. Forking a worker from it takes
milliseconds, and one server serves all local ranks for any number of restarts. Unmodified memory stays shared.

1. A worker starts cold (as a new process) unless the server is ready and a fork is certain to behave identically.
   ``fork_safety`` checks this, and the reason for a cold start is logged in each generation.
2. On a host with idle cores, the server follows the first worker. It imports each package as soon as that worker
   has, and so lags by about one package. A standby's server follows the first worker of slot 0. Nothing is forked
   before a worker has reported its complete list of imports, except with ``preload``.
3. A launch waits for a server that is still importing, because new processes would repeat those imports from the
   beginning. It does not wait for a server that will be replaced, except with ``preload``.
4. If modules start a thread, or read the rank or another unknown value, the server still imports the whole list, to
   find all of them. The next server skips them and their importers (``exclusions``). It starts once the list is
   complete, or at once on a standby. After any other side effect, the next server skips that module. The number of
   retries is limited.
5. The server terminates when its channel closes, when the ``ForkServer`` thread exits, or when the guardian kills it.
   Forked workers are children of the agent and do not depend on the server. A server that dies is replaced.

The server's own code is in ``bootstrap.fork_server``. Each message, in either direction, is one framed JSON object.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import logging
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import msgspec

from lmres.errors import RecordError
from lmres.gemini.memory import measure_headroom
from lmres.link.environment import FORK_SERVER_FD_VARIABLE, TOKEN_PLACEHOLDER_VARIABLE, TOKEN_VARIABLE, has_bootstrap
from lmres.link.modules import (
    ALL_VARIABLES,
    ENV_ENTRY_PREFIX,
    LATE_IMPORT_PREFIX,
    LOAD_TIME_ENV_PREFIXES,
    MAX_MESSAGE_BYTES,
    USER_MODULE_PREFIX,
    has_value,
)
from lmres.rendezvous.workers.exclusions import Exclusions
from lmres.rendezvous.workers.fork_safety import (
    UNKNOWN_VARIABLES,
    Dependents,
    ImportReport,
    Obstacle,
    UnsafeImport,
    WorkerLaunch,
    cold_start_reason,
    has_other_environment,
    is_from_torchrun,
    launch_difference,
    launch_readers,
    merge_imports,
    program_readers,
)
from lmres.rendezvous.workers.guardian import Guardian
from lmres.rendezvous.workers.process import (
    Child,
    ForkedChild,
    Stream,
    WorkerIdentity,
    WorkerPipe,
    start_with_pdeathsig,
)
from lmres.rendezvous.workers.proctree import read_process
from lmres.system.formatting import format_bytes, join_truncated, pluralize
from lmres.system.framing import FrameReader, frame
from lmres.system.oom_score import FORK_SERVER_SCORE, reset_oom_score, set_oom_score
from lmres.system.process_memory import anonymous_bytes

log = logging.getLogger("lmres")

DEFAULT_IMPORTS = ("torch", "torch.distributed", "torch.nn.parallel", "torch.optim", "torch._dynamo",
               "torch.profiler._cupti_monitor")  # fmt: skip
"""Modules that nearly every program needs. The first optimizer step imports the last two. Missing ones are skipped."""

MIN_AVAILABLE_BYTES = 2560 * 1024**2
"""No server is started while less memory is available on the host, or in this control group."""
IMPORT_TIMEOUT_S = 120.0
"""A launch waits for the server's imports until they have run for this long. After that the worker starts cold."""

_MAX_EXCLUDED = 10
_MAX_EARLY_RETRIES = 3
"""How many of the ``_MAX_EXCLUDED`` retries a standby may use before the import list is complete."""
_MAX_LISTED_PACKAGES = 6
_MAX_ATTEMPTS = 4
_CHECK_INTERVAL_S = 5.0
"""The interval between checks that the server is still alive."""
_MEMORY_CHECK_INTERVAL_S = 0.5
_CANCEL_POLL_S = 0.1
_STALL_TIMEOUT_S = 5.0
"""A launch stops waiting for a server that has used no processor time for this long."""
_JOIN_TIMEOUT_S = 5.0
_REPLY_TIMEOUT_S = 5.0
_PR_SET_CHILD_SUBREAPER = 36
_Reply = ImportReport | UnsafeImport | Obstacle | Dependents


@dataclass(frozen=True, slots=True)
class _Finding:
    """Modules that cannot be preloaded, the reason, and its log level. There are no modules if the cause is unknown."""

    modules: Sequence[str]
    reason: str
    level: int = logging.INFO

    def describe(self) -> str:
        top_levels = {name.partition(".")[0] for name in self.modules}
        packages = join_truncated(sorted(top_levels - sys.stdlib_module_names or top_levels), _MAX_LISTED_PACKAGES)
        return f"each warm worker imports {pluralize(len(self.modules), 'module')} of {packages}: {self.reason}"


class ForkServer:
    """Keeps an agent's fork server process up to date in a background thread, and forks workers from it.

    Methods may be called from any thread and never raise. Calls to ``fork`` must not overlap.

    Args:
        guardian: The guardian with which the server process is registered.
        token: The value of ``LMRES_WORKER_TOKEN`` for forked workers.
        launch: The expected launch of this node's first worker, if known. An actual launch replaces it.
        preload: Whether to start the server immediately, so that the first generation of workers is forked too.
        own_imports: Further modules of lmres that the workers are known to import.
    """

    def __init__(
        self,
        guardian: Guardian,
        *,
        token: str,
        launch: WorkerLaunch | None,
        preload: bool,
        own_imports: tuple[str, ...] = (),
    ) -> None:
        self._own_imports = own_imports
        self._guardian = guardian
        self._token = token
        self._preload = preload
        self._changed = threading.Condition()
        """Guards the fields below. Notified when ``_needs_refresh`` or ``_closing`` changes."""
        self._launch = launch
        self._server: ForkProcess | None = None
        self.reported_imports: tuple[str, ...] = ()
        """The import list reported by workers (see ``lmres.link.modules``). Empty before the first report."""
        self.partial_imports: tuple[str, ...] = ()
        """What a starting worker has imported so far. Used only until there are ``reported_imports``."""
        self.is_node_idle = False
        """Whether this node is a standby, so that repeated imports slow down no worker."""
        self._default_imports_only = False
        self._excluded = Exclusions()
        self._retries_left = _MAX_EXCLUDED
        self._obstacle = ""
        """Why no server was started, or why the last one was replaced."""
        self._attempts_left = 0
        self._needs_refresh = False
        """Whether the thread must bring the server up to date."""
        self._refresh_started_s = 0.0
        self._is_disabled = False
        self._closing = False
        self._cold_generation = -1
        self._logged: dict[str, str] = {}
        self._thread = threading.Thread(target=self._run, name="lmres-warm", daemon=True)

    def start(self) -> None:
        self._thread.start()
        if self._preload and self._launch is not None:
            self.refresh()

    def close(self) -> None:
        """Stop the server process and the background thread. Forked workers keep running."""
        with self._changed:
            self._closing = True
            self._interrupt()
        if self._thread.ident is not None:
            self._thread.join(_JOIN_TIMEOUT_S)

    def add_imports(self, names: Iterable[str]) -> bool:
        """Extend the list of modules that the next ``refresh`` preloads.

        Args:
            names: The entries of an ``ImportedModules`` message from a worker on this or another node.

        Returns:
            Whether any entry was new.
        """
        with self._changed:
            known = self.reported_imports
            self.reported_imports = merge_imports(known, tuple(names))
            return self.reported_imports != known

    def follow_imports(self, names: Iterable[str]) -> None:
        """Begin to preload what a starting worker has imported so far, unless a complete list is known."""
        with self._changed:
            if not self.reported_imports:
                self.partial_imports = tuple(names)
                self.refresh()

    @property
    def excluded_modules(self) -> tuple[str, ...]:
        """The modules that have been found unsafe to preload."""
        return tuple(self._excluded.reasons)

    def adopt_exclusions(self, modules: Iterable[str]) -> None:
        """Skip the modules that another node has found unsafe to preload, instead of finding them again."""
        with self._changed:
            new_modules = set(self._excluded.adopt(modules))
            server = self._server
            if server is not None and server.imports is None and not new_modules.isdisjoint(server.requested_imports):
                server.disconnect()
                self.refresh()

    def expect_command(self, args: tuple[str, ...]) -> bool:
        """Set the command for which the next ``refresh`` prepares the server. Return whether it has changed."""
        with self._changed:
            if self._launch is None or self._launch.args == args:
                return False
            self._launch = replace(self._launch, args=args)
            return True

    def refresh(self) -> None:
        """Ask the background thread to start the server or to update its imports."""
        with self._changed:
            if not self._needs_refresh:
                self._refresh_started_s = time.monotonic()
            self._needs_refresh = True
            self._attempts_left = _MAX_ATTEMPTS
            self._changed.notify_all()

    @property
    def pid(self) -> int | None:
        """The pid of the server process, or None if it is not running."""
        server = self._server
        return server.child.pid if server is not None else None

    @property
    def ready(self) -> bool:
        """Whether workers can be forked now."""
        server = self._server
        if server is None or server.imports is None:
            return False
        return server.is_verified or self._preload

    @property
    def delay_reason(self) -> str:
        """Why workers cannot be forked now, or an empty string."""
        server = self._server
        if self.ready:
            return ""
        if server is not None and server.obstacle:
            return f"{server.obstacle}, and the fork server looks for other modules to skip"
        if server is None:
            return self._obstacle or "the fork server has not started"
        if server.imports is not None:
            return "no worker has reported all its imports yet"
        return "the fork server is importing" + (f" again, because {self._obstacle}" if self._obstacle else "")

    # -- forking workers -----------------------------------------------------------------------------------------------

    def fork(
        self,
        args: Sequence[str],
        env: Mapping[str, str],
        identity: WorkerIdentity,
        stdout: Stream,
        stderr: Stream,
        *,
        is_cancelled: Callable[[], bool],
    ) -> tuple[Child, WorkerPipe] | None:
        """Fork a worker if the server is ready and forking is safe.

        The command and environment of local rank 0 are remembered for starting later servers.

        Args:
            args: The worker's command line.
            env: The worker's environment.
            identity: The worker's generation and ranks.
            stdout: The destination of the worker's stdout, or None to use the agent's.
            stderr: The destination of the worker's stderr, or None to use the agent's.
            is_cancelled: Returns whether the worker is no longer wanted, which ends the wait for the server's imports.

        Returns:
            The process and its communication channels, or None if the caller must start the worker as a new process.
        """
        if not self._thread.is_alive() or self._closing:
            return None

        try:
            launch = WorkerLaunch(args=tuple(args), env=dict(env))
            server, delay_reason = self._await_server(launch, identity, is_cancelled)
            imports = server.imports if server is not None else None
            reason: str | None
            if not self.reported_imports and not self._preload:
                reason = "no worker has reported yet which environment variables the program sets"
            elif server is None or imports is None or not self.ready:
                reason = delay_reason or "no warm workers are ready"
            else:
                reason = cold_start_reason(server.launch, imports, launch) or server.unavailable_reason()
                if reason is None:
                    return self._fork_from(server, env, identity, stdout, stderr)

            if identity.generation > 1 or self._preload:  # without preload, the first workers always start cold
                self._log_cold_start(identity, reason)
        except Exception:
            log.exception("the fork server failed; the worker starts cold (without preloaded imports)")
        return None

    def _fork_from(
        self, server: ForkProcess, env: Mapping[str, str], identity: WorkerIdentity, stdout: Stream, stderr: Stream
    ) -> tuple[Child, WorkerPipe] | None:
        """Create a worker's communication channels and fork the worker. Return None if the fork fails.

        Args:
            server: A server process that has finished its imports.
            env: The worker's environment, without the token.
            identity: The worker's generation and ranks.
            stdout: The destination of the worker's stdout, or None to use the agent's.
            stderr: The destination of the worker's stderr, or None to use the agent's.
        """
        pipe = WorkerPipe()
        descriptors = (*pipe.worker_fds, _descriptor(stdout, 1), _descriptor(stderr, 2))
        try:
            child = server.fork({**env, TOKEN_VARIABLE: self._token}, descriptors)
        except OSError as error:
            pipe.close()
            self._log_cold_start(identity, f"the fork server failed to fork it: {error}")
            return None

        pipe.close_worker_end()
        return child, pipe

    def _log_cold_start(self, identity: WorkerIdentity, reason: str) -> None:
        """Log the reason for the first cold start of each generation."""
        if identity.generation != self._cold_generation:
            self._cold_generation = identity.generation
            log.info("a worker starts cold (without preloaded imports): %s", reason)

    def _await_server(
        self, launch: WorkerLaunch, identity: WorkerIdentity, is_cancelled: Callable[[], bool]
    ) -> tuple[ForkProcess | None, str]:
        """Record a launch, and return the server and the ``delay_reason``. Imports not worth a wait are interrupted."""
        with self._changed:
            expected = self._launch
            if expected is not None and launch_difference(expected, launch) is None:
                is_preloading = self._preload and identity.generation <= 1
                self._await_imports(is_cancelled, is_preloading=is_preloading)

            if identity.local_rank == 0 or self._launch is None:
                self._launch = launch
            delay_reason = self.delay_reason
            if self._needs_refresh:
                self._obstacle = f"a restart has interrupted the fork server: {delay_reason}"
            self._interrupt()
            return self._server, delay_reason

    def _await_imports(self, is_cancelled: Callable[[], bool], *, is_preloading: bool) -> None:
        """Wait for the pending refresh for as long as that is faster than a cold start. The caller holds the lock."""
        server = self._server
        deadline_s = self._refresh_started_s + IMPORT_TIMEOUT_S
        cpu_ticks = None
        progress_s = time.monotonic()
        while self._needs_refresh and time.monotonic() < deadline_s and not is_cancelled():
            if not is_preloading:
                if server is None or server is not self._server or server.obstacle or not self.reported_imports:
                    return
                process = read_process(server.child.pid)
                if process is not None and process.cpu_ticks != cpu_ticks:
                    cpu_ticks = process.cpu_ticks
                    progress_s = time.monotonic()
                elif time.monotonic() - progress_s > _STALL_TIMEOUT_S:
                    return
            self._changed.wait(_CANCEL_POLL_S)

    def _interrupt(self) -> None:
        """Cancel the pending refresh, and disconnect the server if it is still importing.

        The imports would compete for CPU with the starting workers. The caller must hold the lock.
        """
        self._needs_refresh = False
        if self._server is not None and self._server.imports is None:
            self._server.disconnect()
        self._changed.notify_all()

    # -- background thread ---------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while not self._closing:
                with self._changed:
                    is_early = self._server is not None and not self._server.is_verified
                    interval_s = _MEMORY_CHECK_INTERVAL_S if is_early else _CHECK_INTERVAL_S
                    self._changed.wait_for(lambda: self._needs_refresh or self._closing, interval_s)
                self._yield_memory()
                if self._server is not None and self._server.is_disconnected:
                    self._stop_server()
                    self._refresh_started_s = time.monotonic()
                    self._set_needs_refresh(not self._closing)
                while self._needs_refresh and not self._closing:
                    self._prepare()
                    self._yield_memory()
        except Exception:
            log.exception("the fork server failed; workers start cold (without preloaded imports) from now on")

        self._closing = True
        self._set_needs_refresh(False)
        self._stop_server()

    def _yield_memory(self) -> None:
        """Stop a server that was started before the program's first steps, if the program now needs the memory."""
        server = self._server
        if server is None or server.is_verified:
            return
        shortage = _memory_shortage(server_bytes=anonymous_bytes(server.child.pid))
        if shortage is not None:
            self._stop_server()
            self._give_up(shortage, permanently=False)

    def _prepare(self) -> None:
        """Start or replace the server if necessary, and import any missing modules.

        The background thread repeats this call until ``_needs_refresh`` is false.
        """
        launch = self._launch
        server = self._server
        wanted = self._wanted_imports
        if launch is None or self._is_disabled:
            self._set_needs_refresh(False)
            return

        if server is not None and server.imports is not None:
            reason = self._stale_reason(server, server.imports, launch)
            if reason is not None:
                log.debug("replacing fork server %s: %s", server.child.pid, reason)
                self._stop_server()

        server = self._server
        if server is None:
            server = self._spawn(launch)
        if server is None:
            return

        with self._changed:
            if wanted != self._wanted_imports and server.imports is not None:
                return  # check the server again, against the new report
            missing = self._missing_imports(server)
            must_import = bool(missing) and self._needs_refresh
            if must_import:
                server.imports = None  # mark the server as not ready
            elif missing or server.imports is None or not self._has_conflict(server, server.imports):
                if self.reported_imports and not missing:
                    server.is_verified = True
                    self._obstacle = ""
                self._set_needs_refresh(False)
            else:
                server.is_verified = False
                must_import = True  # of nothing, which leads to the exclusions

        if must_import:
            self._import(server, missing)
        elif server.imports is None:  # a launch cancelled the refresh before the imports began
            self._stop_server()

    def _stale_reason(self, server: ForkProcess, imports: ImportReport, launch: WorkerLaunch) -> str | None:
        """Return why the server must be replaced, or None if it can still serve this launch."""
        reason = cold_start_reason(server.launch, imports, launch)
        if reason is not None:
            return reason

        if has_other_environment(server.requested_imports, self._wanted_imports, imports):
            return "the program sets environment variables that were unknown during the imports"
        return None

    @property
    def _wanted_imports(self) -> tuple[str, ...]:
        return self.reported_imports or self.partial_imports

    def _missing_imports(self, server: ForkProcess) -> list[str]:
        """Return the entries that the server has yet to import. The caller holds the lock."""
        names = self._wanted_imports
        late_imports = {name[1:] for name in names if name.startswith(LATE_IMPORT_PREFIX)}
        skipped = {*server.requested_imports, *late_imports}
        if self._default_imports_only or not names:
            names += DEFAULT_IMPORTS + self._own_imports

        # The same assignment may occur several times, so assignments are skipped by position.
        assignments_to_skip = len([name for name in server.requested_imports if has_value(name)])
        missing = []
        for name in names:
            if not has_value(name):
                if name not in skipped and self._may_import(name):
                    missing.append(name)
            elif assignments_to_skip:
                assignments_to_skip -= 1
            else:
                missing.append(name)
        return missing

    def _spawn(self, launch: WorkerLaunch) -> ForkProcess | None:
        """Start a server process and register it with the guardian, or log the obstacle and return None."""
        reason = self._refusal_reason(launch)
        if reason is not None:
            self._give_up(reason, permanently=False)
            return None

        self._attempts_left -= 1
        self._excluded.recall(launch)
        try:
            server = start_server(launch, token_length=len(self._token))
        except OSError as error:
            self._give_up(f"failed to start the fork server: {error}", permanently=True)
            return None

        self._server = server
        self._guardian.register(server.child.pid)
        return server

    def _import(self, server: ForkProcess, names: list[str]) -> None:
        """Import modules in the server. Mark the server as ready if forking is still safe, and otherwise stop it."""
        try:
            reply = server.import_modules(names)
        except OSError:  # the server died, or a launch interrupted it
            self._stop_server()
            return

        launch = self._launch
        assert launch is not None
        may_fork = server.is_verified or self._preload
        if isinstance(reply, UnsafeImport):
            self._exclude(_Finding([reply.name] if reply.name else [], reply.reason))
        elif reply.pid != server.child.pid:
            self._give_up("the Python interpreter is started through a wrapper process", permanently=True)
        elif has_other_environment(server.requested_imports, self._wanted_imports, reply):  # a new report has arrived
            self._attempts_left += 1
        elif self._has_conflict(server, reply) and (may_fork or not self._missing_imports(server)):
            with contextlib.suppress(OSError):  # as above
                self._exclude_conflicts(server, reply)
        elif (reason := cold_start_reason(server.launch, reply, launch)) is not None:
            self._give_up(reason, permanently=False)  # a new server would have the same problem
        else:
            server.imports = reply
            log.debug("fork server %s has imported %s modules", server.child.pid, reply.modules)
            return
        self._stop_server()

    def _refusal_reason(self, launch: WorkerLaunch) -> str | None:
        """Return why a server must not be started for this launch, or None if it may be."""
        if not is_from_torchrun(launch.args):
            return f"{' '.join(launch.args[:3])!r} is not how torchrun starts a Python program"
        if not has_bootstrap(launch.env.get("PYTHONPATH", "")):
            return "lmres is not attached inside the workers"
        if self._attempts_left <= 0:
            return "the fork server exited too many times"
        if "torch" in self._excluded:
            return self._excluded.reasons["torch"]
        return _memory_shortage()

    def _has_conflict(self, server: ForkProcess, imports: ImportReport) -> bool:
        """Return whether a fork would differ from a new process, so that it is time to replace the server.

        While the list is partial, a new server would compete with the workers, and might have to be replaced again.
        """
        has_unsafe_modules = bool(imports.starters or launch_readers(imports))
        if not self.reported_imports and not self._preload:
            return has_unsafe_modules and self.is_node_idle and self._retries_left > _MAX_EXCLUDED - _MAX_EARLY_RETRIES
        readers = program_readers(server.requested_imports, self._wanted_imports, imports)
        return has_unsafe_modules or bool(readers or self._shadowed_modules(imports))

    def _shadowed_modules(self, imports: ImportReport) -> list[str]:
        reported = set(self._wanted_imports)
        return sorted(name for name in imports.tops if USER_MODULE_PREFIX + name in reported)

    def _exclude_conflicts(self, server: ForkProcess, imports: ImportReport) -> None:
        """Make later servers skip the modules that start a task or read an unknown value, and their importers."""
        findings = [_Finding(server.dependents([module]), reason) for module, reason in imports.starters.items()]
        # The first thread may have started others while torch was loading. The next server shows whether it has.
        findings[1:] = [finding for finding in findings[1:] if "torch" not in finding.modules]
        if of_program := program_readers(server.requested_imports, self._wanted_imports, imports):
            observed = [name for name, variable in of_program.items() if name in imports.readers.get(variable, ())]
            modules = list(dict.fromkeys([*of_program, *server.dependents(observed)]))
            findings.append(_Finding(modules, _describe_read(imports, modules[0], of_program[modules[0]])))

        modules = []
        if of_launch := launch_readers(imports):
            modules = server.dependents(of_launch)
            # This is not worth a log line, because the user can change nothing about the launcher's variables.
            findings.append(
                _Finding(modules, _describe_read(imports, modules[0], of_launch[modules[0]]), logging.DEBUG)
            )
        if not findings:
            name = self._shadowed_modules(imports)[0]
            findings.append(_Finding([], f"the program has its own module {name}, which shadows the installed one"))

        self._exclude(*findings)
        if modules and all(name in self._excluded.reasons for name in modules):
            self._excluded.remember(modules, server.launch, imports.files)

    def _may_import(self, name: str) -> bool:
        """Return whether an entry of the import list may be sent to the server."""
        if name.startswith(ENV_ENTRY_PREFIX):
            return True
        if name.startswith((USER_MODULE_PREFIX, LATE_IMPORT_PREFIX)):
            return False

        return name not in self._excluded and (name in DEFAULT_IMPORTS or not self._default_imports_only)

    def _exclude(self, *findings: _Finding) -> None:
        """Make later servers skip the modules whose import made forking unsafe.

        If the modules are unknown or too many servers have failed, fall back to ``DEFAULT_IMPORTS``. If those are
        unsafe too, disable the fork server.
        """
        reason = findings[0].reason
        self._obstacle = reason
        if findings[0].modules and self._retries_left:
            for finding in findings:
                if "torch" not in finding.modules:  # otherwise there will be no warm workers, which is logged then
                    self._log_if_changed(f"exclude {finding.modules[0]}", finding.describe(), finding.level)
                with self._changed:
                    self._excluded.add(finding.modules, finding.reason)
            self._retries_left -= 1
            self._attempts_left += 1  # excluding a module is progress, so this attempt does not count as a failure
        elif not self._default_imports_only:
            self._log_if_changed("stop", f"warm workers import only torch in advance, nothing else: {reason}")
            self._default_imports_only = True
            self._attempts_left = _MAX_ATTEMPTS
        else:
            self._give_up(reason, permanently=True)

    def _set_needs_refresh(self, needs_refresh: bool) -> None:
        with self._changed:
            self._needs_refresh = needs_refresh
            self._changed.notify_all()

    def _give_up(self, reason: str, *, permanently: bool) -> None:
        """Log why no server is available, and stop trying, either permanently or until the next ``refresh``."""
        if permanently:
            self._log_if_changed("stop", f"no warm workers, so restarts will be slower: {reason}")
        else:
            self._log_if_changed("spawn", f"no warm workers for now, so restarts will be slower: {reason}")
        self._obstacle = reason
        self._is_disabled = permanently
        self._set_needs_refresh(False)

    def _stop_server(self) -> None:
        """Kill the server process, if there is one, and unregister it from the guardian."""
        with self._changed:
            server = self._server
            self._server = None
        if server is not None:
            server.kill()
            self._guardian.unregister(server.child.pid)

    def _log_if_changed(self, topic: str, text: str, level: int = logging.INFO) -> None:
        """Log a text unless it is the last one logged about this topic."""
        if self._logged.get(topic) != text:
            self._logged[topic] = text
            log.log(level, "%s", text)


def _describe_read(imports: ImportReport, module: str, variable: str) -> str:
    """Say why a module cannot be imported before ``variable`` has its value."""
    if variable.startswith(LOAD_TIME_ENV_PREFIXES):
        return (
            f"the program sets {variable} to a value that is not known in advance, and libraries read it when they are"
            " loaded. Set it before the launch, or after the imports"
        )
    # A copy of the environment, such as one for a subprocess, reads each variable without naming any.
    if module in imports.readers.get(ALL_VARIABLES, ()):
        return f"the installed module {module} reads the whole environment at its import, which differs between workers"
    return f"the installed module {module} reads {variable} at its import, before the value is known"


def _memory_shortage(server_bytes: int = 0) -> str | None:
    """Describe a lack of memory for a fork server that already holds ``server_bytes``, or return None."""
    available = measure_headroom(held_bytes=0, fraction=1.0).available + server_bytes
    if available < MIN_AVAILABLE_BYTES:
        return f"only {format_bytes(available)} of memory are available"
    return None


def _descriptor(stream: Stream, inherited: int) -> int:
    """Return the file descriptor of ``stream``, or ``inherited`` if the stream is None."""
    if stream is None:
        return inherited
    if isinstance(stream, int):
        return stream
    return stream.fileno()


@dataclass(eq=False, slots=True, kw_only=True)
class ForkProcess:
    """One fork server process and the agent's connection to it.

    Attributes:
        child: The server process.
        channel: The agent's end of the request socket.
        launch: The command and environment with which the server was started.
        requested_imports: The import list entries sent to the server so far.
        imports: The server's latest report, or None until the requested imports are complete.
        is_verified: Whether the server's imports were checked against a worker's complete list.
        obstacle: What an import has done for which this server will be replaced, or an empty string.
    """

    child: subprocess.Popen[bytes]
    channel: socket.socket
    launch: WorkerLaunch
    requested_imports: list[str] = field(default_factory=list)
    imports: ImportReport | None = None
    is_verified: bool = False
    obstacle: str = ""

    @property
    def is_disconnected(self) -> bool:
        """Whether the connection is closed. An idle server sends nothing, so a readable socket implies EOF."""
        poller = select.poll()
        poller.register(self.channel, select.POLLIN)
        return bool(poller.poll(0))

    def disconnect(self) -> None:
        """Shut down the connection, which interrupts any call that is waiting for a reply on it."""
        with contextlib.suppress(OSError):
            self.channel.shutdown(socket.SHUT_RDWR)

    def import_modules(self, names: Sequence[str]) -> ImportReport | UnsafeImport:
        """Ask the server to import modules, and wait for its reply, which may take minutes.

        Raises OSError if the server exits or ``disconnect`` is called.
        """
        self.requested_imports += names
        self._send({"modules": names, "unknown": sorted(UNKNOWN_VARIABLES)})
        frames = FrameReader(MAX_MESSAGE_BYTES)
        while isinstance(reply := self._receive(frames), Obstacle):
            self.obstacle = self.obstacle or reply.reason
        assert not isinstance(reply, Dependents)
        return reply

    def dependents(self, modules: Iterable[str]) -> list[str]:
        """Return these modules and all that the server could not import without them. Raises OSError as above."""
        self._send({"dependents": list(modules)})
        reply = self._receive(FrameReader(MAX_MESSAGE_BYTES))
        assert isinstance(reply, Dependents)
        return reply.modules

    def _receive(self, frames: FrameReader) -> _Reply:
        while True:
            try:
                reply: _Reply = msgspec.convert(json.loads(frames.read(self.channel.recv)), _Reply)
                return reply
            except TimeoutError:
                continue
            except RecordError as error:
                raise ConnectionError(str(error)) from error

    def fork(self, env: Mapping[str, str], descriptors: Sequence[int]) -> ForkedChild:
        """Ask the server to fork a worker, and adopt that worker as a child of the agent.

        Args:
            env: The worker's environment.
            descriptors: The worker's report socket, progress page, stdout and stderr (see ``bootstrap.fork_server``).

        Raises:
            OSError: If the fork fails. No worker is left running in that case.
        """
        agent_end, worker_end = socket.socketpair()
        agent_end.settimeout(_REPLY_TIMEOUT_S)
        with agent_end, as_subreaper():
            try:
                with worker_end:
                    self._send({"env": env, "agent": os.getpid()}, (*descriptors, worker_end.fileno()))
                reply = agent_end.recv(4)
            except TimeoutError:
                self.disconnect()
                raise
            if len(reply) < 4:
                raise OSError("the connection was closed")

            (pid,) = struct.unpack("!I", reply)
            child = ForkedChild(pid)
            try:
                reset_oom_score(child.pid)
                agent_end.sendall(b"+")
            except OSError:
                os.kill(child.pid, signal.SIGKILL)
                child.wait()
                raise
        return child

    def _send(self, message: Mapping[str, object], descriptors: Sequence[int] = ()) -> None:
        data = frame(json.dumps(message).encode("ascii"))
        sent = socket.send_fds(self.channel, [data], list(descriptors), socket.MSG_NOSIGNAL)
        self.channel.sendall(data[sent:], socket.MSG_NOSIGNAL)

    def unavailable_reason(self) -> str | None:
        """Return why the server cannot handle a request now, such as being stopped, or None if it can."""
        process = read_process(self.child.pid)
        if process is None:
            return "the fork server is not waiting for requests (it exited)"
        if process.state in "SR":  # state R: the server just became ready and is about to block
            return None
        return f"the fork server is not waiting for requests (process state {process.state})"

    def kill(self) -> None:
        self.channel.close()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.child.pid, signal.SIGKILL)  # not reaped yet, so the group id cannot have been reused
        self.child.wait()


def start_server(launch: WorkerLaunch, *, token_length: int) -> ForkProcess:
    """Start the workers' command as a fork server. Raises OSError on failure.

    Args:
        launch: The workers' command and environment.
        token_length: The length of the workers' token. A worker receives the token only when it is forked, so the
            server's environment has a placeholder of the same length.
    """
    agent_end, server_end = socket.socketpair()
    try:
        agent_end.settimeout(_REPLY_TIMEOUT_S)
        env = {
            **launch.env,
            FORK_SERVER_FD_VARIABLE: str(server_end.fileno()),
            TOKEN_PLACEHOLDER_VARIABLE: "-" * token_length,
        }
        child = start_with_pdeathsig(launch.args, env, stdout=None, stderr=None, pass_fds=(server_end.fileno(),))
    except OSError:
        agent_end.close()
        raise
    finally:
        server_end.close()

    set_oom_score(child.pid, FORK_SERVER_SCORE)
    return ForkProcess(child=child, channel=agent_end, launch=launch)


@contextlib.contextmanager
def as_subreaper() -> Iterator[None]:
    """Make this process adopt its orphaned descendants for the duration of the context."""
    prctl = ctypes.CDLL(None).prctl
    prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)

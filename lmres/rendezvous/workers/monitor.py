"""Start workers for torch, and react immediately when they exit or send a message.

One daemon thread waits on the pidfd and the report channel of every worker. It guarantees the following:

1. All messages that a worker sent are delivered before its exit, regardless of the order of the kernel's events.
2. An exception in the thread or in one of its callbacks stops the thread and is passed to ``on_error``. After that,
   exit codes stay hidden from torch, but exits are no longer detected immediately.
3. The monitor never reaps a process. Only ``wait`` does, and torch's ``poll`` once the exit is visible.
4. A worker is watched from the moment it starts. ``set_generation`` drops the workers that have been reaped.
5. Each worker's exit is reported once. A failure of the attached process counts as that exit, even if the wrapper keeps
   running.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from lmres.errors import ConfigError
from lmres.link.environment import REPLICA_VARIABLE, TOKEN_VARIABLE
from lmres.link.messages import LinkMessage, LinkReader
from lmres.rendezvous.workers.admission import AttachServer, ExitWatch
from lmres.rendezvous.workers.process import ExitFilter, Stream, WorkerIdentity, WorkerProcess, start_cold
from lmres.rendezvous.workers.task_variables import with_task_variables
from lmres.rendezvous.workers.warm_start import ForkServer
from lmres.system.torch_support import unsupported_torch_message

log = logging.getLogger(__name__)

_READ_BYTES = 256 * 1024
_JOIN_TIMEOUT_S = 5.0
_EXPECTED_PARAMETERS = ("self", "args", "env")
_lock = threading.Lock()
_installed_monitor: WorkerMonitor | None = None

PrepareLaunch = Callable[[Sequence[str], dict[str, str], int], Sequence[str]]
"""Returns a worker's final command, given torch's command, the environment (which it may change) and the local rank."""


def unchanged_launch(command: Sequence[str], env: dict[str, str], local_rank: int) -> Sequence[str]:
    return command


@dataclass(eq=False, kw_only=True)
class WorkerMonitor:
    """Starts the workers of one agent, and passes their messages and exits to callbacks.

    ``on_exit``, ``on_report`` and ``on_error`` run in the monitor thread and must return quickly. Methods may be called
    from any thread, but not while holding a lock that a callback needs.
    """

    token: str
    """The value of ``LMRES_WORKER_TOKEN`` in every worker's environment. It is unique to this agent and run."""
    on_exit: Callable[[WorkerProcess, int, int], None]
    """Called once per exited worker, with its status as in ``Popen.returncode`` and the monotonic time in ms."""
    on_report: Callable[[WorkerProcess, LinkMessage], None]
    on_error: Callable[[BaseException], None]
    is_exit_visible: ExitFilter
    on_start: Callable[[WorkerProcess], None] = lambda worker: None
    """Called right after a worker starts, in the thread that started it."""
    prepare_env: Callable[[dict[str, str]], dict[str, str]] = dict
    """Computes a worker's final environment from torch's variables merged with the generation's."""
    prepare_launch: PrepareLaunch = unchanged_launch
    fork_server: ForkServer | None = None
    """If set, workers are forked from this server whenever possible. The caller is responsible for closing it."""
    is_stopping: Callable[[], bool] = lambda: False
    """Returns whether the current generation is being stopped, so that a launch must not wait for the fork server."""

    def __post_init__(self) -> None:
        self._lock = threading.Lock()
        self._generation = 0
        self._extra_env: dict[str, str] = {}
        self._workers: list[WorkerProcess] = []
        self._watched: dict[WorkerProcess, tuple[LinkReader, ExitWatch]] = {}
        self._attach_servers: dict[WorkerProcess, AttachServer] = {}
        self._exited: set[WorkerProcess] = set()
        self._closing = False
        self._loop = asyncio.new_event_loop()
        self._loop.set_exception_handler(lambda _, context: self._fail(context["exception"]))
        self._thread = threading.Thread(target=self._run, name="lmres-workers", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Stop the monitor thread and close all descriptors. The worker processes keep running."""
        with self._lock:
            if self._closing:
                return
            self._closing = True

        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(_JOIN_TIMEOUT_S)

        if not self._thread.is_alive():
            for attach_server in self._attach_servers.values():
                attach_server.close()
            for _, exit_watch in self._watched.values():
                exit_watch.close()
            self._loop.close()

        for worker in self.workers():
            worker.close()

    def set_generation(self, generation: int, env: Mapping[str, str]) -> None:
        """Set the generation and the extra environment variables of subsequent workers, and drop reaped workers."""
        with self._lock:
            self._generation = generation
            self._extra_env = dict(env)
            # Read each exit code once, because another thread may reap a worker at any moment.
            reaped = [worker for worker in self._workers if worker.returncode is not None]
            self._workers = [worker for worker in self._workers if worker not in reaped]
        for worker in reaped:
            self._schedule(self._forget, worker)

    def workers(self, generation: int | None = None) -> tuple[WorkerProcess, ...]:
        """Return the workers of the given generation, or of all generations if it is None, in start order."""
        with self._lock:
            return tuple(worker for worker in self._workers if generation in (None, worker.identity.generation))

    def launch(
        self,
        args: Sequence[str],
        env: Mapping[str, str],
        *,
        local_rank: int,
        stdout: Stream = None,
        stderr: Stream = None,
    ) -> WorkerProcess:
        """Start a worker of the current generation, from the fork server if possible, and begin watching it.

        Exceptions from ``Popen`` are propagated.

        Args:
            args: The worker's command line.
            env: The environment that torch has prepared for the worker.
            local_rank: The worker's local rank.
            stdout: The destination of the worker's stdout, or None to inherit the agent's.
            stderr: The destination of the worker's stderr, or None to inherit the agent's.
        """
        with self._lock:
            generation = self._generation
            worker_env = {**env, **self._extra_env}
        worker_env = self.prepare_env(with_task_variables(worker_env))
        args = self.prepare_launch(args, worker_env, local_rank)
        identity = WorkerIdentity(generation=generation, rank=int(env.get("RANK", -1)), local_rank=local_rank)

        started = None
        if self.fork_server is not None:
            started = self.fork_server.fork(args, worker_env, identity, stdout, stderr, is_cancelled=self.is_stopping)
        if started is None:
            started = start_cold(args, {**worker_env, TOKEN_VARIABLE: self.token}, stdout, stderr)
        child, pipe = started

        logs = tuple(Path(file.name) for file in (stderr, stdout) if file is not None and not isinstance(file, int))
        worker = WorkerProcess(
            child, pipe, args=args, identity=identity, token=self.token, is_exit_visible=self.is_exit_visible, logs=logs
        )
        with self._lock:
            self._workers.append(worker)
        self.on_start(worker)
        self._schedule(self._watch, worker)
        return worker

    # -- monitor thread ------------------------------------------------------------------------------------------------

    def _schedule(self, action: Callable[[WorkerProcess], None], worker: WorkerProcess) -> None:
        """Queue ``action(worker)`` to run in the monitor thread."""
        with contextlib.suppress(RuntimeError):  # the monitor is closed
            self._loop.call_soon_threadsafe(action, worker)

    def _run(self) -> None:
        try:
            self._loop.run_forever()
        except BaseException as error:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        log.error("the worker monitor thread failed; worker exits are no longer detected immediately", exc_info=error)
        self._loop.stop()
        self.on_error(error)

    def _watch(self, worker: WorkerProcess) -> None:
        exit_watch = ExitWatch(self._loop, worker.pid, lambda: self._check_exit(worker))
        self._watched[worker] = (LinkReader(), exit_watch)
        self._loop.add_reader(worker.pipe.channel, self._read_reports, worker)

        if worker.pipe.attach_listener is not None:
            self._attach_servers[worker] = AttachServer(
                worker,
                worker.pipe.attach_listener,
                self._loop,
                is_replica=REPLICA_VARIABLE in self._extra_env,
                read_reports=lambda: self._read_reports(worker),
                report=lambda message: self.on_report(worker, message),
                on_failure=lambda: self._report_exit(worker, worker.failure_status, time.monotonic_ns() // 1_000_000),
            )

    def _forget(self, worker: WorkerProcess) -> None:
        if worker in self._watched:  # the worker's exit has not been handled yet
            self._check_exit(worker)
        worker.close()

    def _check_exit(self, worker: WorkerProcess) -> None:
        """If the worker has exited, deliver its remaining messages, stop watching it, and report the exit."""
        now_ms = time.monotonic_ns() // 1_000_000
        status = worker.exit_status()
        if status is None:
            return

        self._read_reports(worker)
        self._loop.remove_reader(worker.pipe.channel)
        _, exit_watch = self._watched.pop(worker)
        exit_watch.close()

        attach_server = self._attach_servers.pop(worker, None)
        if attach_server is not None:
            attach_server.close()
            failed = worker.failed_process()
            if failed is not None and failed.exception is not None:
                # The exception was raised before training began, but the process turned out not to be a helper.
                self.on_report(worker, failed.exception)

        self._report_exit(worker, status, now_ms)
        self._exited.discard(worker)

    def _report_exit(self, worker: WorkerProcess, status: int | None, at_ms: int) -> None:
        if status is not None and worker not in self._exited:
            self._exited.add(worker)
            self.on_exit(worker, status, at_ms)

    def _read_reports(self, worker: WorkerProcess) -> None:
        """Read the worker's pending messages without blocking, and pass them to ``on_report``."""
        reader, _ = self._watched[worker]
        for _ in range(4):  # bounded, so that one busy worker cannot starve the other workers
            try:
                data = worker.pipe.channel.recv(_READ_BYTES)
            except BlockingIOError:
                return
            except OSError:
                data = b""
            if not data:
                self._loop.remove_reader(worker.pipe.channel)
                return

            invalid_before = reader.invalid_lines
            messages = reader.feed(data)
            if invalid_before == 0 and reader.invalid_lines:
                log.warning(
                    "rank %s (pid %s) sent its agent a line that is not a valid message; ignoring all such lines",
                    worker.identity.rank,
                    worker.pid,
                )

            for message in messages:
                if worker in self._attach_servers:
                    self._attach_servers[worker].on_message(message)
                self.on_report(worker, message)


def install(monitor: WorkerMonitor) -> None:
    """Make torch start all subsequent workers through ``monitor``.

    torch calls ``SubprocessHandler._popen`` to create the ``Popen`` that it later polls and kills. That method is the
    only part of torch that this package patches. The patch is applied once per process, and calls the original method
    while no monitor is installed.

    Raises:
        ConfigError: If this version of torch starts workers in an unknown way.
        RuntimeError: If another monitor is still installed in this process.
    """
    global _installed_monitor
    with _lock:
        if _installed_monitor not in (None, monitor):
            raise RuntimeError("another agent in this process already starts the workers: uninstall its monitor first")
        _patch_subprocess_handler()
        _installed_monitor = monitor


def uninstall(monitor: WorkerMonitor) -> None:
    """Restore torch's default way of starting workers, if ``monitor`` is currently installed."""
    global _installed_monitor
    with _lock:
        if _installed_monitor is monitor:
            _installed_monitor = None


def _patch_subprocess_handler() -> None:
    from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler

    handler_class = getattr(subprocess_handler, "SubprocessHandler", None)
    original = getattr(handler_class, "_popen", None)
    if getattr(original, "lmres", False):
        return

    parameters = None
    if callable(original):
        parameters = tuple(inspect.signature(original).parameters)
    if handler_class is None or original is None or parameters != _EXPECTED_PARAMETERS:
        raise ConfigError(
            unsupported_torch_message(
                f"has SubprocessHandler._popen with parameters {parameters}, not {_EXPECTED_PARAMETERS}"
            )
        )

    def _popen(self: subprocess_handler.SubprocessHandler, args: tuple[str, ...], env: dict[str, str]) -> object:
        monitor = _installed_monitor
        if monitor is None:
            return original(self, args, env)
        # torch sets these attributes before the call. An AttributeError here means that torch has changed.
        return monitor.launch(args, env, local_rank=self.local_rank_id, stdout=self._stdout, stderr=self._stderr)

    _popen.lmres = True  # type: ignore[attr-defined]
    handler_class._popen = _popen

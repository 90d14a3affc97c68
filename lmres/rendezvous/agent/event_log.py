"""Write the agent's events to ``events.jsonl``, one JSON object per line, and forward them as torchelastic events.

A background thread does the writing, so a slow disk or event handler never blocks the agent. If the disk or the queue
is full, events are dropped with a single warning and training continues. At ``MAX_BYTES`` the file is rotated to
``events.jsonl.1``, which replaces the previous rotation.

The same thread keeps a copy of the agent's log in ``agent.log``, for ``lmres report``.
"""

import atexit
import json
import logging
import os
import queue
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from torch.distributed.elastic import events as torch_events

from lmres.system.credentials import redact

log = logging.getLogger("lmres")

LOG_NAME = "agent.log"
MAX_LOG_BYTES = 4 << 20
MAX_QUEUED = 10_000
MAX_BYTES = 64 << 20
CLOSE_TIMEOUT_S = 2.0
MIN_CLOCK_OFFSET_MS = 100


class _LogCopy(logging.Handler):
    """Passes each formatted log line to a function that does not block."""

    def __init__(self, put: Callable[[str], object]) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
        self._put = put

    def emit(self, record: logging.LogRecord) -> None:
        self._put(self.format(record))


class EventLog:
    """The asynchronous event log of one agent. ``emit`` is thread-safe, takes microseconds and never raises.

    Args:
        path: The file to append to.
        run_id: The run id, which is added to every event.
        node_id: The node id, which is added to every event.
        ensure_directory: Called before each write to recreate the file's directory if needed. Must not raise.
    """

    def __init__(
        self, path: Path, *, run_id: str, node_id: str, ensure_directory: Callable[[], None] = lambda: None
    ) -> None:
        self._ensure_directory = ensure_directory
        self._path = path
        self._identity_fields = {"run_id": run_id, "node_id": node_id}
        # Unlike ``Queue``, this one is reentrant, which a signal handler that logs needs.
        self._queue: queue.SimpleQueue[dict[str, object] | str | None] = queue.SimpleQueue()
        self._log_copy = _LogCopy(self._offer)
        self._failed_paths: set[Path] = set()
        self._has_warned_full = False
        self._destination = "null"
        self._listeners: list[Callable[[Mapping[str, object]], None]] = []
        self._common_fields: Mapping[str, object] = {}
        self._clock_fields: Mapping[str, float] = {}
        self._thread = threading.Thread(target=self._run, name="lmres-events", daemon=True)
        self._thread.start()

    def copy_log(self) -> None:
        """Also write this process's lmres log to ``LOG_NAME`` beside the events, until ``close``."""
        log.addHandler(self._log_copy)
        atexit.register(self.close)  # an agent that could not start logs the reason last

    def add_listener(self, listener: Callable[[Mapping[str, object]], None]) -> None:
        """Register a callback for all subsequent events. The callback must not block or raise."""
        self._listeners.append(listener)

    def set_torch_handler(self, destination: str) -> None:
        """Select the torchelastic event handler, by the name given in ``--event-log-handler``."""
        self._destination = destination

    def set_common_fields(self, **fields: object) -> None:
        """Replace the extra fields that are added to all subsequent events."""
        self._common_fields = fields

    def set_clock_offset(self, offset_ms: int) -> None:
        """Note in all subsequent events how far this host's clock is ahead of the run's, unless that is negligible."""
        self._clock_fields = {"clock_offset_s": offset_ms / 1000} if abs(offset_ms) >= MIN_CLOCK_OFFSET_MS else {}

    def emit(self, event: str, generation: int, **fields: object) -> None:
        """Pass an event to the listeners and queue it for writing. The fields must be JSON-serializable."""
        record = {
            "time": time.time(),
            "event": event,
            **self._identity_fields,
            "generation": generation,
            **self._clock_fields,
            **self._common_fields,
            **fields,
        }
        for listener in self._listeners:
            listener(record)
        if not self._offer(record) and not self._has_warned_full:
            self._has_warned_full = True
            log.warning("dropping events because the event log cannot be written fast enough; training continues")

    def _offer(self, item: dict[str, object] | str) -> bool:
        """Queue an event or a log line, and return whether there was room."""
        has_room = self._queue.qsize() < MAX_QUEUED
        if has_room:
            self._queue.put(item)
        return has_room

    def close(self) -> None:
        """Flush the queued events, with a timeout, and stop the writer thread."""
        log.removeHandler(self._log_copy)
        atexit.unregister(self.close)
        self._queue.put(None)
        self._thread.join(CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        while (record := self._queue.get()) is not None:
            if isinstance(record, str):
                self._append(self._path.with_name(LOG_NAME), redact(record) + "\n", MAX_LOG_BYTES)
                continue
            try:
                self._append(self._path, json.dumps(record, default=str) + "\n", MAX_BYTES)
            except (ValueError, TypeError) as error:
                log.warning(
                    "failed to serialize event %s for the event log: %s; skipping it", record.get("event"), error
                )
            self._send_to_torch(record)

    def _append(self, path: Path, line: str, max_bytes: int) -> None:
        self._ensure_directory()
        try:
            fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
            try:
                os.write(fd, line.encode("utf-8", "backslashreplace"))
                if os.fstat(fd).st_size >= max_bytes:
                    path.replace(f"{path}.1")
            finally:
                os.close(fd)
            self._failed_paths.discard(path)
        except OSError as error:
            if path == self._path and path not in self._failed_paths:  # the log is on standard error too
                log.warning("failed to write an event to %s: %s; training continues", path, error)
            self._failed_paths.add(path)

    def _send_to_torch(self, record: dict[str, object]) -> None:
        name = f"lmres.{record['event']}"
        try:
            metadata = {key: _to_metadata_value(value) for key, value in record.items()}
            event = torch_events.Event(name=name, source=torch_events.EventSource.AGENT, metadata=metadata)
            torch_events.record(event, self._destination)
        except Exception:  # The handler may be third-party code, whose errors must not end the run.
            log.warning("torch's event handler %r failed for %s", self._destination, name, exc_info=True)


def _to_metadata_value(value: object) -> str | int | float | bool:
    if isinstance(value, (str, int, float, bool)):
        return value
    return json.dumps(value)

"""Read the Python stacks of a worker from its agent.

``StackReader.inspect`` asks the worker's inspector thread (``lmres.adapters.detectors.watch.inspector``), which is safe
at any time. ``StackReader.force_main_stack`` also works while native code holds the GIL, but it can crash the worker.

The worker reports a signal number and the descriptor of a file in memory. Before each request, this module checks that
both are still valid: an unhandled signal would kill the process, and the descriptor may refer to another file by now.
"""

import contextlib
import io
import os
import re
import time
from itertools import dropwhile
from pathlib import Path

import msgspec

from lmres.rendezvous.workers.threads import read_status, thread_ids
from lmres.scout.hangs.thread_stacks import INSPECTOR_THREAD, OMITTED_FRAMES, STACKS_FILE, WorkerStacks
from lmres.system import linux

MAX_WAIT_S = 0.5
MAX_BYTES = 16 << 20

_POLL_S = 0.002
_SETTLE_S = 0.02
_FRAME = re.compile(r'^  File "(.*)", line (\d+|\?\?\?) in (.*)$')


class StackReader:
    """Requests stack dumps from one worker. The caller must ensure that the pid has not been reused.

    Args:
        pid: The pid of the training process.
        signal_number: The signal that triggers a dump.
        descriptor: The file descriptor, in that process, of the in-memory file that receives the dumps.
    """

    def __init__(self, pid: int, signal_number: int, descriptor: int) -> None:
        self._pid = pid
        self._signal_number = signal_number
        self._path = f"/proc/{pid}/fd/{descriptor}"
        self._inspector_id = 0
        self._is_request_pending = False

    def inspect(self, timeout_s: float = MAX_WAIT_S) -> WorkerStacks | None:
        """Return the stacks of all threads, or None if the worker is stopped, gone, or does not answer in time.

        While an earlier request is unanswered, this returns None at once. So a worker whose GIL is held by native code
        delays the caller only once.
        """
        try:
            with self._open() as file:
                if self._is_request_pending and _last_reply(file.fileno()) is None:
                    return None
                if not self._can_run():
                    return None

                file.truncate(0)
                linux.tgkill(self._pid, self._find_inspector(), self._signal_number)
                self._is_request_pending = True

                deadline_s = time.monotonic() + timeout_s
                while (answer := _last_reply(file.fileno())) is None:
                    if time.monotonic() >= deadline_s:
                        return None
                    time.sleep(_POLL_S)
                self._is_request_pending = False
                return msgspec.json.decode(answer, type=WorkerStacks)
        except (OSError, ValueError, msgspec.DecodeError):
            return None

    def force_main_stack(self, timeout_s: float = MAX_WAIT_S) -> tuple[str, ...]:
        """Make ``faulthandler`` write the main thread's stack. Use this only on a worker that is about to be stopped.

        Returns:
            The frames, outermost first. Empty if the process has no handler, is stopped, or does not answer in time.
        """
        try:
            with self._open() as file:
                if not self._can_run() or not self._main_thread_handles_signal():
                    return ()

                start = os.fstat(file.fileno()).st_size
                linux.tgkill(self._pid, self._pid, self._signal_number)
                end = _wait_for_output(file.fileno(), start, time.monotonic() + timeout_s)
                output = os.pread(file.fileno(), min(end - start, MAX_BYTES), start)
                return parse_faulthandler(output.decode("utf-8", "replace"))
        except (OSError, ValueError):
            return ()

    def force_loader_stack(self, pid: int, timeout_s: float = MAX_WAIT_S) -> tuple[str, ...]:
        """Like ``force_main_stack``, for a worker process of a data loader. The frames begin at its main loop."""
        descriptors = []
        for link in Path(f"/proc/{pid}/fd").glob("*"):
            with contextlib.suppress(OSError):
                _check_is_stacks_file(str(link))
                descriptors.append(int(link.name))
        if not descriptors:
            return ()
        own_descriptor = max(descriptors)  # a forked process has its parent's file too
        frames = StackReader(pid, self._signal_number, own_descriptor).force_main_stack(timeout_s)
        return tuple(dropwhile(lambda frame: not frame.endswith(" _worker_loop"), frames))

    def _open(self) -> io.FileIO:
        """Open the worker's dump file. Raises OSError if the descriptor now refers to another file."""
        _check_is_stacks_file(self._path)
        file = io.FileIO(os.open(self._path, os.O_RDWR | os.O_CLOEXEC), "r+")
        try:
            _check_is_stacks_file(f"/proc/self/fd/{file.fileno()}")
        except OSError:
            file.close()
            raise
        return file

    def _find_inspector(self) -> int:
        """Return the id of the inspector thread. Raises OSError if there is none, for example after ``exec``."""
        if self._is_inspector(self._inspector_id):
            return self._inspector_id
        for thread_id in thread_ids(self._pid):
            if self._is_inspector(thread_id):
                self._inspector_id = thread_id
                return thread_id
        raise ProcessLookupError(f"process {self._pid} has no thread named {INSPECTOR_THREAD}")

    def _is_inspector(self, thread_id: int) -> bool:
        try:
            name = Path(f"/proc/{self._pid}/task/{thread_id}/comm").read_bytes()
        except OSError:
            return False
        return name.strip() == INSPECTOR_THREAD.encode()

    def _can_run(self) -> bool:
        """Return whether the process is neither stopped nor dead."""
        state = read_status(self._pid, self._pid).get("State", "?")
        return state[0] in "RSD"

    def _main_thread_handles_signal(self) -> bool:
        status = read_status(self._pid, self._pid)
        bit = 1 << (self._signal_number - 1)
        is_caught = int(status.get("SigCgt", "0"), 16) & bit
        is_blocked = int(status.get("SigBlk", "0"), 16) & bit
        return bool(is_caught) and not is_blocked


def parse_faulthandler(text: str) -> tuple[str, ...]:
    """Return the frames of the last stack in the output of ``faulthandler``, outermost first."""
    _, _, last_stack = text.rpartition("Stack (most recent call first):\n")
    frames = []
    for line in last_stack.splitlines():
        if match := _FRAME.match(line):
            path, line_number, function = match.groups()
            frames.append(f"{path}:{line_number} {function}")
        elif line == "  ...":  # faulthandler writes at most 100 frames
            frames.append(OMITTED_FRAMES)
    return tuple(reversed(frames))


def _check_is_stacks_file(link: str) -> None:
    if not str(Path(link).readlink()).startswith(f"/memfd:{STACKS_FILE}"):
        raise FileNotFoundError(f"{link} is not the file with the worker's stacks")


def _last_reply(descriptor: int) -> bytes | None:
    """Return the inspector's last complete JSON line, or None. Any ``faulthandler`` output around it is skipped."""
    size = min(os.fstat(descriptor).st_size, MAX_BYTES)
    complete_lines = os.pread(descriptor, size, 0).split(b"\n")[:-1]
    return next((line for line in reversed(complete_lines) if line.endswith(b"}")), None)


def _wait_for_output(descriptor: int, start: int, deadline_s: float) -> int:
    """Wait until the file has grown beyond ``start`` and stopped growing, or until the deadline. Return its size."""
    size = start
    while time.monotonic() < deadline_s:
        time.sleep(_SETTLE_S)
        previous_size = size
        size = os.fstat(descriptor).st_size
        if size == previous_size and size > start:
            break
    return size

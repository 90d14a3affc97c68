"""Reports signals that may end the program to the agent, and defers them until a snapshot is taken.

While a protected program is training, a ``_Holder`` replaces its signal handler or the default action. A deferred
signal is delivered once: after the agents have paused all ranks at a captured step (see ``planner/signals.py``), when
the worker is being stopped, or after ``MAX_DEFER_S``. Outside of protected training, signals are delivered immediately.

Python only runs signal handlers in the main thread, which may be blocked in a collective. A monitor thread therefore
reads the descriptor from ``signal.set_wakeup_fd``. This thread reports the signals that were not intercepted, and
terminates a worker that is being stopped and has no handler. If a snapshot will be restored, a worker with a handler is
terminated too as soon as its main thread is blocked, because the grace period would pass without any use.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import os
import select
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Protocol, TypeAlias

from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.link.files import files_open_for_writing
from lmres.link.messages import GotSignal, SignalsSurvived
from lmres.link.page import (
    ACTIVE_SAVES_OFFSET,
    LAST_SAVE_TIME_OFFSET,
    SIGNAL_DELIVERY_OFFSET,
    STOPPED_FOR_RESTORE,
    STOPPED_OFFSET,
    WORD,
)
from lmres.system.linux import TERMINATION_SIGNALS, USER_SIGNALS

MAX_DEFER_S = 150.0
"""Maximum time for which a signal is deferred. This is longer than the agents' timeout for a pause."""
FORWARD_WAIT_S = 0.5
"""How long a signal that is ready for delivery waits for the next forward pass, where all ranks deliver together."""
SIGNAL_EXPIRY_STEPS = 100
"""Number of steps after which a signal is no longer considered a reason for the program to exit.

This applies to the signals of other ranks. It also applies to user signals in an unprotected program, where the end of
the training loop cannot be observed.
"""
BLOCKED_S = 0.15
"""The main thread counts as blocked if it runs no signal handler for this long. Sleeps, locks and reads do run them."""
_DELIVERY_SIGNAL = int(signal.SIGRTMAX) - 5
_POLL_S = 0.005
WATCHED_SIGNALS = (*TERMINATION_SIGNALS, *USER_SIGNALS)
"""The signals that a worker reports and defers."""
SignalAction: TypeAlias = Callable[[int, FrameType | None], object] | int | None
"""The return type of ``signal.getsignal``."""
inherited_handlers: dict[int, SignalAction] = {}
"""The program's signal handlers that a forked child has inherited, by signal number."""


class SignalTarget(Protocol):
    """The interface of a protected program that ``SignalDeferrer`` depends on."""

    @property
    def is_protected(self) -> bool: ...

    @property
    def is_training(self) -> bool: ...

    def on_signal(self, frame: FrameType | None) -> None:
        """Handle a signal to this or another rank, before the program can learn of it."""

    def run_handler(self, call: Callable[[], object], frame: FrameType | None) -> None: ...


class _Holder:
    """A signal handler that intercepts a signal on behalf of the program's action.

    The program may save a holder as the previous handler and chain to it. In that case the holder calls the original
    handler directly.
    """

    def __init__(self, signals: SignalDeferrer, action: SignalAction) -> None:
        self.signals = signals
        self.action = action

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if _getsignal(number) is self:
            self.signals.receive(number, self.action, frame)
        elif callable(self.action):
            self.action(number, frame)


class SignalDeferrer:
    """Defers and reports the signals of one worker. Must be created in the main thread."""

    def __init__(self, session: WorkerSession) -> None:
        self._program: SignalTarget | None = None
        self.has_finished_training = False
        """Whether the training loop has finished.

        After that, a user signal whose handler returns does not count as an interruption.
        """
        self._session = session
        self._natively_handled: set[int] = set()
        self._settled_actions: list[SignalAction] = []
        """The actions of the watched signals that needed no interception when they were last examined."""
        self._deferred: dict[int, SignalAction] = {}
        self._deferred_since_s = 0.0
        self._deferred_delivery_id = 0
        self._received: set[int] = set()
        self._unintercepted: set[int] = set()
        self._last_signal_step = 0
        self._cleared_delivery_id = 0
        self._seen_delivery_id = 0
        self._steps_since_delivery = 0
        self._is_delivery_requested = False
        self._is_delivering = False
        self._has_handled_stop = False
        self._has_main_responded = False
        self._open_at_stop: list[set[str]] = []
        self._wakeup_read_fd, self._wakeup_write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._wakeup_lock = threading.RLock()

        # A worker starts with the user signals ignored. Lightning would mistake that for an existing handler and skip
        # installing its handler, so show SIG_DFL to Python while the kernel keeps ignoring these signals.
        ignored = [number for number in USER_SIGNALS if signal.getsignal(number) is signal.SIG_IGN]
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, ignored)
        for number in ignored:
            signal.signal(number, signal.SIG_DFL)
            set_in_libc(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

        previous_fd = signal.set_wakeup_fd(self._wakeup_write_fd, warn_on_full_buffer=False)
        if previous_fd != -1:
            signal.set_wakeup_fd(previous_fd)
        if signal.getsignal(_DELIVERY_SIGNAL) is signal.SIG_DFL:
            signal.signal(_DELIVERY_SIGNAL, self._on_delivery_signal)

        threading.Thread(target=self._monitor_loop, name="lmres-signals", daemon=True).start()
        os.register_at_fork(after_in_child=self._reset_after_fork)
        atexit.register(self._report_wakeups)

    def register_program(self, program: SignalTarget) -> None:
        """Start deferring signals for a program whose state is captured. Until then, signals are only reported."""
        self._program = program

    @property
    def is_interrupted(self) -> bool:
        """Whether any rank has received a signal, or the worker is being stopped. Either may explain an exit."""
        return (
            bool(self._received)
            or self._read_page(SIGNAL_DELIVERY_OFFSET) != self._cleared_delivery_id
            or self._is_stopped
        )

    @property
    def has_local_signal(self) -> bool:
        """Whether this process has received a signal."""
        return bool(self._received)

    @property
    def has_expired(self) -> bool:
        """Whether this process received only user signals, the last more than ``SIGNAL_EXPIRY_STEPS`` steps ago."""
        is_old = self._session.step - self._last_signal_step > SIGNAL_EXPIRY_STEPS
        return bool(self._received) and self._received <= set(USER_SIGNALS) and is_old and not self._is_stopped

    @property
    def unintercepted_signal(self) -> str:
        """The name of a signal whose handler ran without interception, so that the handler's effects are unknown.

        Empty if no such signal can still end the program.
        """
        is_recent = self._session.step - self._last_signal_step <= SIGNAL_EXPIRY_STEPS
        for number in self._unintercepted:
            if is_recent or number in TERMINATION_SIGNALS:
                return signal.Signals(number).name
        return ""

    @property
    def _is_stopped(self) -> bool:
        return bool(self._read_page(STOPPED_OFFSET))

    def _read_page(self, offset: int) -> int:
        return int(WORD.unpack_from(self._session.page, offset)[0])

    def clear_received(self) -> None:
        """Forget the signals received so far, and tell the agent that they did not end the training."""
        # Another thread may run during a call, so make all calls before the first assignment.
        received: set[int] = set()
        unintercepted: set[int] = set()
        self._cleared_delivery_id = self._read_page(SIGNAL_DELIVERY_OFFSET)
        self._received = received
        self._unintercepted = unintercepted
        self._session.send(SignalsSurvived())

    def report_interruption(self) -> None:
        """Report that the training loop ended early, possibly in response to another rank's signal."""
        if not self._received:
            self._session.send(GotSignal("a signal"))

    # -- the main thread -----------------------------------------------------------------------------------------------

    def on_step(self) -> None:
        """Expire old signals, and intercept any handlers that a protected program has newly installed."""
        self.has_finished_training = False
        (delivery_id,) = WORD.unpack_from(self._session.page, SIGNAL_DELIVERY_OFFSET)
        if delivery_id != self._cleared_delivery_id:
            self._steps_since_delivery += 1
        else:
            self._steps_since_delivery = 0
        if self._steps_since_delivery > SIGNAL_EXPIRY_STEPS:
            self._cleared_delivery_id = delivery_id

        if not self._received and list(map(_getsignal, WATCHED_SIGNALS)) == self._settled_actions:
            return
        if self._program is None or not self._program.is_protected:
            if self.has_expired:
                self.clear_received()
        elif list(map(_getsignal, WATCHED_SIGNALS)) != self._settled_actions:
            self._intercept_new_actions()

    def _intercept_new_actions(self) -> None:
        """Intercept each signal whose handler or fatal default action is not intercepted yet."""
        if threading.current_thread() is not threading.main_thread() or not self._session.attached:
            return
        may_defer = table.LOADER_PROCESSES.name not in patches.disabled
        settled_actions: list[SignalAction] = []
        for number in WATCHED_SIGNALS:
            action = _getsignal(number)
            is_default = (
                action == signal.SIG_DFL and number in TERMINATION_SIGNALS and number not in self._natively_handled
            )
            if is_default and is_in_kernel_mask(number, b"SigCgt"):  # caught by faulthandler or a C library
                self._natively_handled.add(number)
            elif type(action) is not _Holder and (callable(action) or is_default) and may_defer:
                self._intercept(number, action)
            else:
                settled_actions.append(action)
        self._settled_actions = settled_actions

    def _intercept(self, number: int, action: SignalAction) -> None:
        """Replace a signal's current action with a ``_Holder``."""
        # The program's handler may have just run. Without the lock, the monitor thread would see the new holder and
        # assume that the signal was deferred.
        with self._wakeup_lock:
            signal.signal(number, _Holder(self, action))
            if number in self._report_wakeups() and number not in self._deferred:
                self._report(number, is_unintercepted=True)
        os.write(self._wakeup_write_fd, b"\0")

    def on_forward(self, frame: FrameType) -> None:
        """Deliver the deferred signals at a forward pass, if the agent has released them."""
        (delivery_id,) = WORD.unpack_from(self._session.page, SIGNAL_DELIVERY_OFFSET)
        if delivery_id != self._seen_delivery_id and self._program is not None:
            self._seen_delivery_id = delivery_id
            self._program.on_signal(frame)
        if self._deferred and delivery_id != self._deferred_delivery_id:
            self.deliver(frame)

    def receive(self, number: int, action: SignalAction, frame: FrameType | None) -> None:
        """Defer an intercepted signal during training, and otherwise deliver it immediately."""
        is_training = self._program is not None and self._program.is_training and not self._session.crashing
        should_defer = is_training and not self._is_stopped
        if not self._deferred:
            now_s = time.monotonic()
            self._deferred_delivery_id = self._read_page(SIGNAL_DELIVERY_OFFSET)
            self._deferred_since_s = now_s
            self._is_delivery_requested = False
        self._deferred.setdefault(number, action)

        if should_defer:
            self._report(number, is_deferred=True)
            os.write(self._wakeup_write_fd, b"\0")
        else:
            self.deliver(frame)

    def _on_delivery_signal(self, _: int, frame: FrameType | None) -> None:
        self._has_main_responded = True
        self.deliver(frame)

    def deliver(self, frame: FrameType | None) -> None:
        """Deliver the deferred signals to the program one by one. Exceptions from its handlers propagate."""
        if self._is_delivering:
            return
        self._is_delivering = True
        try:
            while self._deferred:
                deferred = self._deferred.copy()  # another signal may arrive during the iteration
                with_handler = (number for number, action in deferred.items() if callable(action))
                oldest = next(iter(deferred))
                number = next(with_handler, oldest)
                self._run_action(number, self._deferred.pop(number), frame)
        finally:
            self._is_delivering = False

    def _run_action(self, number: int, action: SignalAction, frame: FrameType | None) -> None:
        """Report a signal, then run the program's handler or the default action."""
        self._report(number)
        if not callable(action):
            if not self._has_handled_stop:  # otherwise let the handler's shutdown run until the agent kills the worker
                set_in_libc(number, signal.SIG_DFL)
                os.kill(os.getpid(), number)
        elif self._is_stopped or self._program is None:
            self._has_handled_stop = self._is_stopped
            if self._has_handled_stop:
                self._files_open_at_stop()  # before the program can react, which it may do sooner than the monitor
            action(number, frame)
        else:
            self._program.run_handler(lambda: action(number, frame), frame)
            if self.has_finished_training and self._received <= set(USER_SIGNALS):
                self.clear_received()

    def _reset_after_fork(self) -> None:
        """Restore the program's signal handlers in a forked child."""
        self._program = None
        self._deferred = {}
        atexit.unregister(self._report_wakeups)
        wakeup_fd = signal.set_wakeup_fd(-1)
        if wakeup_fd != self._wakeup_write_fd:
            signal.set_wakeup_fd(wakeup_fd)

        for number in WATCHED_SIGNALS:
            handler = signal.getsignal(number)
            if type(handler) is _Holder:
                signal.signal(number, handler.action)
            inherited_handlers[number] = signal.getsignal(number)

    # -- any thread ----------------------------------------------------------------------------------------------------

    def _report(self, number: int, *, is_deferred: bool = False, is_unintercepted: bool = False) -> None:
        if is_unintercepted:
            self._unintercepted = self._unintercepted | {number}
        self._last_signal_step = self._session.step
        if not is_deferred:
            self._received = self._received | {number}
        self._session.send(GotSignal(signal.Signals(number).name, is_deferred))

    def _report_wakeups(self) -> bytes:
        """Read the wakeup pipe and report the signals that were not intercepted. Return all signal numbers read."""
        numbers = b""
        with self._wakeup_lock:
            with contextlib.suppress(OSError):
                numbers = os.read(self._wakeup_read_fd, 4096)
            for number in set(numbers).intersection(WATCHED_SIGNALS):
                if type(signal.getsignal(number)) is not _Holder:
                    self._report(number, is_unintercepted=True)
        return numbers

    def _monitor_loop(self) -> None:
        """Watch for signals, and interrupt the main thread when a deferred signal is overdue."""
        poller = select.poll()
        due_s = 0.0
        poller.register(self._wakeup_read_fd, select.POLLIN)
        while True:
            timeout_ms = _POLL_S * 1000 if self._deferred else None
            if any(event != select.POLLIN for _, event in poller.poll(timeout_ms)):
                return
            numbers = self._report_wakeups()
            deferred_actions = list(self._deferred.values())
            now_s = time.monotonic()

            handler = signal.getsignal(signal.SIGTERM)
            is_fatal = signal.SIGTERM in numbers and type(handler) is _Holder and not callable(handler.action)
            if is_fatal and self._is_stopped:
                is_handler_pending = any(map(callable, deferred_actions)) or self._is_delivering
                if not is_handler_pending:
                    self._run_action(signal.SIGTERM, signal.SIG_DFL, None)
            if signal.SIGTERM in numbers and self._read_page(STOPPED_OFFSET) == STOPPED_FOR_RESTORE:
                with contextlib.suppress(RuntimeError):  # the interpreter is exiting already
                    threading.Thread(target=self._exit_when_blocked, name="lmres-blocked", daemon=True).start()

            if not deferred_actions or self._read_page(SIGNAL_DELIVERY_OFFSET) == self._deferred_delivery_id:
                due_s = now_s + FORWARD_WAIT_S
            should_deliver = now_s >= min(due_s, self._deferred_since_s + MAX_DEFER_S) or self._is_stopped
            if deferred_actions and should_deliver and not self._is_delivery_requested:
                self._is_delivery_requested = True
                signal.pthread_kill(threading.main_thread().ident or 0, _DELIVERY_SIGNAL)

    def _files_open_at_stop(self) -> set[str]:
        """Return the files that were open for writing when the first thread asked."""
        self._open_at_stop.append(set(files_open_for_writing(os.getpid())))
        return self._open_at_stop[0]

    def _exit_when_blocked(self) -> None:
        """Terminate the process once native code blocks its main thread, unless the program has begun to save.

        A collective blocks in many forms, such as a backward pass or a read from the GPU, so the thread is probed.
        """
        saved_ns = self._read_page(LAST_SAVE_TIME_OFFSET)
        open_files = self._files_open_at_stop()
        while _getsignal(_DELIVERY_SIGNAL) == self._on_delivery_signal:  # unless the program uses that signal
            self._has_main_responded = False
            signal.pthread_kill(threading.main_thread().ident or 0, _DELIVERY_SIGNAL)
            time.sleep(BLOCKED_S)
            has_saved = self._read_page(ACTIVE_SAVES_OFFSET) or self._read_page(LAST_SAVE_TIME_OFFSET) != saved_ns
            if has_saved or not open_files.issuperset(files_open_for_writing(os.getpid())):
                return
            if not self._has_main_responded:
                set_in_libc(signal.SIGTERM, signal.SIG_DFL)
                os.kill(os.getpid(), signal.SIGTERM)


_getsignal: Callable[[int], SignalAction] = vars(signal)["_signal"].getsignal
"""A faster ``signal.getsignal``. The public function spends microseconds trying to convert the handler to an enum."""


def set_in_libc(number: int, action: int) -> None:
    """Set a signal's disposition in the kernel without changing what Python reports. Works from any thread."""
    libc_signal = ctypes.CDLL(None).signal
    libc_signal.argtypes = (ctypes.c_int, ctypes.c_void_p)
    libc_signal.restype = ctypes.c_void_p
    libc_signal(number, int(action))


def is_in_kernel_mask(number: int, *masks: bytes) -> bool:
    """Return whether the kernel lists a signal as caught (``SigCgt``) or ignored (``SigIgn``) by this process."""
    with contextlib.suppress(OSError), open("/proc/self/status", "rb") as status:
        for line in status:
            if line.startswith(masks):
                mask = int(line.split()[1], 16)
                if mask & (1 << (number - 1)):
                    return True
    return False

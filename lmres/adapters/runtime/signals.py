"""Tell the agent of each signal that may end the program, and hold it back until the step is captured.

While the program trains under protection, a ``_Holder`` stands in for its handler, or for the default action. A held
signal is delivered once: after the agents have paused all ranks at a captured step (``planner/signals.py``), when the
worker is being stopped, or after ``MAX_DEFER_S``. At any other time the program gets its signals at once.

Python runs a handler only in the main thread, which may wait in a collective. So a thread reads the wakeup descriptor
of ``signal``. It reports the signals that are not held, and ends a stopped worker that has no handler.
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

from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.link.messages import GotSignal, SignalsSurvived
from lmres.link.page import SIGNAL_DELIVERY_OFFSET, STOPPED_OFFSET, WORD
from lmres.system.linux import TERMINATION_SIGNALS, USER_SIGNALS

MAX_DEFER_S = 150.0
"""Longer than the agents wait for a pause."""
FORWARD_WAIT_S = 0.5
"""How long a signal that is due waits for the next forward, at which all ranks get theirs."""
SIGNAL_EXPIRY_STEPS = 100
"""Without protection the end of the loop is not seen. There a user signal counts for so many steps, and so does
the signal of another rank everywhere."""
_DELIVERY_SIGNAL = int(signal.SIGRTMAX) - 5
_POLL_S = 0.005
_WATCHED_SIGNALS = (*TERMINATION_SIGNALS, *USER_SIGNALS)
SignalAction: TypeAlias = Callable[[int, FrameType | None], object] | int | None
"""What ``signal.getsignal`` returns."""
inherited_handlers: dict[int, SignalAction] = {}
"""In a forked child, the handlers that it has from the program."""


class SignalTarget(Protocol):
    """What the signals need to know of a program that is protected."""

    @property
    def is_protected(self) -> bool: ...

    @property
    def is_training(self) -> bool: ...

    def on_signal(self, frame: FrameType | None) -> None:
        """Called before the program can know of a signal, also one to another rank."""

    def run_handler(self, call: Callable[[], object], frame: FrameType | None) -> None: ...


class _Holder:
    """A program that has kept one as its "previous handler" gets what it stands for."""

    def __init__(self, signals: SignalDeferrer, action: SignalAction) -> None:
        self.signals = signals
        self.action = action

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if _getsignal(number) is self:
            self.signals.receive(number, self.action, frame)
        elif callable(self.action):
            self.action(number, frame)


class SignalDeferrer:
    """Holds back and reports the signals of one worker. Create it in the main thread."""

    def __init__(self, session: WorkerSession) -> None:
        self._program: SignalTarget | None = None
        self.has_finished_training = False
        """The loop has reached its end. A user signal whose handler returns then interrupts nothing."""
        self._session = session
        self._natively_handled: set[int] = set()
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
        self._wakeup_read_fd, self._wakeup_write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._wakeup_lock = threading.RLock()

        # A worker begins with the user signals ignored. Lightning would take that for a handler, and not set its own.
        ignored = [number for number in USER_SIGNALS if signal.getsignal(number) is signal.SIG_IGN]
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, ignored)
        for number in ignored:
            signal.signal(number, signal.SIG_DFL)
            _set_in_libc(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

        previous_fd = signal.set_wakeup_fd(self._wakeup_write_fd, warn_on_full_buffer=False)
        if previous_fd != -1:
            signal.set_wakeup_fd(previous_fd)
        if signal.getsignal(_DELIVERY_SIGNAL) is signal.SIG_DFL:
            signal.signal(_DELIVERY_SIGNAL, lambda _, frame: self.deliver(frame))

        threading.Thread(target=self._monitor_loop, name="lmres-signals", daemon=True).start()
        os.register_at_fork(after_in_child=self._reset_after_fork)
        atexit.register(self._report_wakeups)

    def register_program(self, program: SignalTarget) -> None:
        """Start deferring signals for a program whose state is captured. Until then, signals are only reported."""
        self._program = program

    @property
    def is_interrupted(self) -> bool:
        """Whether this program or that of another rank has got a signal, which may be why it ends."""
        return (
            bool(self._received)
            or self._read_page(SIGNAL_DELIVERY_OFFSET) != self._cleared_delivery_id
            or self._is_stopped
        )

    @property
    def has_local_signal(self) -> bool:
        """Whether this program has got a signal itself."""
        return bool(self._received)

    @property
    def has_expired(self) -> bool:
        """Whether this program has got only user signals, and has made many steps since the last one."""
        is_old = self._session.step - self._last_signal_step > SIGNAL_EXPIRY_STEPS
        return bool(self._received) and self._received <= set(USER_SIGNALS) and is_old and not self._is_stopped

    @property
    def unintercepted_signal(self) -> str:
        """The name of a signal whose handler has run without a holder, so that its changes are not known. Empty if none
        can still end the program."""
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
        """Note that the signals so far have not ended the training."""
        # Another thread may run during a call, so make all calls before the first assignment.
        received: set[int] = set()
        unintercepted: set[int] = set()
        self._cleared_delivery_id = self._read_page(SIGNAL_DELIVERY_OFFSET)
        self._received = received
        self._unintercepted = unintercepted
        self._session.send(SignalsSurvived())

    def report_interruption(self) -> None:
        """Say that the loop has ended early. The program may have heard of another rank's signal."""
        if not self._received:
            self._session.send(GotSignal("a signal"))

    # -- the main thread -----------------------------------------------------------------------------------------------

    def on_step(self) -> None:
        """Stand in for the handlers that the program has now."""
        self.has_finished_training = False
        if self._read_page(SIGNAL_DELIVERY_OFFSET) != self._cleared_delivery_id:
            self._steps_since_delivery += 1
        else:
            self._steps_since_delivery = 0
        if self._steps_since_delivery > SIGNAL_EXPIRY_STEPS:
            self._cleared_delivery_id = self._read_page(SIGNAL_DELIVERY_OFFSET)

        if self._program is None or not self._program.is_protected:
            if self.has_expired:
                self.clear_received()
        elif threading.current_thread() is threading.main_thread() and self._session.attached:
            for number in _WATCHED_SIGNALS:
                action = _getsignal(number)
                is_default = (
                    action == signal.SIG_DFL and number in TERMINATION_SIGNALS and number not in self._natively_handled
                )
                if is_default and is_in_kernel_mask(number, b"SigCgt"):  # by faulthandler or a library in C
                    self._natively_handled.add(number)
                elif type(action) is not _Holder and (callable(action) or is_default):
                    self._intercept(number, action)

    def _intercept(self, number: int, action: SignalAction) -> None:
        with self._wakeup_lock:  # its handler may just have run; the thread would take that signal as held
            signal.signal(number, _Holder(self, action))
            if number in self._report_wakeups() and number not in self._deferred:
                self._report(number, is_unintercepted=True)
        os.write(self._wakeup_write_fd, b"\0")

    def on_forward(self, frame: FrameType) -> None:
        delivery_id = self._read_page(SIGNAL_DELIVERY_OFFSET)
        if delivery_id != self._seen_delivery_id and self._program is not None:
            self._seen_delivery_id = delivery_id
            self._program.on_signal(frame)
        if self._deferred and delivery_id != self._deferred_delivery_id:
            self.deliver(frame)

    def receive(self, number: int, action: SignalAction, frame: FrameType | None) -> None:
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

    def deliver(self, frame: FrameType | None) -> None:
        """Let the program have the held signals, one after the other. Raises what its handlers raise."""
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
        self._report(number)
        if not callable(action):
            if not self._has_handled_stop:  # else that handler has its time, and the agent kills
                _set_in_libc(number, signal.SIG_DFL)
                os.kill(os.getpid(), number)
        elif self._is_stopped or self._program is None:
            self._has_handled_stop = self._is_stopped
            action(number, frame)
        else:
            self._program.run_handler(lambda: action(number, frame), frame)
            if self.has_finished_training and self._received <= set(USER_SIGNALS):
                self.clear_received()

    def _reset_after_fork(self) -> None:
        self._program = None
        self._deferred = {}
        atexit.unregister(self._report_wakeups)
        wakeup_fd = signal.set_wakeup_fd(-1)
        if wakeup_fd != self._wakeup_write_fd:
            signal.set_wakeup_fd(wakeup_fd)

        for number in _WATCHED_SIGNALS:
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
        """Report the signals that have gone to the program's own handlers. Return all that have come."""
        numbers = b""
        with self._wakeup_lock:
            with contextlib.suppress(OSError):
                numbers = os.read(self._wakeup_read_fd, 4096)
            for number in set(numbers).intersection(_WATCHED_SIGNALS):
                if type(signal.getsignal(number)) is not _Holder:
                    self._report(number, is_unintercepted=True)
        return numbers

    def _monitor_loop(self) -> None:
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

            if not deferred_actions or self._read_page(SIGNAL_DELIVERY_OFFSET) == self._deferred_delivery_id:
                due_s = now_s + FORWARD_WAIT_S
            should_deliver = now_s >= min(due_s, self._deferred_since_s + MAX_DEFER_S) or self._is_stopped
            if deferred_actions and should_deliver and not self._is_delivery_requested:
                self._is_delivery_requested = True
                signal.pthread_kill(threading.main_thread().ident or 0, _DELIVERY_SIGNAL)


_getsignal: Callable[[int], SignalAction] = vars(signal)["_signal"].getsignal
"""``signal.getsignal`` takes microseconds, since it tries to find each handler in an enumeration."""


def _set_in_libc(number: int, action: int) -> None:
    """Set what the kernel does, from any thread, without a change of what Python shows."""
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

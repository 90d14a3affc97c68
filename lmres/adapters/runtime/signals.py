"""Tell the agent of each signal that may end the program, and hold it back until the step is captured.

While the program trains under protection, a ``_Holder`` stands in for its handler, or for the default action. A held
signal is delivered once: after the agents have paused all ranks at a captured step (``planner/signals.py``), when the
worker is being stopped, or after ``HOLD_S``. At any other time the program gets its signals at once.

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
from lmres.link.page import DELIVERY_AT, NOTE, STOPPED_AT
from lmres.system.linux import END_SIGNALS, USER_SIGNALS

HOLD_S = 150.0
"""Longer than the agents wait for a pause."""
FORWARD_S = 0.5
"""How long a signal that is due waits for the next forward, at which all ranks get theirs."""
FORGOTTEN_AFTER = 100
"""Without protection the end of the loop is not seen. There a user signal counts for so many steps, and so does
the signal of another rank everywhere."""
_DUE = int(signal.SIGRTMAX) - 5
_POLL_S = 0.005
_WATCHED = (*END_SIGNALS, *USER_SIGNALS)
Action: TypeAlias = Callable[[int, FrameType | None], object] | int | None
"""What ``signal.getsignal`` returns."""
inherited: dict[int, Action] = {}
"""In a forked child, the handlers that it has from the program."""


class Program(Protocol):
    """What the signals need to know of a program that is protected."""

    @property
    def is_protected(self) -> bool: ...

    @property
    def is_training(self) -> bool: ...

    def note_signal(self, frame: FrameType | None) -> None:
        """Called before the program can know of a signal, also one to another rank."""

    def run_handler(self, call: Callable[[], object], frame: FrameType | None) -> None: ...


class _Holder:
    """A program that has kept one as its "previous handler" gets what it stands for."""

    def __init__(self, signals: Signals, action: Action) -> None:
        self.signals = signals
        self.action = action

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if _getsignal(number) is self:
            self.signals.receive(number, self.action, frame)
        elif callable(self.action):
            self.action(number, frame)


class Signals:
    """Holds back and reports the signals of one worker. Create it in the main thread."""

    def __init__(self, session: WorkerSession) -> None:
        self._program: Program | None = None
        self.has_trained = False
        """The loop has reached its end. A user signal whose handler returns then interrupts nothing."""
        self._session = session
        self._of_libraries: set[int] = set()
        self._held: dict[int, Action] = {}
        self._held_s = 0.0
        self._held_word = 0
        self._got: set[int] = set()
        self._unseen: set[int] = set()
        self._got_at = 0
        self._cleared_word = 0
        self._noted_word = 0
        self._steps_since_word = 0
        self._is_due = False
        self._is_delivering = False
        self._has_handled_stop = False
        self._read, self._write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._reading = threading.RLock()

        # A worker begins with the user signals ignored. Lightning would take that for a handler, and not set its own.
        ignored = [number for number in USER_SIGNALS if signal.getsignal(number) is signal.SIG_IGN]
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, ignored)
        for number in ignored:
            signal.signal(number, signal.SIG_DFL)
            _set_in_libc(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

        previous_fd = signal.set_wakeup_fd(self._write, warn_on_full_buffer=False)
        if previous_fd != -1:
            signal.set_wakeup_fd(previous_fd)
        if signal.getsignal(_DUE) is signal.SIG_DFL:
            signal.signal(_DUE, lambda _, frame: self.deliver(frame))

        threading.Thread(target=self._watch, name="lmres-signals", daemon=True).start()
        os.register_at_fork(after_in_child=self._leave_child)
        atexit.register(self._report_wakeups)

    def register_program(self, program: Program) -> None:
        """Start deferring signals for a program whose state is captured. Until then, signals are only reported."""
        self._program = program

    @property
    def is_interrupted(self) -> bool:
        """Whether this program or that of another rank has got a signal, which may be why it ends."""
        return bool(self._got) or self._word(DELIVERY_AT) != self._cleared_word or self._is_stopped

    @property
    def has_own(self) -> bool:
        """Whether this program has got a signal itself."""
        return bool(self._got)

    @property
    def is_long_ago(self) -> bool:
        """Whether this program has got only user signals, and has made many steps since the last one."""
        is_old = self._session.step - self._got_at > FORGOTTEN_AFTER
        return bool(self._got) and self._got <= set(USER_SIGNALS) and is_old and not self._is_stopped

    @property
    def unseen(self) -> str:
        """The name of a signal whose handler has run without a holder, so that its changes are not known. Empty if none
        can still end the program."""
        is_recent = self._session.step - self._got_at <= FORGOTTEN_AFTER
        for number in self._unseen:
            if is_recent or number in END_SIGNALS:
                return signal.Signals(number).name
        return ""

    @property
    def _is_stopped(self) -> bool:
        return bool(self._word(STOPPED_AT))

    def _word(self, at: int) -> int:
        return int(NOTE.unpack_from(self._session.page, at)[0])

    def forget(self) -> None:
        """Note that the signals so far have not ended the training."""
        # Another thread may run during a call, so make all calls before the first assignment.
        received: set[int] = set()
        unintercepted: set[int] = set()
        self._cleared_word = self._word(DELIVERY_AT)
        self._got = received
        self._unseen = unintercepted
        self._session.send(SignalsSurvived())

    def report_interruption(self) -> None:
        """Say that the loop has ended early. The program may have heard of another rank's signal."""
        if not self._got:
            self._session.send(GotSignal("a signal"))

    # -- the main thread -----------------------------------------------------------------------------------------------

    def at_step(self) -> None:
        """Stand in for the handlers that the program has now."""
        self.has_trained = False
        if self._word(DELIVERY_AT) != self._cleared_word:
            self._steps_since_word += 1
        else:
            self._steps_since_word = 0
        if self._steps_since_word > FORGOTTEN_AFTER:
            self._cleared_word = self._word(DELIVERY_AT)

        if self._program is None or not self._program.is_protected:
            if self.is_long_ago:
                self.forget()
        elif threading.current_thread() is threading.main_thread() and self._session.attached:
            for number in _WATCHED:
                action = _getsignal(number)
                is_default = action == signal.SIG_DFL and number in END_SIGNALS and number not in self._of_libraries
                if is_default and is_among(number, b"SigCgt"):  # by faulthandler or a library in C
                    self._of_libraries.add(number)
                elif type(action) is not _Holder and (callable(action) or is_default):
                    self._intercept(number, action)

    def _intercept(self, number: int, action: Action) -> None:
        with self._reading:  # its handler may just have run; the thread would take that signal as held
            signal.signal(number, _Holder(self, action))
            if number in self._report_wakeups() and number not in self._held:
                self._report(number, is_unseen=True)
        os.write(self._write, b"\0")

    def at_forward(self, frame: FrameType) -> None:
        delivery_id = self._word(DELIVERY_AT)
        if delivery_id != self._noted_word and self._program is not None:
            self._noted_word = delivery_id
            self._program.note_signal(frame)
        if self._held and delivery_id != self._held_word:
            self.deliver(frame)

    def receive(self, number: int, action: Action, frame: FrameType | None) -> None:
        is_training = self._program is not None and self._program.is_training and not self._session.crashing
        should_defer = is_training and not self._is_stopped
        if not self._held:
            now_s = time.monotonic()
            self._held_word = self._word(DELIVERY_AT)
            self._held_s = now_s
            self._is_due = False
        self._held.setdefault(number, action)

        if should_defer:
            self._report(number, is_held=True)
            os.write(self._write, b"\0")
        else:
            self.deliver(frame)

    def deliver(self, frame: FrameType | None) -> None:
        """Let the program have the held signals, one after the other. Raises what its handlers raise."""
        if self._is_delivering:
            return
        self._is_delivering = True
        try:
            while self._held:
                with_handler = (number for number, action in self._held.items() if callable(action))
                oldest = next(iter(self._held))
                number = next(with_handler, oldest)
                self._act(number, self._held.pop(number), frame)
        finally:
            self._is_delivering = False

    def _act(self, number: int, action: Action, frame: FrameType | None) -> None:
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
            if self.has_trained and self._got <= set(USER_SIGNALS):
                self.forget()

    def _leave_child(self) -> None:
        self._program = None
        self._held = {}
        atexit.unregister(self._report_wakeups)
        wakeup_fd = signal.set_wakeup_fd(-1)
        if wakeup_fd != self._write:
            signal.set_wakeup_fd(wakeup_fd)

        for number in _WATCHED:
            handler = signal.getsignal(number)
            if type(handler) is _Holder:
                signal.signal(number, handler.action)
            inherited[number] = signal.getsignal(number)

    # -- any thread ----------------------------------------------------------------------------------------------------

    def _report(self, number: int, *, is_held: bool = False, is_unseen: bool = False) -> None:
        if is_unseen:
            self._unseen = self._unseen | {number}
        self._got_at = self._session.step
        if not is_held:
            self._got = self._got | {number}
        self._session.send(GotSignal(signal.Signals(number).name, is_held))

    def _report_wakeups(self) -> bytes:
        """Report the signals that have gone to the program's own handlers. Return all that have come."""
        numbers = b""
        with self._reading:
            with contextlib.suppress(OSError):
                numbers = os.read(self._read, 4096)
            for number in set(numbers).intersection(_WATCHED):
                if type(signal.getsignal(number)) is not _Holder:
                    self._report(number, is_unseen=True)
        return numbers

    def _watch(self) -> None:
        poller = select.poll()
        due_s = 0.0
        poller.register(self._read, select.POLLIN)
        while True:
            timeout_ms = _POLL_S * 1000 if self._held else None
            if any(event != select.POLLIN for _, event in poller.poll(timeout_ms)):
                return
            numbers = self._report_wakeups()
            deferred_actions = list(self._held.values())
            now_s = time.monotonic()

            handler = signal.getsignal(signal.SIGTERM)
            is_fatal = signal.SIGTERM in numbers and type(handler) is _Holder and not callable(handler.action)
            if is_fatal and self._is_stopped:
                is_handler_pending = any(map(callable, deferred_actions)) or self._is_delivering
                if not is_handler_pending:
                    self._act(signal.SIGTERM, signal.SIG_DFL, None)

            if not deferred_actions or self._word(DELIVERY_AT) == self._held_word:
                due_s = now_s + FORWARD_S
            should_deliver = now_s >= min(due_s, self._held_s + HOLD_S) or self._is_stopped
            if deferred_actions and should_deliver and not self._is_due:
                self._is_due = True
                signal.pthread_kill(threading.main_thread().ident or 0, _DUE)


_getsignal: Callable[[int], Action] = vars(signal)["_signal"].getsignal
"""``signal.getsignal`` takes microseconds, since it tries to find each handler in an enumeration."""


def _set_in_libc(number: int, action: int) -> None:
    """Set what the kernel does, from any thread, without a change of what Python shows."""
    libc_signal = ctypes.CDLL(None).signal
    libc_signal.argtypes = (ctypes.c_int, ctypes.c_void_p)
    libc_signal.restype = ctypes.c_void_p
    libc_signal(number, int(action))


def is_among(number: int, *masks: bytes) -> bool:
    """Return whether the kernel lists a signal as caught (``SigCgt``) or ignored (``SigIgn``) by this process."""
    with contextlib.suppress(OSError), open("/proc/self/status", "rb") as status:
        for line in status:
            if line.startswith(masks):
                mask = int(line.split()[1], 16)
                if mask & (1 << (number - 1)):
                    return True
    return False

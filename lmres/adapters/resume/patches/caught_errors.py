"""Repeat the errors of forwards and backwards that the program has caught.

Programs skip a batch that needs too much memory. During fast-forward nothing is computed, so nothing fails, and the
program would make a step that it had not made before. Its data loader would then be one batch behind, which no variable
may show. So each error is logged, and the same call raises it again. Calls are counted since the last step.
"""

from __future__ import annotations

import pickle

from lmres.adapters.resume.interfaces import ErrorEngine
from lmres.adapters.resume.journal import JournalError
from lmres.adapters.runtime.untraced import untraced

MAX_BYTES = 1 << 16


class CaughtErrors:
    """Logs errors in a live program, and raises them during fast-forward."""

    def __init__(self, engine: ErrorEngine) -> None:
        self._engine = engine
        self._attempts = self._calls = 0

    def begin(self) -> None:
        """Count a call. Raise the error that it had before the restart, if any."""
        engine = self._engine
        if self._attempts != engine.attempts:
            self._attempts, self._calls = engine.attempts, 0
        self._calls += 1
        if engine.reader is not None and engine.reader.has_errors and engine.is_returning:
            packed = engine.reader.error(self._calls)
            if packed is not None:
                raise pickle.loads(packed)

    def note(self, error: Exception) -> None:
        """Log the error of the current call."""
        engine = self._engine
        if engine.journal is None or engine.phase != "live":
            return
        try:
            with engine.ours:
                engine.journal.error(self._calls, _pack(error))
        except JournalError as problem:
            engine.give_up(str(problem))


def _pack(error: Exception) -> bytes:
    """Return the error as bytes. One that cannot be packed becomes a plain error, which the program may not catch."""
    try:
        packed = pickle.dumps(error)
        if len(packed) <= MAX_BYTES and type(pickle.loads(packed)) is type(error):
            return packed
    except Exception:  # the program's class may do anything
        packed = b""
    return pickle.dumps(RuntimeError(f"{type(error).__name__}: {error!s:.1000}"))


for method in (CaughtErrors.begin, CaughtErrors.note):
    untraced(method.__code__, all_below=True)

"""Keep a restored worker from training until its checks have passed.

The gate is closed from the start of a resume to the end of its verification. Meanwhile the usual rule is reversed: an
error or an expired time limit in lmres does not suspend or end protection, but fails the attempt. Protection cannot end
for another reason either, because the checks would end with it.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Protocol

from lmres.adapters.steps.resume_listener import ResumeListener
from lmres.errors import ResumeError
from lmres.system.torch_support import explain_error


class _Engine(Protocol):
    """What ``ResumeGate`` uses of the engine."""

    resumer: ResumeListener | None
    resume_step: int

    @property
    def is_protected(self) -> bool: ...


class ResumeGate:
    """Knows whether a resume is still unchecked, and turns the errors of that time into a failed attempt."""

    def __init__(self, engine: _Engine) -> None:
        self._engine = engine
        self._is_verifying: Callable[[], bool] = bool
        self._fail: Callable[[ResumeError], None] | None = None

    def connect(self, is_verifying: Callable[[], bool], fail: Callable[[ResumeError], None]) -> None:
        """Follow the verification that comes after the restore. ``fail`` must end the process."""
        self._is_verifying = is_verifying
        self._fail = fail

    @property
    def is_closed(self) -> bool:
        """Whether a resume has yet to pass its checks. Always false in a forked child."""
        return self._engine.resumer is not None or (self._engine.is_protected and self._is_verifying())

    def on_error(self, error: BaseException) -> None:
        """Fail the attempt if the gate is closed. Otherwise return, and leave the error to the caller."""
        if self.is_closed:
            self._fail_with(error)

    @contextlib.contextmanager
    def checking(self) -> Iterator[None]:
        """Run a check that must not be left unfinished, not even by an exception of the program's signal handler."""
        was_closed = self.is_closed
        try:
            yield
        except BaseException as error:
            if was_closed:
                self._fail_with(error)
            raise

    def _fail_with(self, error: BaseException) -> None:
        if isinstance(error, ResumeError):
            failure = error
        else:
            message = f"the resume at step {self._engine.resume_step} could not be checked: {explain_error(error)}"
            failure = ResumeError(message, hint="internal")
        if self._fail is not None:
            self._fail(failure)
        raise failure

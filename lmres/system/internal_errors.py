"""Determine whether a fatal exception was caused by lmres rather than by the training program.

lmres's wrappers appear in nearly every traceback, so only the frame that raised the exception counts. The error is
internal if that frame belongs to lmres, except in these cases:

- The frame was forwarding a call (``original(*args, **kwargs)``).
- The operating system refused an operation, or torch's C++ code rejected the program's tensors with a RuntimeError.
- The frame deliberately raised a ValueError, a TypeError or a ``ProgramError`` to report a mistake in the program.

An error is also internal if torch calls a method of an lmres class with arguments that the method does not accept.
"""

import opcode
import re

from lmres.errors import ConfigError, InternalError, LmresError, ProgramError, ResumeError
from lmres.system.classes import subclasses
from lmres.system.torch_support import is_torch_module_name, missing_torch_api_message, unsupported_torch_message

SKIPPED_CALL = "result of a call that the resume has skipped"
"""The type name of the placeholder that a call returns when a resume skips it.

An exception whose message contains this name was caused by the resume.
"""
_NEVER_INTERNAL = (OSError, MemoryError, StopIteration, Warning, ProgramError)
_SIGNATURE_MISMATCH = re.compile(r"(\w+)\.(\w+)\(\) (got an unexpected keyword|got multiple values|takes|missing) ")
_MAX_CAUSES = 10


def find_internal_error(error: BaseException) -> LmresError | None:
    """Search an exception and its chain of causes for a failure of lmres.

    Returns:
        The error to report instead, or None if lmres is not at fault or ``error`` already has an lmres exception type.
    """
    if _is_lmres_module(type(error).__module__):
        return None

    cause: BaseException | None = error
    for _ in range(_MAX_CAUSES):  # a framework may have wrapped the original exception
        if cause is None or isinstance(cause, LmresError):
            return cause
        failure = _classify(cause)
        if failure is not None:
            return failure
        cause = cause.__cause__
    return None


def find_resume_error(error: BaseException, step: int, *, is_seeking: bool) -> ResumeError | None:
    """Convert an exception that a resume caused into a ``ResumeError``, or return None if it has another cause.

    Args:
        error: An exception raised by the program, or one that the resume raised to unwind the program's stack.
        step: The step of the snapshot that is being restored.
        is_seeking: Whether setup has finished but the snapshot is not yet restored. During that time, the resume steers
            the program.
    """
    if _is_lmres_module(type(error).__module__):
        reason = "failed to return to the beginning of the training loop"
        cause = None
    elif is_seeking or SKIPPED_CALL in str(error):
        reason = f"program code that was rerun for the resume raised {type(error).__name__}: {error}"
        cause = error
    else:
        return None

    failure = ResumeError(f"lmres could not resume at step {step}: {reason}")
    failure.__cause__ = cause
    return failure


def as_internal_error(error: BaseException) -> LmresError:
    """Convert an exception that lmres is known to have caused into the ``LmresError`` to report."""
    if isinstance(error, LmresError):
        return error
    if message := missing_torch_api_message(error):
        return ConfigError(message)  # a traceback would add nothing
    failure = InternalError(f"lmres failed, not the program: {error!r}")
    failure.__cause__ = error
    return failure


def _classify(error: BaseException) -> LmresError | None:
    """Return the error to report if lmres caused this exception, or None. Chained causes are not examined."""
    innermost = None
    entry = error.__traceback__
    while entry is not None:
        if entry.tb_frame.f_code.co_name != "__getattr__":  # blame a missing attribute on the frame that accessed it
            innermost = entry
        entry = entry.tb_next
    if innermost is None or isinstance(error, _NEVER_INTERNAL):
        return None

    module = innermost.tb_frame.f_globals.get("__name__")
    if is_torch_module_name(module) and _is_lmres_signature_mismatch(error):
        failure = ConfigError(unsupported_torch_message(f"calls lmres in an unknown way ({error})"))
        failure.__cause__ = error
        return failure
    if not _is_lmres_module(module):
        return None

    instruction = innermost.tb_frame.f_code.co_code[innermost.tb_lasti]
    match opcode.opname[instruction]:
        case "CALL_FUNCTION_EX":
            is_caused_elsewhere = True
        case "RAISE_VARARGS":
            is_caused_elsewhere = isinstance(error, (ValueError, TypeError)) or is_torch_module_name(
                type(error).__module__
            )
        case _:
            is_caused_elsewhere = isinstance(error, RuntimeError)
    return None if is_caused_elsewhere else as_internal_error(error)


def _is_lmres_signature_mismatch(error: BaseException) -> bool:
    """Return whether the error comes from passing wrong arguments to a method of an lmres subclass of a torch class."""
    if type(error) is not TypeError:
        return False
    match = _SIGNATURE_MISMATCH.match(str(error))
    if match is None:
        return False

    class_name, method_name = match.group(1, 2)
    candidates = [cls for cls in subclasses(object) if cls.__name__ == class_name and method_name in vars(cls)]
    extends_torch = any(is_torch_module_name(base.__module__) for cls in candidates for base in cls.__mro__)
    return extends_torch and all(_is_lmres_module(cls.__module__) for cls in candidates)


def _is_lmres_module(module: object) -> bool:
    return str(module).startswith("lmres.")

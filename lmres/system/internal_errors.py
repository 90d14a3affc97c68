"""Tell whether an exception that ends a process is a failure of lmres.

Our wrappers are in nearly every traceback, so only the frame that has raised counts. The failure is ours if that frame
is ours, unless it only passes on what is wrong elsewhere:

- it was forwarding a call (``original(*args, **kwargs)``);
- the system has refused something, or torch has refused the program's tensors (a RuntimeError of its C++ code);
- it tells the program of a mistake: it raises a ValueError, a TypeError or a ``ProgramError`` on purpose.

It is also ours if torch calls one of our classes with arguments that the class does not take.
"""

import opcode
import re

from lmres.errors import ConfigError, InternalError, LmresError, ProgramError, ResumeError
from lmres.system.classes import subclasses
from lmres.system.torch_support import is_torch_module_name, missing_torch_api_message, unsupported_torch_message

SKIPPED_CALL = "result of a call that the resume has skipped"
"""The type name of the placeholder that such a call returns. An exception that names it is caused by the resume."""
_NEVER_INTERNAL = (OSError, MemoryError, StopIteration, Warning, ProgramError)
_SIGNATURE_MISMATCH = re.compile(r"(\w+)\.(\w+)\(\) (got an unexpected keyword|got multiple values|takes|missing) ")
_MAX_CAUSES = 10


def find_internal_error(error: BaseException) -> LmresError | None:
    """Return what to report instead of this exception. None: it is not ours, or its class says so already."""
    if _is_lmres_module(type(error).__module__):
        return None

    cause: BaseException | None = error
    for _ in range(_MAX_CAUSES):  # a framework may have wrapped it
        if cause is None or isinstance(cause, LmresError):
            return cause
        failure = _classify(cause)
        if failure is not None:
            return failure
        cause = cause.__cause__
    return None


def find_resume_error(error: BaseException, step: int, *, is_seeking: bool) -> ResumeError | None:
    """Return what to report for an exception that the resume to ``step`` has caused, or None if it has another cause.

    Args:
        error: An exception of the program's code, or one with which the resume ends the program's calls.
        step: That of the snapshot.
        is_seeking: The setup has ended and the snapshot is not restored yet, so the resume has steered the program.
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
    """Return what to report for an exception that is known to be ours."""
    if isinstance(error, LmresError):
        return error
    if message := missing_torch_api_message(error):
        return ConfigError(message)  # a traceback would add nothing
    failure = InternalError(f"lmres failed, not the program: {error!r}")
    failure.__cause__ = error
    return failure


def _classify(error: BaseException) -> LmresError | None:
    innermost = None
    entry = error.__traceback__
    while entry is not None:
        if entry.tb_frame.f_code.co_name != "__getattr__":  # for a missing attribute, the frame that has asked counts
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

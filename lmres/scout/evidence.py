"""Classify a worker's exit or exception by failure class, and by how likely it is to be the root cause.

When one rank dies, the remaining ranks soon fail because their connections break. Each finding therefore has a weight:

- ``primary``: the finding fully explains the failure (a kill signal, an exception in the program).
- ``ambiguous``: it may be a cause or a consequence (exit code 1 without a report, SIGABRT of a communication watchdog).
- ``secondary``: it reports a broken connection, so another rank failed first.

The root cause is the finding with the strongest weight, and ties go to the finding that arrived first. GPU and NCCL
errors are classified by ``device_errors``.
"""

import errno
import re
import signal
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from lmres.scout.device_errors import NCCL2_ABORT, ErrorSource, classify_device_error
from lmres.scout.failures import FailureClass

Weight = Literal["primary", "ambiguous", "secondary"]

WEIGHT_ORDER: dict[str, int] = {"primary": 0, "ambiguous": 1, "secondary": 2}

_CONNECTION = re.compile(
    r"connection (was )?(closed|reset|refused|aborted|timed out)|broken pipe|socket (is )?closed|remote process exited"
    r"|connection closed by peer|no route to host|network is unreachable|nccl remote error|ncclRemoteError"
    r"|read error \[|write error \[|recv(Bytes|Value)? failed|failed to recv|sendBytes failed"
    r"|connection was likely closed|application timeout caused pair closure|connectFullMesh failed|timed out connecting"
    r"|timed out waiting \d+ms for (recv|send) operation|Communicator was aborted|Connection reset by peer"
    r"|ProcessGroup\w* .*(abort|shutdown)",
    re.IGNORECASE,
)
_QUOTED_TORCH_ERROR = re.compile(r"\b(Dist\w*|Runtime)Error\(")
"""Matches a torch error from a collective when it is quoted in the message of a ``ResumeError``."""
PYTHON_CONNECTION_TYPES = frozenset(
    {"ConnectionError", "ConnectionResetError", "ConnectionAbortedError", "ConnectionRefusedError", "BrokenPipeError"}
)
"""Built-in errors raised by the program's sockets and pipes. The remote end may or may not be another rank."""
_CONNECTION_TYPES = PYTHON_CONNECTION_TYPES | {"lmres.quorum.collectives.gloo.GroupBroken"}
_LOADER_KILLED = re.compile(
    r"DataLoader worker \(pid(?:\(s\))? (\d+)[\d, ]*\) (?:is killed by signal: Killed|exited unexpectedly)"
)
STATE_TYPES = frozenset({"lmres.errors.VaultError", "lmres.errors.StateError"})
"""Errors raised when the state cannot be restored. Neither the program nor the reporting node is at fault."""
_RESUME_TYPES = frozenset({"lmres.errors.ResumeError", "lmres.errors.Unproved"})
"""Errors raised when a resume fails. They are not attributed to the program."""
_BY_SOURCE: dict[ErrorSource, tuple[FailureClass, Weight]] = {
    "hardware": ("process_crash", "primary"),
    "unclear": ("process_crash", "primary"),
    "program": ("user_exception", "primary"),
    "memory": ("out_of_memory", "primary"),
    "peer": ("unknown", "secondary"),
}
_UNCAUGHT = re.compile(r"what\(\): +|(?=Process group watchdog thread terminated)|(?=Watchdog caught collective)")
"""Matches the start of the error message that the C++ runtime or the NCCL watchdog prints before aborting."""
_NCCL2_ABORT = re.compile(NCCL2_ABORT)
_NCCL2_CAUSE = re.compile(
    r"CUDA error during \w+ event query: .*|Aborting process on rank \d+ due to .*(?:\nNCCL Last Error: .*)?"
)
_NCCL2_REPORT = re.compile(r"Operation timed out after \d+ ms$|nccl hit async error on rank \d+: .*")
"""What the watchdog of any group logs first. The process may survive that, so it counts only as the last line."""
LMRES_MEMORY_MARKER = " (lmres held "
"""Starts the suffix of an OOM kill's detail text, whose numbers differ between otherwise identical failures."""
ABORT_TYPE = "C++ exception"
DESYNC_TYPE = "CollectiveDesync"
"""The error type reported by a worker whose collectives differ from those of other replicas.

If the message ends with ``NO_MAJORITY``, the other replicas may be at fault instead.
"""
NO_MAJORITY = "there is no majority"
_OUTAGE_ERRNOS = "|".join(
    str(getattr(errno, f"E{name}"))
    for name in (
        *("IO", "STALE", "REMOTEIO", "SHUTDOWN", "NOTCONN", "NOSPC", "DQUOT", "TIMEDOUT"),
        *("HOSTDOWN", "HOSTUNREACH", "NETDOWN", "NETUNREACH", "CONNREFUSED", "CONNRESET", "CONNABORTED"),
    )
)
_OUTAGE_TYPES = (
    r"\w*Connect(ion|or)?(Refused|Reset|Aborted|Closed|Timeout)?Error|(Read|Connect|Server)Timeout(Error)?|gaierror"
    r"|RemoteDisconnected|ServerDisconnectedError|IncompleteRead(Error)?|ChunkedEncodingError|SSLEOFError"
    r"|(Remote)?ProtocolError|ClientPayloadError|ServiceUnavailable(Error)?"
)
_FULL_DISK = re.compile(
    rf"No space left on device|Disk quota exceeded|\[Errno ({errno.ENOSPC}|{errno.EDQUOT})\]"
    r"|\bunexpected pos \d+ vs \d+|PytorchStreamWriter failed writing file[^\n]*file write failed"
)
"""Matches a full disk in the words of the C library, which Python and safetensors quote, and of ``torch.save``."""
FULL_DISK_HINT = "a file could not be written, probably because its disk or quota is full"
_CHECKPOINT_ERROR = "torch.distributed.checkpoint.api.CheckpointException"
"""DCP raises this on all ranks, and quotes the errors of those that failed."""
_OUTAGE_HTTP_STATUS = r"(408|429|50[0234])"
_OUTAGE = re.compile(
    rf"\b({_OUTAGE_TYPES})[:(]|\[Errno ({_OUTAGE_ERRNOS}|-3)\]|\(os error ({_OUTAGE_ERRNOS})\)"
    r"|(TimeoutError|timeout|URLError): .*timed out"
    rf"|(?i:\b(http|status|server error)\w*\b[^\d\n]{{0,16}}){_OUTAGE_HTTP_STATUS}\b"
    rf"|\b{_OUTAGE_HTTP_STATUS} (Server|Client) Error"
    r"|Service Unavailable|Bad Gateway|Gateway Time-?out|Too Many Requests|StatusCode\.UNAVAILABLE"
    rf"|An error occurred \(({_OUTAGE_HTTP_STATUS}|SlowDown|ServiceUnavailable|InternalError|RequestTimeout)\)"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultFinding:
    """The classification of one worker's failure.

    Attributes:
        weight: How likely this failure is to be the root cause.
        detail: A one-line description for the user.
        blames_reporter: Whether the failure originates in the worker that reported it.
    """

    failure_class: FailureClass
    weight: Weight
    detail: str
    blames_reporter: bool = True


def _exception_summary(type_name: str, message: str) -> str:
    lines = message.strip().splitlines()
    if not lines:
        return type_name

    first_line = lines[0][:300]
    if type_name.startswith("lmres.errors."):  # lmres error messages are self-explanatory without the type
        return first_line
    return f"{type_name}: {first_line}"


def classify_exception(*, type_name: str, message: str, out_of_memory: str = "") -> FaultFinding:
    """Determine the failure class and weight of an exception that ended a worker.

    Args:
        type_name: The exception's qualified type name, without ``builtins.``.
        message: The exception's ``str()``.
        out_of_memory: Evidence that the OOM killer ended the DataLoader worker named in the message (see
            ``killed_loader_pid``), or an empty string.
    """
    detail = _exception_summary(type_name, message)
    class_name = type_name.rsplit(".", 1)[-1]

    if out_of_memory:
        detail = f"a worker of the data loader was killed: {out_of_memory}; {detail}"[:400]
    if out_of_memory or type_name == "MemoryError" or class_name == "OutOfMemoryError":
        return FaultFinding(failure_class="out_of_memory", weight="primary", detail=detail)
    if is_address_in_use(message):
        detail += "; give the program a free port, or end the process that has this one"
        return FaultFinding(failure_class="user_exception", weight="primary", detail=detail)
    if is_disk_full(type_name, message):
        return FaultFinding(failure_class="user_exception", weight="primary", detail=f"{detail} ({FULL_DISK_HINT})")
    if type_name in _CONNECTION_TYPES or class_name in {"DistNetworkError", "DistStoreError"}:
        return FaultFinding(failure_class="unknown", weight="secondary", detail=detail)
    if type_name == DESYNC_TYPE:
        weight: Weight = "secondary" if message.endswith(NO_MAJORITY) else "primary"
        return FaultFinding(failure_class="collective_desync", weight=weight, detail=detail)
    if type_name in STATE_TYPES:
        return FaultFinding(failure_class="unknown", weight="primary", detail=detail, blames_reporter=False)
    if type_name == "lmres.errors.InternalError":
        return FaultFinding(failure_class="unknown", weight="primary", detail=detail)
    if (source := classify_device_error(message)) is not None:
        failure_class, weight = _BY_SOURCE[source]
        return FaultFinding(failure_class=failure_class, weight=weight, detail=detail)

    is_wrapped = type_name == "lmres.errors.ResumeError" and _QUOTED_TORCH_ERROR.search(message) is not None
    may_be_distributed = is_wrapped or class_name in {"DistBackendError", "DistError", "RuntimeError"}
    if may_be_distributed and _CONNECTION.search(message):
        return FaultFinding(failure_class="unknown", weight="secondary", detail=detail)
    if type_name in _RESUME_TYPES:
        return FaultFinding(failure_class="unknown", weight="primary", detail=detail)
    return FaultFinding(failure_class="user_exception", weight="primary", detail=detail)


def is_outage(type_name: str, message: str, last_lines: Sequence[str] = ()) -> bool:
    """Return whether an exception indicates an outage of an external connection, server or file system.

    This matches on text, because libraries wrap such errors in their own types, and a DataLoader quotes the errors of
    its workers. Errors from torch's process groups, from lmres and from ``multiprocessing`` pipes are excluded.

    Args:
        type_name: The exception's qualified type name.
        message: The exception's ``str()``.
        last_lines: The last lines of the traceback.
    """
    is_own_error = type_name.startswith(("torch.", "lmres.")) and type_name != _CHECKPOINT_ERROR
    if is_own_error or any("/multiprocessing/" in line for line in last_lines):
        return False
    return is_disk_full(type_name, message) or _OUTAGE.search(f"{type_name}: {message}") is not None


def is_disk_full(type_name: str, message: str) -> bool:
    """Return whether an exception of the program reports a full disk. Shared memory does not count as a disk."""
    is_shared_memory = re.search(r"/dev/shm|file </torch_|shared memory", message) is not None
    return not (type_name.startswith("lmres.") or is_shared_memory) and _FULL_DISK.search(message) is not None


def is_address_in_use(message: str) -> bool:
    """Return whether the message reports a port in use, which is a configuration error and not a network failure."""
    return re.search(r"EADDRINUSE|address already in use", message, re.IGNORECASE) is not None


def was_closed_by_peer(message: str) -> bool:
    """Return whether the message says that the peer closed the connection, which implies a working network."""
    return re.search(r"(closed|reset) by peer|broken pipe", message, re.IGNORECASE) is not None


def abort_message(output: str) -> str:
    """Extract the GPU or NCCL error from the final output of an aborted process, or return an empty string.

    Such an error aborts the process if the NCCL watchdog or a destructor hits it before the program's thread does.
    The watchdog of ``nccl2`` throws no exception. It logs the error, waits, and aborts. Meanwhile another group's
    watchdog may log its own error, and replace those lines in the abort buffer.
    """
    for part in reversed(_UNCAUGHT.split(output)[1:]):
        message = part.partition("Exception raised from")[0].strip()
        if classify_device_error(message) is not None:
            return message
    if last_words := _NCCL2_ABORT.search(output):
        causes = dict.fromkeys(_NCCL2_CAUSE.findall(output))
        return "\n".join(causes) or f"NCCL operation failed or timed out: {last_words[0]}"
    if report := _NCCL2_REPORT.search(output.rstrip().rpartition("\n")[2]):
        return f"NCCL operation failed: {report[0]}"
    return ""


def killed_loader_pid(message: str) -> int | None:
    """Return the pid of the killed data loader worker that torch's exception message names, or None."""
    match = _LOADER_KILLED.search(message)
    return int(match[1]) if match is not None else None


def may_be_out_of_memory(status: int) -> bool:
    """Return whether the exit status is consistent with an OOM kill: SIGKILL, or a shell's exit code for it."""
    return status in (-signal.SIGKILL, 128 + signal.SIGKILL)


def classify_exit(status: int, *, out_of_memory: str = "") -> FaultFinding:
    """Determine the failure class and weight of a worker's exit status.

    Args:
        status: A nonzero exit code or a negative signal number, as in ``Popen.returncode``.
        out_of_memory: Evidence that the OOM killer ended the process, or an empty string.
    """
    if out_of_memory:
        return FaultFinding(failure_class="out_of_memory", weight="primary", detail=out_of_memory)
    if status < 0:
        name = next((sig.name for sig in signal.Signals if sig == -status), f"signal {-status}")
        weight: Weight = "ambiguous" if -status in (signal.SIGABRT, signal.SIGPIPE) else "primary"
        return FaultFinding(failure_class="process_crash", weight=weight, detail=f"killed by {name}")
    return FaultFinding(failure_class="process_crash", weight="ambiguous", detail=f"exit code {status}")

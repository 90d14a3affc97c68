"""Classify a worker's exit: what kind of failure it was, and how likely it is the first cause.

When one rank dies, the others soon fail because their connections break. So each finding has a weight:

- ``primary``: it explains the failure by itself (a kill signal, an exception of the program);
- ``ambiguous``: it may be a cause or a consequence (exit code 1 without a report, SIGABRT of a communication watchdog);
- ``secondary``: an error that reports a broken connection, so another rank failed first.

``device_errors`` has the errors of GPUs and of NCCL.

The first cause is the finding with the strongest weight; among equal weights, the one that arrived first.
"""

import errno
import re
import signal
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from lmres.scout.device_errors import ErrorSource, classify_device_error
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
"""An error that a resume has met in a collective, as its own message quotes it."""
PYTHON_CONNECTION_TYPES = frozenset(
    {"ConnectionError", "ConnectionResetError", "ConnectionAbortedError", "ConnectionRefusedError", "BrokenPipeError"}
)
"""Python's errors, which come from the program's own sockets and pipes. They may lead to another rank, or anywhere."""
_CONNECTION_TYPES = PYTHON_CONNECTION_TYPES | {"lmres.quorum.collectives.gloo.GroupBroken"}
_LOADER_KILLED = re.compile(
    r"DataLoader worker \(pid(?:\(s\))? (\d+)[\d, ]*\) (?:is killed by signal: Killed|exited unexpectedly)"
)
STATE_TYPES = frozenset({"lmres.errors.VaultError", "lmres.errors.StateError"})
"""The state could not be restored. Neither the program nor the node of the worker that reports it is at fault."""
_RESUME_TYPES = frozenset({"lmres.errors.ResumeError", "lmres.errors.Unproved"})
"""A resume has failed. That is no error of the program."""
_BY_SOURCE: dict[ErrorSource, tuple[FailureClass, Weight]] = {
    "hardware": ("process_crash", "primary"),
    "unclear": ("process_crash", "primary"),
    "program": ("user_exception", "primary"),
    "memory": ("out_of_memory", "primary"),
    "peer": ("unknown", "secondary"),
}
_UNCAUGHT = re.compile(r"what\(\): +|(?=Process group watchdog thread terminated)|(?=Watchdog caught collective)")
"""Where the message begins in what the C++ runtime, or NCCL's watchdog, prints before an abort."""
LMRES_MEMORY_MARKER = " (lmres held "
"""Begins the last part of the detail of a kill for memory. Its numbers differ between equal failures."""
ABORT_TYPE = "C++ exception"
DESYNC_TYPE = "CollectiveDesync"
"""A worker has found that its collectives differ from those of other replicas. With ``NO_MAJORITY`` theirs may be the
wrong ones."""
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
_OUTAGE_HTTP_STATUS = r"(408|429|50[0234])"
_OUTAGE = re.compile(
    rf"\b({_OUTAGE_TYPES})[:(]|\[Errno ({_OUTAGE_ERRNOS}|-3)\]|(TimeoutError|timeout|URLError): .*timed out"
    rf"|(?i:\b(http|status|server error)\w*\b[^\d\n]{{0,16}}){_OUTAGE_HTTP_STATUS}\b|\b{_OUTAGE_HTTP_STATUS} (Server|Client) Error"
    r"|Service Unavailable|Bad Gateway|Gateway Time-?out|Too Many Requests|StatusCode\.UNAVAILABLE"
    rf"|An error occurred \(({_OUTAGE_HTTP_STATUS}|SlowDown|ServiceUnavailable|InternalError|RequestTimeout)\)"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultFinding:
    """The class of a failure, its weight, and one line for people. ``blames``: the reporting worker is the source."""

    failure_class: FailureClass
    weight: Weight
    detail: str
    blames_reporter: bool = True


def _exception_summary(type_name: str, message: str) -> str:
    lines = message.strip().splitlines()
    if not lines:
        return type_name

    first_line = lines[0][:300]
    if type_name.startswith("lmres.errors."):  # its message is complete without the type
        return first_line
    return f"{type_name}: {first_line}"


def classify_exception(*, type_name: str, message: str, out_of_memory: str = "") -> FaultFinding:
    """Classify an exception by its qualified name (without ``builtins.``) and its ``str()``.

    ``out_of_memory``: how the kernel ended the data loader's worker that the message names (``killed_loader_pid``)."""
    detail = _exception_summary(type_name, message)
    class_name = type_name.rsplit(".", 1)[-1]

    if out_of_memory:
        detail = f"a worker of the data loader was killed: {out_of_memory}; {detail}"[:400]
    if out_of_memory or type_name == "MemoryError" or class_name == "OutOfMemoryError":
        return FaultFinding(failure_class="out_of_memory", weight="primary", detail=detail)
    if is_address_in_use(message):
        detail += "; give the program a free port, or end the process that has this one"
        return FaultFinding(failure_class="user_exception", weight="primary", detail=detail)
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
    """Return whether something outside of the run is out of order: a connection, a server, a file system.

    Libraries wrap such errors in their own, and a data loader quotes those of its workers. So the text decides. The
    errors of torch's groups and of lmres do not count, nor do the pipes to a process of the program.
    """
    if type_name.startswith(("torch.", "lmres.")) or any("/multiprocessing/" in line for line in last_lines):
        return False
    return _OUTAGE.search(f"{type_name}: {message}") is not None


def is_address_in_use(message: str) -> bool:
    """Return whether a server could not bind its port. That is a configuration error, not a failure of the network."""
    return re.search(r"EADDRINUSE|address already in use", message, re.IGNORECASE) is not None


def was_closed_by_peer(message: str) -> bool:
    """Return whether the other side has ended this connection, so the network between the two has worked."""
    return re.search(r"(closed|reset) by peer|broken pipe", message, re.IGNORECASE) is not None


def abort_message(output: str) -> str:
    """Return the error of a device or of NCCL in the last output of an aborted process, or an empty string.

    Such an error aborts the process if NCCL's watchdog or a destructor meets it before the program's own thread does.
    """
    for part in reversed(_UNCAUGHT.split(output)[1:]):
        message = part.partition("Exception raised from")[0].strip()
        if classify_device_error(message) is not None:
            return message
    return ""


def killed_loader_pid(message: str) -> int | None:
    """Return the pid of the killed data loader worker that torch's exception message names, or None."""
    match = _LOADER_KILLED.search(message)
    return int(match[1]) if match is not None else None


def may_be_out_of_memory(status: int) -> bool:
    """Return whether the exit status fits the kernel's out-of-memory killer: SIGKILL, or a shell's code for it."""
    return status in (-signal.SIGKILL, 128 + signal.SIGKILL)


def classify_exit(status: int, *, out_of_memory: str = "") -> FaultFinding:
    """Classify an exit status as in ``Popen.returncode``: an exit code, or a negative signal number. Never 0.

    ``out_of_memory``: the evidence that the kernel killed the process because memory ran out; empty without any."""
    if out_of_memory:
        return FaultFinding(failure_class="out_of_memory", weight="primary", detail=out_of_memory)
    if status < 0:
        name = next((sig.name for sig in signal.Signals if sig == -status), f"signal {-status}")
        weight: Weight = "ambiguous" if -status in (signal.SIGABRT, signal.SIGPIPE) else "primary"
        return FaultFinding(failure_class="process_crash", weight=weight, detail=f"killed by {name}")
    return FaultFinding(failure_class="process_crash", weight="ambiguous", detail=f"exit code {status}")

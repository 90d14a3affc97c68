"""Tell from an exception that something outside of the run is out of order: a connection, a server, a file system.

Libraries wrap such errors in their own, and a data loader quotes those of its workers. So the text decides.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Sequence

_NUMBERS = "|".join(
    str(getattr(errno, f"E{name}"))
    for name in (
        *("IO", "STALE", "REMOTEIO", "SHUTDOWN", "NOTCONN", "NOSPC", "DQUOT", "TIMEDOUT"),
        *("HOSTDOWN", "HOSTUNREACH", "NETDOWN", "NETUNREACH", "CONNREFUSED", "CONNRESET", "CONNABORTED"),
    )
)
_TYPES = (
    r"\w*Connect(ion|or)?(Refused|Reset|Aborted|Closed|Timeout)?Error|(Read|Connect|Server)Timeout(Error)?|gaierror"
    r"|RemoteDisconnected|ServerDisconnectedError|IncompleteRead(Error)?|ChunkedEncodingError|SSLEOFError"
    r"|(Remote)?ProtocolError|ClientPayloadError|ServiceUnavailable(Error)?"
)
_STATUS = r"(408|429|50[0234])"
_OUTAGE = re.compile(
    rf"\b({_TYPES})[:(]|\[Errno ({_NUMBERS}|-3)\]|(TimeoutError|timeout|URLError): .*timed out"
    rf"|(?i:\b(http|status|server error)\w*\b[^\d\n]{{0,16}}){_STATUS}\b|\b{_STATUS} (Server|Client) Error"
    r"|Service Unavailable|Bad Gateway|Gateway Time-?out|Too Many Requests|StatusCode\.UNAVAILABLE"
    rf"|An error occurred \(({_STATUS}|SlowDown|ServiceUnavailable|InternalError|RequestTimeout)\)"
)


def is_outage(type_name: str, message: str, last_lines: Sequence[str] = ()) -> bool:
    """Return False for the errors of torch's groups and of lmres, and for the pipes to a process of the program."""
    if type_name.startswith(("torch.", "lmres.")) or any("/multiprocessing/" in line for line in last_lines):
        return False
    return _OUTAGE.search(f"{type_name}: {message}") is not None

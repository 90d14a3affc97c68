"""Classify the errors of storage services for retries, and turn them into messages that contain no secrets.

The exception types of fsspec backends are unreliable. For example, s3fs raises ``FileNotFoundError`` for a missing
bucket. Failures are therefore classified by the HTTP status and the service's error code, wherever these appear in the
exception chain.
"""

import errno
import os
import re
from collections.abc import Iterator
from typing import Literal

from lmres.gemini.files.storage_path import Url
from lmres.system.credentials import redact
from lmres.system.storage_url import SERVICES

FailureKind = Literal[
    "absent", "no bucket", "no login", "refused", "full", "throttled", "unreachable", "failed", "rejected"
]
TRANSIENT_KINDS: frozenset[FailureKind] = frozenset({"no login", "throttled", "unreachable", "failed"})
"""The failures that are retried. Credentials may be missing only because the host's metadata service was busy."""

_CODES: dict[FailureKind, str] = {
    "no bucket": "NoSuchBucket InvalidBucketName ContainerNotFound InvalidResourceName",
    "full": "QuotaExceeded InsufficientStorage XMinioStorageFull XMinioAdminBucketQuotaExceeded storage_cap_exceeded",
    "refused": "ExpiredToken InvalidToken TokenRefreshRequired AuthorizationHeaderMalformed PermanentRedirect",
    "throttled": "SlowDown ServerBusy Throttling ThrottlingException RequestLimitExceeded",
    "failed": "RequestTimeout BadDigest IncompleteBody XAmzContentSHA256Mismatch NoSuchUpload InternalError",
}
_STATUSES: dict[int, FailureKind] = {
    401: "refused",
    403: "refused",
    404: "absent",
    408: "failed",
    429: "throttled",
    503: "throttled",
    507: "full",
}
_CREDENTIAL_ERRORS = re.compile("Credential|Authentication|ProfileNotFound|RefreshError|SSO|TokenRetrieval|ConfigParse")
_NETWORK_ERRORS = re.compile("Timeout|Connect|ServiceRequest|ServiceResponse|HTTPClient|Transport|Proxy|SSL|gaierror")


class StoreFailure(OSError):
    """The storage service is currently unusable."""

    def __str__(self) -> str:
        return str(self.strerror)


class StoreRefusal(StoreFailure, PermissionError):
    """The storage service is unusable until an operator intervenes."""


def is_outage(error: Exception) -> bool:
    """Return whether a read failed because of the storage service, so that the file itself may be intact."""
    return isinstance(error.__cause__, StoreFailure)


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(8):
        if error is not None:
            yield error
            error = error.__cause__ or error.__context__


def _parse_response(error: BaseException) -> tuple[int, str, str]:
    """Extract the HTTP status, error code and message from an exception. The status is 0 without a response."""
    for cause in _causes(error):
        response = getattr(cause, "response", None)
        if isinstance(response, dict):  # botocore
            error_info = response.get("Error", {})
            status = response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
            return status, error_info.get("Code") or "", error_info.get("Message") or ""
        status = getattr(cause, "status_code", None) or getattr(cause, "code", None)  # Azure, gcsfs
        if isinstance(status, int) and status >= 300:
            code = getattr(cause, "error_code", None) or ""
            return status, getattr(code, "value", code), str(getattr(cause, "message", cause))
        if str(cause).startswith("Forbidden: "):  # gcsfs gives the request first, and the reason on the next line
            return 403, "", str(cause).partition("\n")[2]
    return 0, "", str(error)


def classify_error(error: BaseException, *, may_be_absent: bool = True) -> FailureKind:
    """Determine the kind of failure behind a backend's exception.

    Args:
        error: The exception.
        may_be_absent: Whether a ``FileNotFoundError`` without an HTTP response can refer to the requested object. If
            false, it refers to a local file such as a token, and counts as missing credentials.
    """
    status, code, _ = _parse_response(error)
    for kind, codes in _CODES.items():
        if code in codes.split():
            return kind
    if status in _STATUSES:
        return _STATUSES[status]
    if status:
        return "rejected" if 300 <= status < 500 else "failed"

    type_names = " ".join(base.__name__ for cause in _causes(error) for base in type(cause).__mro__)
    if _CREDENTIAL_ERRORS.search(type_names):
        return "no login"
    # This takes precedence over FileNotFoundError, because a backend may report a missing response as a missing file.
    if _NETWORK_ERRORS.search(type_names):
        return "unreachable"
    if isinstance(error, FileNotFoundError):
        return "absent" if may_be_absent else "no login"
    if isinstance(error, PermissionError):
        return "refused"
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        return "full"
    if isinstance(error, (ValueError, TypeError, NotImplementedError)):
        return "rejected"
    return "failed"


def redact_secrets(text: str) -> str:
    """Return the beginning of a message's first line, without credentials."""
    first_line, _, _ = redact(text).strip().partition("\n")
    return first_line[:240].rstrip(". ")


def _summarize(error: BaseException) -> str:
    """Return the HTTP status, the error code and the message of an error, without secrets."""
    status, code, message = _parse_response(error)
    details = filter(None, (str(status or ""), code, redact_secrets(message)))
    if summary := " ".join(dict.fromkeys(details)):
        return summary
    if "Timeout" in type(error).__name__:
        return "timed out"
    return type(error).__name__


def translate_error(kind: FailureKind, error: BaseException, url: Url) -> OSError:
    """Build the ``OSError`` that callers see. It is not chained to ``error``, which may contain a signed URL."""
    if kind == "absent":
        return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(url))

    detail = _summarize(error)
    service = SERVICES.get(url.scheme)
    root = url.root
    if service:
        credentials = service.credentials_hint
        server = f"the network, and {service.endpoint_hint}"
    else:
        credentials = "the fsspec configuration"
        server = "the network and the server"

    error_number, message = {
        "no bucket": (errno.EACCES, f"the bucket {root} does not exist: create it, or correct its name"),
        "no login": (errno.EACCES, f"no credentials found for {root} ({detail}): provide them through {credentials}"),
        "refused": (
            errno.EACCES,
            f"{root} denied access ({detail}): check the credentials ({credentials}) "
            "and their permission to list, read, write and delete",
        ),
        "rejected": (errno.EACCES, f"{root} rejected the request ({detail}): check the URL and the storage settings"),
        "full": (errno.ENOSPC, f"{root} is full ({detail}): remove files or raise its quota"),
        "throttled": (
            errno.EAGAIN,
            f"{root} is throttling requests ({detail}): if this persists, write checkpoints less often",
        ),
        "unreachable": (errno.EHOSTUNREACH, f"{root} cannot be reached ({detail}): check {server}"),
        "failed": (errno.EIO, f"a request to {root} failed ({detail}): check the server and its free space"),
    }[kind]
    if error_number == errno.EACCES:
        return StoreRefusal(error_number, message)
    return StoreFailure(error_number, message)
